package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newStopKubeControllersCommand returns the "parallax repair stop-controllers"
// command.
func newStopKubeControllersCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:     "stop-controllers",
		Short:   "On a kubeadm node: stop kube-controller-manager and kube-scheduler",
		Example: `  sudo parallax repair stop-controllers`,
		Long: `Controllers that read divergent data can delete or duplicate workloads. The command moves their
manifests to /etc/kubernetes/parallax-repair, and waits until the Pods have stopped. Run it on every
control plane node. It requires crictl.` + hostExitCodes,
	}, localSystem, stdout)
	return c.build(c.host.StopSchedulerAndControllerManager)
}

// newStartKubeControllersCommand returns the "parallax repair
// start-controllers" command.
func newStartKubeControllersCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:     "start-controllers",
		Short:   "On a kubeadm node: restart kube-apiserver and start the controllers again",
		Example: `  sudo parallax repair start-controllers`,
		Long: `The command restarts this node's kube-apiserver, whose watch cache may hold divergent data, and then
puts back the manifests that stop-controllers has moved. Run it on every control plane node, one at
a time. It requires crictl.` + hostExitCodes,
	}, localSystem, stdout)
	return c.build(c.host.StartSchedulerAndControllerManager)
}
