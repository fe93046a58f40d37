// Package e2e tests the Parallax binary with real clients and real etcd
// members.
//
// The shadow is the part of Parallax that compares members. It compares keys that
// it samples from client traffic, which a tap decodes on each relayed
// connection. The scan compares all keys in the background, and the monitor
// periodically compares revisions, leases and member lists. An incident is a
// period of divergence, which Parallax reports as a series of events. To drain
// a member is to move its clients to other members.
package e2e

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
