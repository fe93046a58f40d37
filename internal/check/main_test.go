package check_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/check"
)

// Most tests in this package use fake members that are real gRPC servers,
// because they cover TLS, etcd's errors and connection failures. Those that need
// raft use a simulated cluster instead; see simulation_test.go. Both kinds run in
// simulated time.
func TestMain(m *testing.M) {
	check.Command = command.NewCheck
	check.SnapshotCommand = command.NewCheckSnapshot
	check.RepairCommand = command.NewRepair
	goleak.VerifyTestMain(m)
}
