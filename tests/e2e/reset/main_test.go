// Package reset tests whose watches a drain resets, if "parallax serve" gets no protective flag. A client with a
// wrong cache must reload it once, and a client with right data must notice nothing.
package reset

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
