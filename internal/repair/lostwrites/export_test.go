package lostwrites

import (
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

// Command creates the "parallax repair lost-writes" command. The tests in this
// package cannot import the package that defines it, because that imports this
// one, so TestMain sets this variable.
var Command clitest.Constructor[etcdclient.System]
