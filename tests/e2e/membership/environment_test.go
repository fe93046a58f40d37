// Package membership reproduces the etcd bugs that leave every member with the same
// wrong member list. The tests play the operator, who follows Parallax's output and
// runbook until the cluster is healthy.
package membership

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// affected35 is a release of etcd 3.5 that keeps stale entries and loses promotions.
const affected35 = binary.Etcd355

// frequentSnapshots makes a member take a raft snapshot during every writeKeys.
const frequentSnapshots = "--snapshot-count=10"

// An environment is the cluster of one test.
type environment struct {
	*testing.T
	*cluster.Cluster
	dir      string   // the operator's working directory
	numKeys  int      // written so far
	staleIDs []string // in hexadecimal
}

func start(t *testing.T, version string, size int) *environment {
	harness.ParallaxPath(t) // builds it while no member competes for the CPU
	opts := cluster.Options{Version: version, Size: size, ElectionTimeout: time.Second}
	e := &environment{T: t, Cluster: cluster.StartT(t, opts), dir: t.TempDir()}
	e.writeKeys()
	return e
}

// startWithStaleEntries returns three members of etcd 3.4 that were restored by
// etcdctl 3.4, which leaves the n members of the old cluster in the database. A single
// old member had another name and address, whereas three had those of the new ones.
func startWithStaleEntries(t *testing.T, n int) *environment {
	e := start(t, binary.Etcd34, 3)
	old := e
	if n == 1 {
		old = start(t, binary.Etcd34, 1)
	}
	for _, m := range old.Members {
		e.staleIDs = append(e.staleIDs, m.HexID())
	}
	snapshot := old.snapshot()
	old.wipe()
	e.wipe()

	etcdctl, err := binary.Etcdctl34(t.Context())
	e.must(err)
	var peers []string
	for _, m := range e.Members {
		if old != e {
			m.Name = "new-" + m.Name
		}
		peers = append(peers, m.Name+"="+m.PeerURL)
	}
	for _, m := range e.Members {
		e.must(exec.CommandContext(t.Context(), etcdctl, "snapshot", "restore", snapshot,
			"--name="+m.Name, "--data-dir="+m.DataDir, "--initial-advertise-peer-urls="+m.PeerURL,
			"--initial-cluster="+strings.Join(peers, ","), "--initial-cluster-token=restored").Run())
	}
	e.must(e.StartAll(t.Context()))
	e.waitForClusterVersion("3.4")
	return e
}

func (e *environment) must(errs ...error) {
	e.Helper()
	harness.Must(e.T, errs...)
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

// writeKeys creates further keys, each with its own name as the value.
func (e *environment) writeKeys() {
	e.Helper()
	// The cluster's own client does not know the members that were added.
	client := e.Members[slices.IndexFunc(e.Members, (*cluster.Member).Running)].Client()
	for range 20 {
		key := fmt.Sprint("/keys/", e.numKeys)
		e.retry("the put of "+key, func(ctx context.Context) error {
			_, err := client.Put(ctx, key, key)
			return err
		})
		e.numKeys++
	}
}

func (e *environment) snapshot() string {
	path := filepath.Join(e.TempDir(), "snapshot.db")
	e.must(e.WaitApplied(e.Context()), e.Members[0].SaveSnapshot(e.Context(), path))
	return path
}

// wipe kills all members and deletes their data.
func (e *environment) wipe() {
	for _, m := range e.Members {
		e.must(m.Kill(), os.RemoveAll(m.DataDir))
		m.ID = 0
	}
}

// restart restarts one member at a time with the given version, and writes after each.
func (e *environment) restart(version string, members ...*cluster.Member) {
	e.Helper()
	for _, m := range members {
		m.Version = version
		e.must(m.Restart(e.Context()))
		e.writeKeys()
	}
}

// upgrade restarts all members, and waits until the cluster version has followed.
func (e *environment) upgrade(version string) {
	e.Helper()
	e.restart(version, e.Members...)
	e.waitForClusterVersion(version[:len("3.x")])
}

// upgradeToAffected35 upgrades from 3.4, and lets each member take a raft snapshot, as
// it would in time. Otherwise, 3.6 would replay the upgrade and take one at once.
func (e *environment) upgradeToAffected35() {
	e.Helper()
	e.setFlags(frequentSnapshots)
	e.upgrade(affected35)
	e.writeKeys()
	e.must(e.WaitApplied(e.Context()))
	e.setFlags()
}

// setFlags sets the additional flags for the next start of each member.
func (e *environment) setFlags(flags ...string) {
	for _, m := range e.Members {
		m.Flags = flags
	}
}

func (e *environment) waitForClusterVersion(version string) {
	e.Helper()
	for _, m := range e.Members {
		harness.Eventually(e.T, "cluster version "+version+" on "+m.Name, func() bool {
			body := harness.HTTPGet(e.T, m.ClientURL+"/version", nil)
			return strings.Contains(string(body), `"etcdcluster":"`+version)
		})
	}
}

// memberList returns the list that m serves.
func (e *environment) memberList(m *cluster.Member) (list []*pb.Member) {
	e.Helper()
	e.retry("the member list of "+m.Name, func(ctx context.Context) error {
		resp, err := m.Client().MemberList(ctx)
		if err == nil {
			list = resp.Members
		}
		return err
	})
	return list
}

// assertHealthy checks that three members run the given version, have all keys and
// list only each other, that any two of them are a quorum, and that Parallax agrees.
func (e *environment) assertHealthy(version string) {
	e.Helper()
	e.waitForClusterVersion(version[:len("3.x")])
	for _, m := range e.Members {
		e.must(m.Stop(), e.WaitReady(e.Context()))
		e.writeKeys()
		e.must(m.Start(e.Context()), e.WaitApplied(e.Context()))
		if list := e.memberList(m); len(list) != 3 || slices.ContainsFunc(list, (*pb.Member).GetIsLearner) {
			e.Errorf("%s lists %v, want three voters", m.Name, list)
		}
		resp, err := m.Client().Get(e.Context(), "/keys/", clientv3.WithPrefix(), clientv3.WithSerializable())
		e.must(err)
		if len(resp.Kvs) != e.numKeys {
			e.Errorf("%s has %d keys, want %d", m.Name, len(resp.Kvs), e.numKeys)
		}
		for _, kv := range resp.Kvs {
			if !slices.Equal(kv.Key, kv.Value) {
				e.Errorf("%s has %s=%s", m.Name, kv.Key, kv.Value)
			}
		}
	}
	e.expectClean()
}
