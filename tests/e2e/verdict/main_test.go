// Package verdict tests that a member stays convicted, and that the status stays true, when a second event
// follows a divergence: a member stops, the proxy restarts, a raft snapshot copies the damage, or another
// member diverges. The proxies have default flags and --state-dir.
package verdict

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
