package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A node is the number of a control plane node.
type node string

const (
	cp1 node = "1"
	cp2 node = "2"
	cp3 node = "3"
)

var nodes = []node{cp1, cp2, cp3}

const (
	// workDir is the directory on a node in which scripts run.
	workDir = "/var/work"

	// timeout limits each script and each wait.
	timeout = 5 * time.Minute

	// pollInterval is long because every poll starts several processes.
	pollInterval = 500 * time.Millisecond

	// etcdEndpoints lists the members of the control plane's etcd.
	etcdEndpoints = "https://10.77.0.1:2379,https://10.77.0.2:2379,https://10.77.0.3:2379"

	// localKubectl uses the node's own kube-apiserver, not the load balancer.
	localKubectl = `kubectl --server="https://$HOSTNAME:6443" --request-timeout=10s `

	// localEtcdctl uses the node's own member.
	localEtcdctl = "etcdctl --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/peer.crt " +
		"--key=/etc/kubernetes/pki/etcd/peer.key "
)

// name returns the name of the Node and of its etcd member.
func (n node) name() string { return "cp" + string(n) }

func (n node) ip() string { return "10.77.0." + string(n) }

func (n node) stateDir() string { return filepath.Join(clusterDir, "state", string(n)) }

// hostPath returns where the test finds a path below the node's /var.
func (n node) hostPath(path string) string { return filepath.Join(n.stateDir(), path) }

// writeFile writes a file below workDir.
func (n node) writeFile(t *testing.T, name, content string) {
	t.Helper()
	path := n.hostPath(filepath.Join(workDir, name))
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte(content), 0o644))
}

// try runs a Bash script as root, which stops at the first failed command. It
// returns the combined output without surrounding space.
func (n node) try(t *testing.T, script string) (string, error) {
	// Scripts also run during cleanup, when the test's context has ended.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "./cluster.sh", clusterDir, "exec", string(n),
		"bash", "-eo", "pipefail", "-c", "mkdir -p "+workDir+"; cd "+workDir+"\n"+script)
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %s: %w\n%s", n.name(), script, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

// run runs a script, which must succeed and print a match for each pattern.
func (n node) run(t *testing.T, script string, patterns ...string) string {
	t.Helper()
	out, err := n.try(t, script)
	require.NoError(t, err)
	require.NoError(t, matchAll(script, out, patterns))
	return out
}

// runFailing is like run, but the script must exit with code 1.
func (n node) runFailing(t *testing.T, script string, patterns ...string) string {
	t.Helper()
	out, err := n.try(t, script)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != 1 {
		t.Fatalf("%s: got error %v, want exit code 1\n%s", script, err, out)
	}
	require.NoError(t, matchAll(script, out, patterns))
	return out
}

// waitFor repeats a script until it succeeds and prints a match for each pattern.
func (n node) waitFor(t *testing.T, script string, patterns ...string) string {
	t.Helper()
	progress := time.Tick(time.Minute)
	for deadline := time.Now().Add(timeout); ; time.Sleep(pollInterval) {
		out, err := n.try(t, script)
		if err == nil {
			err = matchAll(script, out, patterns)
		}
		if err == nil {
			return out
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v: %v", timeout, err)
		}
		select {
		case <-progress:
			t.Logf("still waiting: %.2000v", err)
		default:
		}
	}
}

// cleanUp runs a script when the test ends. After a failure, it leaves
// everything in place for the logs.
func (n node) cleanUp(t *testing.T, script string) {
	t.Cleanup(func() {
		if !t.Failed() {
			n.waitFor(t, script)
		}
	})
}

// matchAll returns an error unless the output of script matches every regular
// expression, in which ^ and $ match at each line.
func matchAll(script, output string, patterns []string) error {
	for _, pattern := range patterns {
		if !regexp.MustCompile("(?m)" + pattern).MatchString(output) {
			return fmt.Errorf("%s: the output does not match %q:\n%s", script, pattern, output)
		}
	}
	return nil
}

// containerID waits until one container of that name runs, and returns its ID.
func (n node) containerID(t *testing.T, name string) string {
	t.Helper()
	return n.waitFor(t, "crictl ps --quiet --namespace kube-system --name '^"+name+"$'", `\A\w+\z`)
}

// reboot cuts the node's power, and waits until its kubelet starts Pods again.
func (n node) reboot(t *testing.T) {
	t.Helper()
	runClusterScript(t, "halt", string(n))
	runClusterScript(t, "boot", string(n))
	n.containerID(t, "kube-scheduler")
}

func (n node) waitForAPIServer(t *testing.T) {
	t.Helper()
	n.waitFor(t, localKubectl+"get --raw=/readyz", "^ok$")
}

// waitForControlPlane waits until every node and its kube-apiserver are ready.
func waitForControlPlane(t *testing.T) {
	t.Helper()
	for _, n := range nodes {
		n.waitForAPIServer(t)
		n.waitFor(t, "kubectl wait --for=condition=Ready node/"+n.name())
	}
}

// allowWorkloads lets ordinary Pods run on the nodes until the test ends.
func allowWorkloads(t *testing.T) {
	t.Helper()
	const taint = "kubectl taint nodes cp1 cp2 cp3 --overwrite node-role.kubernetes.io/control-plane:NoSchedule"
	cp1.waitFor(t, taint+"; "+taint+"-")
	cp1.cleanUp(t, taint)
}

// A page is the path of a Markdown file in the repository.
type page string

const (
	chartPage       page = "deploy/helm/parallax/README.md"
	installPage     page = "docs/install.md"
	kubeadmPage     page = "docs/kubeadm.md"
	kubernetesPage  page = "docs/kubernetes.md"
	runbookPage     page = "docs/runbook.md"
	sidecarPage     page = "docs/sidecar.md"
	statefulSetPage page = "docs/statefulset.md"
)

var fencedBlock = regexp.MustCompile("(?ms)^( *)```\\w+(\n.*?)```")

// block returns the first code block that contains text, without indentation.
func (p page) block(t *testing.T, text string) string {
	t.Helper()
	for _, match := range fencedBlock.FindAllStringSubmatch(readFile(t, filepath.Join(repoRoot, string(p))), -1) {
		if indent, code := match[1], match[2]; strings.Contains(code, text) {
			return strings.TrimSpace(strings.ReplaceAll(code, "\n"+indent, "\n"))
		}
	}
	t.Fatalf("%s has no code block with %q", p, text)
	return ""
}
