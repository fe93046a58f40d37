// Package kubernetes runs the package, the image, the manifests and the chart
// on a real kubeadm cluster, with the commands in the documentation. The script
// cluster.sh creates the cluster, and "make test-kubernetes" runs the tests.
package kubernetes

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

var (
	runKubeadm = flag.Bool("kubeadm", false, "run the tests on a kubeadm cluster (needs root and cgroups v1)")
	keep       = flag.Bool("keep", false, "reuse a running cluster, and leave it running")
)

const (
	repoRoot = "../.."

	// clusterDir holds the nodes' files. The go command ignores a directory
	// whose name starts with an underscore.
	clusterDir = "../bin/_kubeadm"

	registry = "ghcr.io/etcd-parallax"
)

// packageVersions maps a directory on the nodes to the version of the package in it.
// "make test-kubernetes" builds these versions.
var packageVersions = map[string]string{"old": "0.0.1", "new": "0.0.2"}

// The tests share one cluster, because creating it takes minutes.
func TestKubeadm(t *testing.T) {
	if !*runKubeadm {
		t.Skip(`run "make test-kubernetes"`)
	}
	startCluster(t)
	installRelease(t)

	t.Run("Check", testCheck)
	t.Run("CronJob", testCronJob)
	t.Run("Systemd", testSystemd)
	t.Run("Monitoring", testMonitoring)
	t.Run("ExternalEtcd", testExternalEtcd)
	t.Run("StatefulSet", testStatefulSet)
	t.Run("Observer", testObserver)
	t.Run("RepairSystemd", testRepairSystemd)
	t.Run("RepairDeadMember", testRepairDeadMember)
	t.Run("RepairLeader", testRepairLeader)
	// This test comes last, because it uninstalls the package.
	t.Run("Service", testService)
}

func startCluster(t *testing.T) {
	t.Helper()
	runClusterScript(t, "check")
	lock := lockCluster(t)
	if !*keep {
		startGuard(t, lock)
	}
	t.Cleanup(func() {
		if t.Failed() {
			saveLogs(t)
		}
	})
	if _, err := cp1.try(t, "true"); err == nil && *keep {
		const advice = "the kept cluster has other versions; set KUBERNETES and ETCD as before, or remove the cluster"
		config := cp1.run(t, "cat /etc/kubeadm.yaml")
		require.Contains(t, config, "kubernetesVersion: v"+binary.KubernetesVersion()+"\n", advice)
		require.Contains(t, config, "imageTag: "+binary.KubernetesEtcdVersion()+"-0", advice)
		return
	}

	must := func(path string, err error) string {
		require.NoError(t, err)
		return path
	}
	ctx := t.Context()
	t.Setenv("KUBEADM", must(binary.Kubernetes(ctx, "kubeadm")))
	t.Setenv("KUBE_APISERVER", must(binary.Kubernetes(ctx, "kube-apiserver")))
	t.Setenv("KUBERNETES_BIN", filepath.Dir(must(binary.Kubernetes(ctx, "kubelet"))))
	t.Setenv("CRICTL", must(binary.Crictl(ctx)))
	t.Setenv("CONTROL_PLANE_ETCD", must(binary.Etcd(ctx, binary.KubernetesEtcdVersion())))
	t.Setenv("WORKLOAD_ETCD", must(binary.Etcd(ctx, binary.Etcd36)))
	t.Setenv("ETCDCTL", must(binary.Etcdctl(ctx)))
	runClusterScript(t, "down")
	runClusterScript(t, "up")
}

func lockCluster(t *testing.T) *os.File {
	t.Helper()
	require.NoError(t, os.MkdirAll(clusterDir, 0o755))
	lock, err := os.Create(filepath.Join(clusterDir, "lock"))
	require.NoError(t, err)
	t.Cleanup(func() { lock.Close() })
	err = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	require.NoError(t, err, "another run is using %s; wait for it to finish", clusterDir)
	return lock
}

// guardPID is the process group of the guard, or zero if there is none.
var guardPID int

// startGuard starts a process that removes the cluster when the test ends. It
// waits for a pipe to close, so it also acts after a signal, a panic or a
// timeout. It holds the lock until it is done.
func startGuard(t *testing.T, lock *os.File) {
	t.Helper()
	guard := exec.Command("./cluster.sh", clusterDir, "guard")
	guard.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	guard.ExtraFiles = []*os.File{lock}
	pipe, err := guard.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, guard.Start())
	guardPID = guard.Process.Pid
	t.Cleanup(func() {
		pipe.Close()
		if err := guard.Wait(); err != nil {
			t.Errorf("failed to remove the cluster; run ./cluster.sh %s down: %v", clusterDir, err)
		}
	})
}

func runClusterScript(t *testing.T, args ...string) {
	t.Helper()
	cmd := exec.Command("./cluster.sh", append([]string{clusterDir}, args...)...)
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: guardPID != 0, Pgid: guardPID}
	require.NoError(t, cmd.Run(), "cluster.sh %s", args)
}

// installRelease copies the files that the documentation refers to into the
// working directory of each node, and installs the image and the package.
func installRelease(t *testing.T) {
	t.Helper()
	for _, n := range nodes {
		require.NoError(t, os.RemoveAll(n.hostPath(workDir)))
		require.NoError(t, os.CopyFS(n.hostPath(workDir), os.DirFS("testdata")))
		require.NoError(t, os.CopyFS(n.hostPath(workDir+"/deploy"), os.DirFS(repoRoot+"/deploy")))
		n.writeFile(t, "parallax-image.tar", readFile(t, repoRoot+"/bin/parallax-image.tar"))
		for dir, version := range packageVersions {
			name := "parallax_" + version + "_amd64.deb"
			n.writeFile(t, dir+"/"+name, readFile(t, repoRoot+"/bin/"+name))
		}
		n.run(t, installPage.block(t, "images import"))
		n.run(t, "command -v parallax || dpkg -i old/*.deb") // a resumed run keeps what is installed
	}
}

// saveLogs writes the journal and the container logs of each node to a file
// that outlives the cluster.
func saveLogs(t *testing.T) {
	t.Helper()
	for _, n := range nodes {
		logs, _ := n.try(t, "journalctl; tail -n 300 /var/log/containers/*") // the node may be down
		path := filepath.Join(clusterDir, n.name()+".log")
		require.NoError(t, os.WriteFile(path, []byte(logs), 0o600))
		t.Logf("saved the logs of %s in %s", n.name(), path)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(content)
}
