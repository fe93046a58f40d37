// Package defaults tests what clients experience if "parallax serve" gets no protective flag: when a
// member diverges, when the cluster is restored, and when nothing is wrong.
package defaults

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
