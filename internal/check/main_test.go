package check_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/check"
)

// Most tests in this package use fake members that are real gRPC servers,
// because they cover TLS, etcd's errors and connection failures. They therefore
// run in real time, and in parallel. Tests that depend only on timing use a
// simulated cluster and clock instead; see simulation_test.go.
func TestMain(m *testing.M) {
	check.Command = command.NewCheck
	check.SnapshotCommand = command.NewCheckSnapshot
	check.RepairCommand = command.NewRepair
	goleak.VerifyTestMain(m)
}
