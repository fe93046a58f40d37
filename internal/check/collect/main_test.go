package collect_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/check/collect"
)

func TestMain(m *testing.M) {
	collect.Command = command.NewCollect
	collect.CheckCommand = command.NewCheck
	collect.CheckSnapshotCommand = command.NewCheckSnapshot
	goleak.VerifyTestMain(m)
}
