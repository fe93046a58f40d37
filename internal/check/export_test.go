package check

import (
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

// These variables create the check, check-snapshot and repair commands. The
// tests in this package cannot import the package that defines them, because it
// imports this one, so TestMain sets them.
var Command, SnapshotCommand, RepairCommand clitest.Constructor[etcdclient.System]
