// Package repair tests "parallax repair --manual" on real etcd processes. The
// tests play the operator: they answer the prompts, perform the printed actions,
// and follow the runbook after a refusal, while clients write to every member.
package repair

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// private is part of every value and Secret name, and must never be printed.
	private      = "hunter2"
	correctValue = private + "-right"
	wrongValue   = private + "-wrong"
	secretKey    = "/registry/secrets/default/" + private
	numFixedKeys = 10
)

// A testCase damages a healthy cluster, and must leave it healthy again.
type testCase struct {
	name string
	// runsByDefault selects the case even without FULL=1.
	runsByDefault bool

	version string // of etcd at the start; by default, the cases take turns
	size    int    // the default is 3
	prefix  string // of the keys; the default is one of Kubernetes
	hasAuth bool   // implies TLS
	// hasShortLog makes a member that lags receive a raft snapshot.
	hasShortLog    bool
	hasSeparateWAL bool
	// hasSeparateHTTPPort moves /metrics off the client port, as k3s, RKE2 and Talos do.
	hasSeparateHTTPPort bool
	// etcdFlags are passed to every member.
	etcdFlags []string
	// discardsWrites requires that some write is found only among the lost writes.
	discardsWrites bool

	run func(*environment)
}

func runCases(t *testing.T, cases []testCase) {
	// A test whose subtests are all skipped would be reported as passed.
	if !slices.ContainsFunc(cases, func(c testCase) bool { return c.runsByDefault }) {
		harness.SkipUnlessFull(t)
	}
	t.Parallel()
	path, err := binary.Parallax(t.Context(), binary.RaceEnabled())
	harness.Must(t, err)
	versions := binary.EtcdVersions()
	for i, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			if !c.runsByDefault {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			e := newEnvironment(t, c, path, cmp.Or(c.version, versions[i%len(versions)]))
			c.run(e)
			e.assertHealthy()
		})
	}
}

// An environment is the cluster of one test case.
type environment struct {
	*testing.T
	*cluster.Cluster
	testCase
	m1, m2, m3 *cluster.Member

	parallaxPath string
	credentials  []string
	repairDir    string

	writers *load.Traffic
	// acknowledged maps each key to the last value that a member acknowledged.
	acknowledged sync.Map
}

func newEnvironment(t *testing.T, c testCase, parallaxPath, version string) *environment {
	t.Log("etcd", version)
	c.size, c.prefix = cmp.Or(c.size, 3), cmp.Or(c.prefix, "/registry/configmaps/default/")
	opts := cluster.Options{Version: version, Size: c.size, TLS: c.hasAuth, ElectionTimeout: 2 * time.Second}
	if c.hasShortLog {
		opts.ExtraFlags = []string{"--snapshot-count=50", "--snapshot-catchup-entries=50"}
		if version < binary.Etcd36 {
			opts.ExtraFlags[1] = "--experimental-snapshot-catchup-entries=50"
		}
	}
	if c.hasAuth {
		opts.ExtraFlags = append(opts.ExtraFlags, "--bcrypt-cost=4") // a login takes seconds on a busy machine
	}
	opts.ExtraFlags = append(opts.ExtraFlags, c.etcdFlags...)
	opts.Prepare = func(m *cluster.Member) error {
		// Unlike m.Flags, these flags remain when the member rejoins.
		m.Command = func(etcd string, flags []string) ([]string, error) {
			command := []string{etcd}
			if c.hasSeparateWAL {
				command = append(command, "--wal-dir="+m.DataDir+"-wal")
			}
			if c.hasSeparateHTTPPort {
				command = append(command, "--listen-client-http-urls="+strings.TrimSuffix(m.ClientURL, "79")+"78")
			}
			return append(command, flags...), nil
		}
		return nil
	}
	e := &environment{
		T: t, Cluster: cluster.StartT(t, opts), testCase: c, parallaxPath: parallaxPath, repairDir: t.TempDir(),
	}
	e.m1, e.m2 = e.Members[0], e.Members[1]
	if c.size > 2 {
		e.m3 = e.Members[2]
	}
	for i := range numFixedKeys {
		e.put(e.key(i), correctValue)
	}
	if c.hasAuth {
		// The common name of this certificate is not a user, so Parallax has to log in.
		pair, password := e.CA.Issue("unprivileged"), filepath.Join(t.TempDir(), "password")
		e.must(e.EnableAuth(t.Context()), os.WriteFile(password, []byte(cluster.RootPassword), 0o600))
		e.credentials = []string{
			"--cacert=" + e.CA.CertFile, "--cert=" + pair.CertFile, "--key=" + pair.KeyFile,
			"--user=" + cluster.RootUser, "--password-file=" + password,
		}
	}
	return e
}

func (e *environment) must(errs ...error) {
	e.Helper()
	if err := errors.Join(errs...); err != nil {
		e.Fatal(err)
	}
}

// retry repeats a request, which can fail during an election.
func (e *environment) retry(description string, request func(context.Context) error) {
	e.Helper()
	ctx, cancel := context.WithTimeout(e.Context(), harness.WaitTimeout)
	defer cancel()
	e.must(wait.Until(ctx, description, func() error {
		ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
		defer cancel()
		return request(ctx)
	}))
}

func (e *environment) key(name any) string { return fmt.Sprint(e.prefix, name) }

func (e *environment) put(key, value string) (revision int64) {
	e.Helper()
	revision, err := e.Put(e.Context(), key, value)
	e.must(err)
	return revision
}

func (e *environment) putMany(n int) {
	var group errgroup.Group
	group.SetLimit(max(1, n/100))
	for i := range n {
		group.Go(func() error {
			_, err := e.Put(e.Context(), e.key(fmt.Sprint("filler-", i%20)), correctValue)
			return err
		})
	}
	e.must(group.Wait())
}

// startWriters starts a client for each member, unless they are running.
func (e *environment) startWriters() {
	if e.writers != nil {
		return
	}
	e.writers = load.Start(e.Context())
	e.Cleanup(e.writers.Stop)
	for _, m := range e.Members {
		client := m.Client()
		if e.discardsWrites {
			e.retry("a write to "+m.Name, func(ctx context.Context) error { return e.write(ctx, client) })
		}
		e.writers.Go(time.Second, func(ctx context.Context, _ int) error { return e.write(ctx, client) })
	}
}

// write creates a key, and updates it to a greater value the way kube-apiserver
// does. If the member's revision differs, the update succeeds on it alone.
func (e *environment) write(ctx context.Context, client *clientv3.Client) error {
	key := e.key(rand.Text())
	var revision int64
	for _, value := range []string{private + "-1", private + "-2"} {
		resp, err := client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, value)).
			Commit()
		if err != nil || !resp.Succeeded {
			return err
		}
		e.acknowledged.Store(key, value)
		revision = resp.Header.Revision
	}
	return nil
}

func (e *environment) editDB(m *cluster.Member, edit func(db string) error) {
	e.Helper()
	e.must(e.WaitApplied(e.Context()), m.Stop(), edit(m.DBPath()), m.Start(e.Context()))
}

func (e *environment) corrupt(m *cluster.Member) {
	e.editDB(m, func(db string) error { return fault.ChangeValue(db, e.key(3), wrongValue) })
}

// dropRevisions leaves m too far behind for its own transactions to close the gap.
func (e *environment) dropRevisions(m *cluster.Member) {
	const gap = 30
	e.putMany(gap)
	e.editDB(m, func(db string) error { return fault.DropLatestRevisions(db, gap) })
}

func (e *environment) makeLeader(m *cluster.Member) {
	e.retry("the leadership of "+m.Name, func(ctx context.Context) error { return e.MoveLeader(ctx, m) })
}

func (e *environment) stopAndWrite(m *cluster.Member, numWrites int) {
	e.must(e.WaitApplied(e.Context()), m.Stop(), e.WaitReady(e.Context()))
	e.putMany(numWrites)
}

func (e *environment) snapshot(m *cluster.Member) string {
	path := filepath.Join(e.TempDir(), "snapshot.db")
	e.must(e.WaitApplied(e.Context()), m.SaveSnapshot(e.Context(), path))
	return path
}

// memberList returns the list that m has, and needs no quorum.
func (e *environment) memberList(m *cluster.Member) (list []*pb.Member) {
	e.retry("the member list", func(ctx context.Context) error {
		resp, err := m.Client().MemberList(ctx, clientv3.WithSerializable())
		if err == nil {
			list = resp.Members
		}
		return err
	})
	return list
}

func (e *environment) assertMembers(wantVoters, wantLearners int) {
	e.Helper()
	e.readAll(e.m1) // waits until m1 is up to date
	list := e.memberList(e.m1)
	voters := slices.DeleteFunc(slices.Clone(list), (*pb.Member).GetIsLearner)
	if len(voters) != wantVoters || len(list) != wantVoters+wantLearners {
		e.Fatalf("the members are %v, want %d voters and %d learners", list, wantVoters, wantLearners)
	}
}

func (e *environment) readAll(m *cluster.Member, opts ...clientv3.OpOption) map[string]string {
	values := map[string]string{}
	e.retry("the keys of "+m.Name, func(ctx context.Context) error {
		resp, err := m.Client().Get(ctx, "", append(opts, clientv3.WithPrefix())...)
		if err != nil {
			return err
		}
		for _, kv := range resp.Kvs {
			values[string(kv.Key)] = string(kv.Value)
		}
		return nil
	})
	return values
}

// lostWrites returns the greatest value of each key in the lost-writes files.
func (e *environment) lostWrites() map[string]string {
	values := map[string]string{}
	paths, err := filepath.Glob(filepath.Join(e.repairDir, "*", "lost-writes-*"))
	e.must(err)
	for _, path := range paths {
		content, readErr := os.ReadFile(path)
		info, statErr := os.Stat(path)
		e.must(readErr, statErr)
		if info.Mode() != 0o600 {
			e.Errorf("%s has mode %v", path, info.Mode())
		}
		for line := range bytes.Lines(content) {
			var record struct {
				Key   []byte `json:"key"`
				Value []byte `json:"value"`
			}
			e.must(json.Unmarshal(line, &record))
			values[string(record.Key)] = max(values[string(record.Key)], string(record.Value))
		}
	}
	return values
}

// assertHealthy checks that the cluster has its original size, accepts writes,
// and has the correct data everywhere, and that no write was lost silently.
func (e *environment) assertHealthy() {
	if e.writers != nil {
		e.writers.Stop()
		e.writers = nil
	}
	e.assertMembers(e.size, 0)
	atEnd := clientv3.WithRev(e.put(e.key("end"), correctValue))
	stored := e.readAll(e.m1, atEnd)
	for _, m := range e.OtherMembers(e.m1) {
		if !maps.Equal(e.readAll(m, atEnd), stored) {
			e.Errorf("%s differs from m1", m.Name)
		}
	}
	for i := range numFixedKeys {
		if got := stored[e.key(i)]; got != correctValue {
			e.Errorf("%s is %q, want %q", e.key(i), got, correctValue)
		}
	}
	for key := range stored {
		if !strings.HasPrefix(key, e.prefix) && key != secretKey {
			e.Errorf("the cluster has the unexpected key %q", key)
		}
	}

	lost := e.lostWrites()
	var numKept, numListed int
	for k, v := range e.acknowledged.Range {
		// An update may have been applied without being acknowledged.
		switch key, value := fmt.Sprint(k), fmt.Sprint(v); {
		case stored[key] >= value:
			numKept++
		case lost[key] >= value:
			numListed++
		default:
			e.Errorf("%s=%s was acknowledged, but is neither stored nor listed", key, value)
		}
	}
	e.Logf("acknowledged keys: %d kept, %d listed as lost", numKept, numListed)
	if e.discardsWrites && numListed == 0 {
		e.Error("no write was discarded, so the list of lost writes was not tested")
	}
}
