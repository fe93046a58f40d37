// Package checksums tests that "parallax serve" hides a corrupt record even if it cannot ask a peer in
// time, and that a checksum which no longer holds harms nobody.
//
// Each test damages a running member after the first scan, so that only a client can reveal the damage.
package checksums

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
