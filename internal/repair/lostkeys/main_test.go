package lostkeys_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/repair/lostkeys"
)

func TestMain(m *testing.M) {
	lostkeys.Command = command.NewLostKeys
	goleak.VerifyTestMain(m)
}
