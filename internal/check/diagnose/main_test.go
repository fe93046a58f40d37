package diagnose_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/check/diagnose"
)

func TestMain(m *testing.M) {
	diagnose.Command = command.NewDiagnose
	diagnose.CheckCommand = command.NewCheck
	diagnose.CheckSnapshotCommand = command.NewCheckSnapshot
	goleak.VerifyTestMain(m)
}
