package diagnose

import (
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

// Command creates the "parallax diagnose" command, and CheckCommand creates
// "parallax check". The tests in this package cannot import the package that
// defines them, because it imports this one, so TestMain sets these variables.
var Command, CheckCommand clitest.Constructor[etcdclient.System]

// CheckSnapshotCommand creates "parallax check-snapshot". TestMain sets it too.
var CheckSnapshotCommand clitest.Constructor[etcdclient.System]
