package outputtest

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

// These constants are the names of faults in [simtest.Faults].
const (
	faultMissingKey     = "a key lost"
	faultExtraKey       = "a key added"
	faultDifferentValue = "a record changed"
	faultSkippedEntry   = "an entry skipped"
	faultMissingLease   = "a lease lost"
	faultExtraMember    = "a member listed that was removed"
)

// Simulated members do not serve /metrics, so the scenarios that depend on
// reports of snapshot transfers use fake members instead.
var scenarios = []scenario{
	{name: "healthy", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3)
	}},
	{name: "unreachable-member", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).stopMember("m3")
	}},
	{name: "missing-key", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultMissingKey, "m3")
	}},
	{name: "divergent-leader", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultMissingKey, "m1")
	}},
	{name: "extra-key", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultExtraKey, "m3")
	}},
	{name: "different-value", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultDifferentValue, "m3")
	}},
	{name: "revision-skew", setUp: func(t *testing.T, f *fixture) {
		c := f.simulateCluster(t, 3)
		c.injectFault(faultSkippedEntry, "m3")
		c.put("/k/skipped", "a secret")
		c.put("/k/later", "a secret")
	}},
	{name: "lease-difference", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultMissingLease, "m3")
	}},
	{name: "member-list-difference", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 3).injectFault(faultExtraMember, "m3")
	}},
	{name: "no-majority", setUp: func(t *testing.T, f *fixture) {
		// All three members end up with a different state of the same key.
		c := f.simulateEmptyCluster(t, 3)
		c.put("/k/0", "a secret")
		c.injectFault(faultDifferentValue, "m2")
		c.injectFault(faultMissingKey, "m3")
		c.put("/k/1", "a secret")
	}},
	{name: "two-of-three-on-different-keys", setUp: func(t *testing.T, f *fixture) {
		// Each key has a majority, but no two members agree on all keys.
		c := f.simulateCluster(t, 3)
		c.injectFault(faultDifferentValue, "m2")
		c.injectFault(faultExtraKey, "m3")
	}},
	{name: "one-divergent-one-down", setUp: func(t *testing.T, f *fixture) {
		c := f.simulateCluster(t, 3)
		c.injectFault(faultMissingLease, "m2")
		c.stopMember("m3")
	}},
	{name: "two-of-five", setUp: func(t *testing.T, f *fixture) {
		f.simulateCluster(t, 5).injectFault(faultDifferentValue, "m4", "m5")
	}},
	{name: "divergent-learner", setUp: func(t *testing.T, f *fixture) {
		c := f.simulateCluster(t, 3)
		c.AddLearner(nil)
		c.letSettle()
		c.put("/k/after-join", "a secret")
		c.injectFault(faultDifferentValue, "m4")
	}},
	{name: "independence-unknown", setUp: func(t *testing.T, f *fixture) {
		// No member serves /metrics, and one has never responded at all.
		c := f.simulateCluster(t, 5)
		c.injectFault(faultDifferentValue, "m4")
		c.stopMember("m5")
	}},
	{name: "independent-majority", setUp: func(t *testing.T, f *fixture) {
		good := etcdtest.ServeRecords(11, 0, etcdtest.BaseRecords()...)
		c := etcdtest.Start(t, 3, 11)
		for _, m := range c.Members {
			m.Update(good)
			m.Update(func(m *etcdtest.Member) { m.PeerURLs = []string{"http://host" + m.ID.String()} })
		}
		c.Members[0].Update(etcdtest.ServeRecords(11, 0, recordsWithDifferentValue()...))
		f.system.Dial = etcdtest.Dial
		f.args = append(f.args, "--endpoints="+c.URLs()[0])
	}},
	{name: "file-intact", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
	}},
	{name: "files-equal", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "m1.db", etcdtest.BaseRecords())
		f.addSnapshotFile(t, "m2.db", etcdtest.BaseRecords())
		f.addSnapshotFile(t, "m3.db", etcdtest.BaseRecords())
	}},
	{name: "files-one-differs", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "m1.db", etcdtest.BaseRecords())
		f.addSnapshotFile(t, "m2.db", etcdtest.BaseRecords())
		f.addSnapshotFile(t, "m3.db", recordsWithDifferentValue())
	}},
	{name: "file-matches-cluster", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
		f.simulateCluster(t, 3).put("/k/0", "written after the backup")
	}},
	{name: "file-differs-from-cluster", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "backup.db", recordsWithDifferentValue())
		f.simulateCluster(t, 3)
	}},
	{name: "file-restore-commands", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
		f.simulateEmptyCluster(t, 3).put("/new", "written after the data was lost")
		f.args = append(f.args, "--restore-commands")
	}},
	{name: "file-and-divergent-cluster", hasFiles: true, setUp: func(t *testing.T, f *fixture) {
		f.addSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
		f.simulateCluster(t, 3).injectFault(faultDifferentValue, "m3")
	}},
}

// recordsWithDifferentValue returns [etcdtest.BaseRecords] with another value
// for /k/4.
func recordsWithDifferentValue() []*mvccpb.KeyValue {
	records := etcdtest.BaseRecords()
	records[4].Value = []byte("another secret")
	return records
}

// addSnapshotFile writes a snapshot file and adds it to the arguments.
func (f *fixture) addSnapshotFile(t *testing.T, name string, records []*mvccpb.KeyValue) {
	contents := etcdtest.Database{Records: records, MemberIDs: memberIDs}
	f.args = append(f.args, etcdtest.WriteSnapshot(t, filepath.Join(f.tempDir, name), contents))
}

// A simulatedCluster is a simulated cluster with helpers that return only once
// it is idle again, so that the output does not depend on scheduling.
type simulatedCluster struct {
	*simtest.Cluster
	t *testing.T
}

// simulateEmptyCluster creates a simulated cluster with members named m1 to mN,
// and makes it the target of the command.
func (f *fixture) simulateEmptyCluster(t *testing.T, numMembers int) simulatedCluster {
	const seed = 1
	sim := simtest.New(seed, numMembers)
	f.args = append(f.args, "--endpoints="+sim.URLs()[0])
	f.system.DialMember = func(url string, lost func()) cluster.Transport {
		return snapshotConn{sim.Connect(url, lost)}
	}
	f.system.Dial = func(_ context.Context, _, address string) (net.Conn, error) {
		for _, m := range sim.Members() {
			if m.URL == "http://"+address && m.IsRunning() {
				clientEnd, serverEnd := net.Pipe()
				return clientEnd, serverEnd.Close()
			}
		}
		return nil, errors.New("connection refused")
	}
	return simulatedCluster{sim, t}
}

// simulateCluster is like simulateEmptyCluster, but also writes the keys of
// [etcdtest.BaseRecords] and grants a lease that outlives the test.
func (f *fixture) simulateCluster(t *testing.T, numMembers int) simulatedCluster {
	c := f.simulateEmptyCluster(t, numMembers)
	for _, record := range etcdtest.BaseRecords() {
		c.put(string(record.Key), string(record.Value))
	}
	const leaseID, ttlSeconds = 0x1ea5e, 24 * 60 * 60
	c.write(pb.Lease_LeaseGrant_FullMethodName,
		&pb.LeaseGrantRequest{ID: leaseID, TTL: ttlSeconds}, &pb.LeaseGrantResponse{})
	return c
}

func (c simulatedCluster) put(key, value string) {
	c.write(pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte(key), Value: []byte(value)}, &pb.PutResponse{})
}

// write sends a request to the first member, and waits until all members have
// applied it.
func (c simulatedCluster) write(method string, req, resp any) {
	conn := c.ConnectClient(c.URLs()[0])
	defer func() { _ = conn.Close() }()
	require.NoError(c.t, conn.Invoke(c.t.Context(), method, req, resp), method)
	c.letSettle()
}

// letSettle lets 30 seconds of simulated time pass, which is enough for an
// election or for a learner to join. The simulation only advances a member when
// it is accessed, so this polls them all.
func (c simulatedCluster) letSettle() {
	const numPolls, pollInterval = 3, 10 * time.Second
	for range numPolls {
		time.Sleep(pollInterval)
		for _, m := range c.Members() {
			m.IsRunning()
		}
	}
}

func (c simulatedCluster) findMember(name string) *simtest.Member {
	members := c.Members()
	i := slices.IndexFunc(members, func(m *simtest.Member) bool { return m.Name == name })
	if i < 0 {
		c.t.Fatalf("no member is named %q", name)
	}
	return members[i]
}

func (c simulatedCluster) stopMember(name string) {
	c.findMember(name).Kill()
	c.letSettle()
}

// injectFault gives all of the named members the same faulty state.
func (c simulatedCluster) injectFault(faultName string, memberNames ...string) {
	faults := simtest.Faults()
	i := slices.IndexFunc(faults, func(fault simtest.Fault) bool { return fault.Name == faultName })
	if i < 0 {
		c.t.Fatalf("no fault is named %q", faultName)
	}

	var members []*simtest.Member
	for _, name := range memberNames {
		members = append(members, c.findMember(name))
	}
	if !c.InjectFault(faults[i], members...) {
		c.t.Fatalf("failed to inject fault %q into %v", faultName, memberNames)
	}
}
