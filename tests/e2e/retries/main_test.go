// Package retries tests that a client's retries of the transaction of etcd issue 18667 don't spread its damage, and
// that other calls are not harmed by a refusal or by a short stall.
package retries

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
