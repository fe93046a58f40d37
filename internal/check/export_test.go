package check

import (
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

// Command creates the "parallax check" command, and DiagnoseCommand creates
// "parallax diagnose". The tests in this package cannot import the package that
// defines them, because it imports this one, so TestMain sets these variables.
var Command, DiagnoseCommand clitest.Constructor[etcdclient.System]
