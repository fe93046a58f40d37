// Package busy tests the protection that "parallax serve" gives without any flag while something else is
// going on: the link to the members is full, Parallax's watches cannot start, or the cluster is being maintained.
package busy

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
