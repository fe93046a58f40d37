package lostwrites_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/repair/lostwrites"
)

func TestMain(m *testing.M) {
	lostwrites.Command = command.NewLostWrites
	goleak.VerifyTestMain(m)
}
