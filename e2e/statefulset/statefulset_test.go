// Package statefulset tests that etcd in a Kubernetes StatefulSet can be
// repaired with only the commands that "parallax repair next" prints.
//
// etcd, kubectl, kube-apiserver, and the controllers for StatefulSets and
// volumes are real. The kubelet, the scheduler, the volume provisioner, the
// images and "kubectl exec" are simulated. The tests run in their own network
// and mount namespaces, in which /etc/hosts maps the names of the Pods to
// loopback addresses.
package statefulset

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
)

var (
	runAll    = flag.Bool("all", false, "run TestRepair_StatefulSet (needs root and micromamba)")
	manualDir = flag.String("manual", "", "run TestRepair_Manually, and create its scripts in this `directory`")
)

const (
	// insideVariable is set in the test process that runs in the namespaces.
	insideVariable = "E2E_STATEFULSET_INSIDE"

	// changedKey makes the data look like that of a Kubernetes control plane.
	changedKey = "/registry/namespaces/kube-system"
	phantomKey = "/apisix/routes/17"
)

// A scenario is a StatefulSet with divergent members.
type scenario struct {
	name      string // also the name of the manifest in testdata
	version   string
	namespace string
	set       string // the name of the StatefulSet
	domain    string // follows the Pod's name in its host name
	size      int
	divergent []int // ordinals, of which the first is the leader
	// isOutside is true if Parallax cannot resolve the names of the Pods and is
	// given their addresses, as with "kubectl port-forward".
	isOutside bool
}

var scenarios = []scenario{
	{
		name: "script", version: binary.Etcd35, namespace: "apisix", set: "etcd",
		domain: "etcd-headless.apisix.svc.cluster.local", size: 3, divergent: []int{1},
	},
	{
		name: "flags", version: binary.Etcd36, namespace: "kamaji", set: "store-etcd",
		domain: "store-etcd.kamaji.svc.cluster.local", size: 5, divergent: []int{3, 1},
	},
	{
		name: "args", version: binary.Etcd37, namespace: "example", set: "etcd",
		domain: "etcd", size: 3, divergent: []int{0}, isOutside: true,
	},
}

func (s scenario) podName(ordinal int) string { return fmt.Sprintf("%s-%d", s.set, ordinal) }

func podIP(ordinal int) string { return fmt.Sprintf("127.0.1.%d", ordinal+1) }

func TestMain(m *testing.M) {
	flag.Parse()
	if !*runAll && *manualDir == "" || os.Getenv(insideVariable) != "" {
		os.Exit(m.Run())
	}

	// Modules cannot be downloaded once the network namespace has been entered.
	if _, err := buildPrograms(context.Background()); err != nil {
		log.Fatal(err)
	}
	unshare, err := exec.LookPath("unshare")
	if err != nil {
		log.Fatal(err)
	}
	args := []string{"unshare", "--net", "--mount", "sh", "-ec", `ip link set lo up; exec "$@"`, "sh"}
	log.Fatal(syscall.Exec(unshare, append(args, os.Args...), append(os.Environ(), insideVariable+"=1")))
}

// buildPrograms returns the paths of the programs by name. The name of an etcd
// server is its version.
func buildPrograms(ctx context.Context) (map[string]string, error) {
	programs := map[string]string{}
	var errs []error
	add := func(name string) func(string, error) {
		return func(path string, err error) {
			programs[name] = path
			errs = append(errs, err)
		}
	}
	for _, name := range []string{"kube-apiserver", "kube-controller-manager", "kubectl"} {
		add(name)(binary.Kubernetes(ctx, name))
	}
	for _, s := range scenarios {
		add(s.version)(binary.Etcd(ctx, s.version))
	}
	add("etcdctl")(binary.Etcdctl(ctx))
	add("parallax")(binary.Parallax(ctx, false))
	return programs, errors.Join(errs...)
}

// A fixture is a running scenario.
type fixture struct {
	*testing.T
	scenario
	node *node
	// shell is a script that runs its arguments in the operator's environment.
	shell     string
	endpoints string
	clients   []*clientv3.Client // by ordinal

	originalSpec      object
	originalDatabases []string // of the divergent members
	// stopWriter stops the background writer, and returns the keys whose writes
	// were acknowledged.
	stopWriter func() []string
}

// newFixture deploys s, makes its members diverge, and starts a writer.
func newFixture(t *testing.T, s scenario, api *controlPlane, programs map[string]string) *fixture {
	t.Helper()
	f := &fixture{T: t, scenario: s}
	f.node = &node{api: api, namespace: s.namespace, dir: t.TempDir(), binDir: t.TempDir(), podIPs: map[string]string{}}
	for name, path := range map[string]string{
		"etcd": programs[s.version], "etcdctl": programs["etcdctl"], "entrypoint": "testdata/entrypoint",
	} {
		copyProgram(t, path, filepath.Join(f.node.binDir, name))
	}

	hosts := "127.0.0.1 localhost\n"
	var initialCluster, endpoints []string
	for i := range s.size {
		host := s.podName(i) + "." + s.domain
		hosts += podIP(i) + " " + host + "\n"
		f.node.podIPs[s.podName(i)] = podIP(i)
		initialCluster = append(initialCluster, s.podName(i)+"=http://"+host+":2380")
		if s.isOutside {
			host = podIP(i)
		}
		endpoints = append(endpoints, "http://"+host+":2379")
		f.clients = append(f.clients, harness.Connect(t, "http://"+podIP(i)+":2379"))
	}
	f.endpoints = strings.Join(endpoints, ",")
	replaceFile(t, "/etc/hosts", hosts)
	replaceFile(t, "/etc/resolv.conf", "nameserver 127.0.0.1\n")
	f.writeShell(programs)
	f.node.start(t)
	t.Cleanup(f.logPodsIfFailed)

	manifest, err := os.ReadFile("testdata/" + s.name + ".yaml")
	must(t, err)
	replacer := strings.NewReplacer("PEERS", strings.Join(initialCluster, ","), "DOMAIN", s.domain)
	f.mustRun(fmt.Sprintf("kubectl create namespace %s && kubectl -n %[1]s apply -f - <<'EOF'\n%sEOF",
		s.namespace, replacer.Replace(string(manifest))))
	f.originalSpec = f.readSpec()
	f.makeDivergent()
	f.startWriter()
	return f
}

func copyProgram(t *testing.T, from, to string) {
	t.Helper()
	content, err := os.ReadFile(from)
	must(t, err)
	must(t, os.WriteFile(to, content, 0o700))
}

// replaceFile mounts a file with the given content on path, in the mount
// namespace of the test.
func replaceFile(t *testing.T, path, content string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), filepath.Base(path))
	must(t, os.WriteFile(file, []byte(content), 0o600))
	must(t, syscall.Mount(file, path, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { must(t, syscall.Unmount(path, syscall.MNT_DETACH)) })
}

// writeShell creates f.shell, which also works outside the test's namespaces.
func (f *fixture) writeShell(programs map[string]string) {
	home, bin := f.TempDir(), f.TempDir()
	copyProgram(f.T, "testdata/kubectl", filepath.Join(bin, "kubectl"))
	copyProgram(f.T, programs["parallax"], filepath.Join(bin, "parallax"))
	hosts := "/etc/hosts"
	if f.isOutside {
		hosts = "/dev/null"
	}
	f.shell = filepath.Join(bin, "operator")
	must(f.T, os.WriteFile(f.shell, fmt.Appendf(nil, `#!/bin/sh
export HOME=%q PATH=%q:$PATH KUBECONFIG=%q REAL_KUBECTL=%q PODS_DIR=%q NAMESPACE=%q
export PARALLAX_STATE_DIR=$HOME/state
exec nsenter --target %d --net --mount unshare --mount \
	sh -ec 'mount --bind %s /etc/hosts; cd; exec bash --norc "$@"' sh "$@"
`, home, bin, f.node.api.kubeconfig, programs["kubectl"], filepath.Join(f.node.dir, "pods"), f.namespace,
		os.Getpid(), hosts), 0o700))
}

// run runs a shell command as the operator.
func (f *fixture) run(command string) (stdout, stderr string, err error) {
	ctx, cancel := context.WithTimeout(f.Context(), 5*time.Minute)
	defer cancel()
	var out, errOut strings.Builder
	cmd := exec.CommandContext(ctx, f.shell, "-c", command)
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &errOut, time.Second
	err = cmd.Run()
	return out.String(), errOut.String(), err
}

func (f *fixture) mustRun(command string) {
	f.Helper()
	if stdout, stderr, err := f.run(command); err != nil {
		f.Fatalf("%s: %v\n%s%s", command, err, stdout, stderr)
	}
}

func (f *fixture) readSpec() object {
	var set struct{ Spec object }
	path := "/apis/apps/v1/namespaces/" + f.namespace + "/statefulsets/" + f.set
	must(f.T, f.node.api.send(f.Context(), http.MethodGet, path, nil, &set))
	return set.Spec
}

// retry calls request until it succeeds.
func (f *fixture) retry(description string, request func(context.Context) error) {
	f.Helper()
	harness.Eventually(f.T, description, func() bool {
		ctx, cancel := context.WithTimeout(f.Context(), 3*time.Second)
		defer cancel()
		return request(ctx) == nil
	})
}

// putOnAllMembers waits until each member has accepted a write of key, and then
// until each has applied all of those writes.
func (f *fixture) putOnAllMembers(key string) {
	f.Helper()
	for _, c := range f.clients {
		f.retry("a write", func(ctx context.Context) error {
			_, err := c.Put(ctx, key, "right")
			return err
		})
	}
	for _, c := range f.clients {
		f.retry("a read", func(ctx context.Context) error {
			_, err := c.Get(ctx, key)
			return err
		})
	}
}

func (f *fixture) makeDivergent() {
	f.putOnAllMembers(changedKey)
	f.putOnAllMembers("/apisix/routes/1")
	for _, i := range f.divergent {
		db, err := f.node.editDatabase(f.podName(i), func(db string) error {
			return errors.Join(fault.ChangeValue(db, changedKey, "wrong"), fault.AddPhantomKey(db, phantomKey, "v"))
		})
		must(f.T, err)
		f.originalDatabases = append(f.originalDatabases, db)
		f.putOnAllMembers("/apisix/routes/2")
	}

	f.retry("the leadership transfer", func(ctx context.Context) error {
		status, err := f.clients[f.divergent[0]].Status(ctx, f.clients[f.divergent[0]].Endpoints()[0])
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		for _, c := range f.clients {
			_, _ = c.MoveLeader(ctx, status.Header.MemberId) // Only the leader accepts this.
		}
		return errors.New("another member is the leader")
	})
}

// startWriter writes distinct keys to each member in turn.
func (f *fixture) startWriter() {
	ctx, cancel := context.WithCancel(f.Context())
	var acknowledged []string
	var wg sync.WaitGroup
	wg.Go(func() {
		for n := 0; ctx.Err() == nil; n++ {
			key := fmt.Sprintf("/written/%06d", n)
			putCtx, cancelPut := context.WithTimeout(ctx, time.Second)
			if _, err := f.clients[n%f.size].Put(putCtx, key, "v"); err == nil {
				acknowledged = append(acknowledged, key)
			}
			cancelPut()
			harness.Sleep(ctx, 200*time.Millisecond)
		}
	})
	f.stopWriter = func() []string {
		cancel()
		wg.Wait()
		return acknowledged
	}
	f.Cleanup(func() { f.stopWriter() })
}

func (f *fixture) logPodsIfFailed() {
	if !f.Failed() {
		return
	}
	for i := range f.size {
		f.Logf("%s:\n%s", f.podName(i), cluster.TailLog(filepath.Join(f.node.podDir(f.podName(i)), "log"), 5))
	}
}

// assertRepaired checks that every member is a voter with the correct data,
// that the old data still exists, that the StatefulSet is as it was, and that
// no healthy member was restarted.
func (f *fixture) assertRepaired() {
	acknowledged := f.stopWriter()
	f.Logf("%d writes were acknowledged", len(acknowledged))
	f.putOnAllMembers("/after") // Learners reject writes.
	for i, c := range f.clients {
		resp, err := c.Get(f.Context(), "/", clientv3.WithPrefix())
		must(f.T, err)
		values := map[string]string{}
		for _, kv := range resp.Kvs {
			values[string(kv.Key)] = string(kv.Value)
		}
		if values[changedKey] != "right" || values[phantomKey] != "" {
			f.Errorf("%s still has the divergent data", f.podName(i))
		}
		if j := slices.IndexFunc(acknowledged, func(key string) bool { return values[key] == "" }); j >= 0 {
			f.Errorf("%s has lost the acknowledged write of %s", f.podName(i), acknowledged[j])
		}
		if n := f.node.countStarts(f.podName(i)); n != 1 && !slices.Contains(f.divergent, i) {
			f.Errorf("the healthy Pod %s was started %d times", f.podName(i), n)
		}
	}
	for _, db := range f.originalDatabases {
		if content, err := os.ReadFile(db); err != nil || !bytes.Contains(content, []byte(phantomKey)) {
			f.Errorf("the old database is gone (error: %v)", err)
		}
	}
	if spec := f.readSpec(); !reflect.DeepEqual(spec, f.originalSpec) {
		f.Errorf("the StatefulSet has changed:\n got %v\nwant %v", spec, f.originalSpec)
	}
}

// TestRepair_Manually damages a cluster, lets a person repair it within an
// hour, and then checks the result.
func TestRepair_Manually(t *testing.T) {
	if *manualDir == "" {
		t.Skip("run with make repair-statefulset MANUAL=DIR")
	}
	programs, err := buildPrograms(t.Context())
	must(t, err)
	f := newFixture(t, scenarios[0], startControlPlane(t, programs), programs)

	shell, finished := filepath.Join(*manualDir, "shell"), filepath.Join(*manualDir, "finished")
	must(t, errors.Join(os.MkdirAll(*manualDir, 0o700), os.RemoveAll(finished)))
	copyProgram(t, f.shell, shell)
	t.Cleanup(func() { must(t, os.Remove(shell)) })
	t.Logf("The cluster is damaged. Its endpoints are %s\n"+
		"For a shell with parallax and kubectl, run: %s [-c COMMAND]\n"+
		"To have the result checked, run: touch %s", f.endpoints, shell, finished)

	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	for ; ctx.Err() == nil; harness.Sleep(ctx, time.Second) {
		if _, err := os.Stat(finished); err == nil {
			break
		}
	}
	f.assertRepaired()
}
