package repair

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	// numFixedKeys is the number of keys that hold correctValue and that no
	// client updates.
	numFixedKeys = 60
	correctValue = "right"

	memberDir      = simhost.DataDir + "/member"
	separateWALDir = "/var/lib/etcd-wal/wal"
)

// An environment is a TLS cluster of real members on simulated hosts, with a
// client that writes to each member.
type environment struct {
	*testing.T
	*cluster.Cluster
	testCase repairCase

	// hosts holds the host of each member, in the order of Cluster.Members.
	hosts []*simhost.Host
	// console is the host on which the operator starts, and connectionFlags are
	// the flags that Parallax needs there.
	console         *simhost.Host
	connectionFlags []string

	writers writers
	// hooks holds the faults that the case injects while the repair runs.
	hooks hooks

	// originalConfig holds each host's configuration before the repair.
	originalConfig map[*simhost.Host]map[string]string
	// dataDirs holds open directories with etcd's data, which can be followed
	// across renames, by their original location.
	dataDirs map[*os.File]string
}

// newEnvironment starts a healthy cluster with some keys.
func newEnvironment(t *testing.T, c repairCase, version string) *environment {
	t.Helper()
	env := &environment{T: t, testCase: c, dataDirs: map[*os.File]string{}}
	env.hooks.afterStep = map[report.RepairAction]func(){}

	// With so short a log, a member that joins or was down for long receives a
	// snapshot from the leader.
	catchUpFlag := "--snapshot-catchup-entries=50"
	if version < binary.Etcd36 {
		catchUpFlag = "--experimental-snapshot-catchup-entries=50"
	}
	opts := cluster.Options{
		Version: version, Size: cmp.Or(c.size, 3), TLS: true, ElectionTimeout: 2 * time.Second,
		ExtraFlags: []string{"--snapshot-count=50", catchUpFlag},
	}
	if c.hasSeparateWAL {
		opts.ExtraFlags = append(opts.ExtraFlags, "--wal-dir="+separateWALDir)
	}
	for i := range opts.Size {
		host := simhost.New(t, fmt.Sprint("m", i+1), c.platform)
		env.hosts = append(env.hosts, host)
		opts.ExtraSANs = append(opts.ExtraSANs, host.Address)
	}
	opts.Prepare = func(m *cluster.Member) error {
		env.hostNamed(m.Name).Install(m)
		return nil
	}

	// A kubeadm cluster is repaired from its first node, which the cases choose
	// as the divergent one, so Parallax loses the endpoint that it detected.
	env.console = env.hosts[0]
	if c.platform != simhost.Kubeadm {
		env.console = simhost.New(t, "admin", c.platform)
	}

	env.Cluster = cluster.StartT(t, opts)
	for _, host := range env.allHosts() {
		host.Serve()
	}
	t.Cleanup(env.writers.stop)
	env.installCredentials()
	if !c.hasNoKubernetesData {
		env.put("/registry/namespaces/kube-system", correctValue)
	}
	for i := range numFixedKeys {
		env.put(env.fixedKey(i), correctValue)
	}
	return env
}

// installCredentials puts the client's credentials on every host, and sets
// env.connectionFlags.
func (env *environment) installCredentials() {
	env.Helper()
	pair := env.ClientPair
	dir := env.console.PKIDir()
	if env.testCase.platform != simhost.Kubeadm {
		env.connectionFlags = []string{
			"--endpoints=" + strings.Join(env.Endpoints()[:2], ","), "--cacert=" + dir + "/ca.crt",
			"--cert=" + dir + "/healthcheck-client.crt", "--key=" + dir + "/healthcheck-client.key",
		}
	}
	if env.testCase.hasAuth {
		// The common name of this certificate is not a user, so Parallax has to
		// log in.
		pair = env.CA.Issue("unprivileged")
		env.must(env.EnableAuth(env.Context()))
		env.connectionFlags = append(env.connectionFlags,
			"--user="+cluster.RootUser, "--password-file="+dir+"/password")
	}

	for _, host := range env.allHosts() {
		for name, source := range map[string]string{
			"ca.crt": env.CA.CertFile, "healthcheck-client.crt": pair.CertFile, "healthcheck-client.key": pair.KeyFile,
		} {
			_, err := host.InstallCertificate(source, name)
			env.must(err)
		}
		if env.testCase.hasAuth {
			env.must(host.WriteFile(dir+"/password", cluster.RootPassword))
		}
	}
}

// beginIncident records the state that the assertions compare with, and starts
// the writers. Call it once the cluster has been damaged.
func (env *environment) beginIncident(writeInterval time.Duration) {
	env.Helper()
	env.originalConfig = map[*simhost.Host]map[string]string{}
	for _, host := range env.hosts {
		// kubeadm enables this check. It is added only now, because it would
		// have prevented the member that was damaged from starting.
		if env.testCase.platform == simhost.Kubeadm {
			flag := "--feature-gates=InitialCorruptCheck=true"
			if host.Member.Version < binary.Etcd36 {
				flag = "--experimental-initial-corrupt-check=true"
			}
			env.must(host.SetFlags(flag))
		}
		files, err := host.ConfigFiles()
		env.must(err)
		env.originalConfig[host] = files
	}
	env.trackDataDirs()
	env.writers.start(env.Context(), env.Members, env.keyPrefix()+"written/", writeInterval)
}

// trackDataDirs adds the current data and WAL directories to env.dataDirs.
func (env *environment) trackDataDirs() {
	for _, host := range env.hosts {
		for _, dir := range []string{memberDir + "/snap", memberDir + "/wal", separateWALDir} {
			if file, err := os.Open(host.Path(dir)); err == nil {
				env.dataDirs[file] = host.Name + ":" + dir
				env.Cleanup(func() { _ = file.Close() })
			}
		}
	}
}

// allHosts returns the members' hosts and the operator's.
func (env *environment) allHosts() []*simhost.Host {
	if slices.Contains(env.hosts, env.console) {
		return env.hosts
	}
	return append(slices.Clone(env.hosts), env.console)
}

// hostNamed returns the member's host that has the given name or address.
func (env *environment) hostNamed(name string) *simhost.Host {
	env.Helper()
	for _, host := range env.hosts {
		if host.Name == name || host.Address == name {
			return host
		}
	}
	env.Fatalf("there is no host %q", name)
	return nil
}

func (env *environment) keyPrefix() string {
	if env.testCase.hasNoKubernetesData {
		return "/service/config/"
	}
	return "/registry/configmaps/"
}

func (env *environment) fixedKey(i int) string { return fmt.Sprint(env.keyPrefix(), "default/c", i) }

func (env *environment) must(err error) {
	env.Helper()
	if err != nil {
		env.Fatal(err)
	}
}

func (env *environment) put(key, value string) {
	env.Helper()
	_, err := env.Put(env.Context(), key, value)
	env.must(err)
}

// editDB restarts the host's member with a database that edit has changed.
func (env *environment) editDB(host *simhost.Host, edit func(dbPath string) error) {
	env.Helper()
	env.must(env.WaitApplied(env.Context()))
	env.must(host.Stop())
	env.must(edit(host.Member.DBPath()))
	env.must(host.Start())
	env.must(env.WaitReady(env.Context()))
}

// corruptValue changes the value of a fixed key on the host's member.
func (env *environment) corruptValue(host *simhost.Host) {
	env.Helper()
	env.editDB(host, func(db string) error { return fault.ChangeValue(db, env.fixedKey(3), "wrong") })
}

// dropRevisions makes the host's member lose some writes, so that its revision
// is lower than that of the others. A gap of one would soon be closed by a
// transaction that succeeds on that member alone.
func (env *environment) dropRevisions(host *simhost.Host) {
	env.Helper()
	const gap = 7
	for i := range gap {
		env.put(fmt.Sprint(env.keyPrefix(), "default/dropped-", i), correctValue)
	}
	env.editDB(host, func(db string) (err error) {
		for range gap {
			err = errors.Join(err, fault.DropLatestRevision(db))
		}
		return err
	})
}

func (env *environment) makeLeader(host *simhost.Host) {
	env.Helper()
	env.must(env.MoveLeader(env.Context(), host.Member))
}

// transferLeadership moves the leadership to any other member that accepts it.
func (env *environment) transferLeadership() {
	leader, err := env.Leader(env.Context())
	if err != nil {
		return // an election is already in progress
	}
	for _, m := range env.OtherMembers(leader) {
		if env.MoveLeader(env.Context(), m) == nil {
			env.Logf("%s is now the leader", m.Name)
			return
		}
	}
}

// stopAndWrite stops the host's member, and then performs the given number of
// writes on the remaining members.
func (env *environment) stopAndWrite(host *simhost.Host, numWrites int) {
	env.Helper()
	env.must(host.Stop())
	env.must(env.WaitReady(env.Context()))
	env.writeConcurrently(numWrites)
}

// writeConcurrently performs the given number of writes, up to 100 at a time.
func (env *environment) writeConcurrently(numWrites int) {
	env.Helper()
	group, ctx := errgroup.WithContext(env.Context())
	group.SetLimit(100)
	for i := range numWrites {
		group.Go(func() error {
			_, err := env.Put(ctx, fmt.Sprint(env.keyPrefix(), "default/later-", i%100), "later")
			return err
		})
	}
	env.must(group.Wait())
}

// wipeAndBootstrap deletes the data of the host's member and restarts it as a
// new single-member cluster, as the first node of a kubeadm cluster does with
// its original manifest.
func (env *environment) wipeAndBootstrap(host *simhost.Host, flags ...string) {
	env.Helper()
	m := host.Member
	env.must(errors.Join(host.Kill(), os.RemoveAll(m.DataDir)))
	env.must(host.SetFlags(append(flags, "--initial-cluster="+m.Name+"="+m.PeerURL)...))
	env.must(host.Start())
}

// saveSnapshot saves a snapshot of the host's member, and returns its path.
func (env *environment) saveSnapshot(host *simhost.Host) string {
	env.Helper()
	path := filepath.Join(env.TempDir(), "snapshot.db")
	env.must(env.WaitApplied(env.Context()))
	env.must(host.Member.SaveSnapshot(env.Context(), path))
	return path
}

// restore replaces the data of the host's stopped member with a snapshot, as
// one member of a cluster that consists of the given hosts.
func (env *environment) restore(host *simhost.Host, snapshotPath string, peers ...*simhost.Host) {
	env.Helper()
	var initialCluster []string
	for _, peer := range peers {
		initialCluster = append(initialCluster, peer.Member.Name+"="+peer.Member.PeerURL)
	}
	m := host.Member
	m.ID = 0
	etcdutl, err := binary.Etcdutl(env.Context())
	env.must(errors.Join(err, os.RemoveAll(m.DataDir)))
	out, err := exec.CommandContext(env.Context(), etcdutl, "snapshot", "restore", snapshotPath,
		"--data-dir="+m.DataDir, "--name="+m.Name, "--initial-cluster="+strings.Join(initialCluster, ","),
		"--initial-advertise-peer-urls="+m.PeerURL).CombinedOutput()
	if err != nil {
		env.Fatalf("%v\n%s", err, out)
	}
}
