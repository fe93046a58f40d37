package command

import (
	"runtime"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
)

// goos is the operating system on which Parallax runs. Tests override it.
var goos = runtime.GOOS

// requireLinux returns a usage error that ends with advice, unless Parallax is
// running on Linux.
func requireLinux(cmd *cobra.Command, advice string) error {
	if goos == "linux" {
		return nil
	}
	return cli.UsageErrorf("%q is supported only on Linux; %s", cmd.CommandPath(), advice)
}
