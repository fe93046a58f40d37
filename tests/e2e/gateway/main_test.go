// Package gateway tests that "parallax serve" protects the clients of etcd's JSON gateway, and that no
// client can damage a member with the transaction of etcd issue 18667.
package gateway

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
