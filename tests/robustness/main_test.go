// Package robustness tests Parallax with random requests, process faults and damaged
// backups. The larger suites are in its subdirectories.
package robustness

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
