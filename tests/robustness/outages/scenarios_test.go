package outages

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// stallDuration is how long a member defragments or hangs. A direct client
	// sends a third of its requests to that member, so the stall has to last
	// well over 1.5 times defaultMaxExtraOutage for a row to fail if Parallax keeps its
	// client there.
	stallDuration = 30 * time.Second

	// foreignDuration is how long another cluster serves at some endpoints.
	foreignDuration = 20 * time.Second

	// peerLossDuration is longer, because the member goes on receiving events at first.
	peerLossDuration = 80 * time.Second
)

// Each of these loads runs twice on a route. All clients watch, and those of one copy also
// hold a lease of 10 s, which makes them leave a stalled member sooner.
var (
	defaultLoad = &load.ConditionalOptions{
		Clients: 3, Caches: 3, WritesPerSecond: 5, ListsPerSecond: 1, Timeout: writeTimeout,
	}

	// The requests of patientLoad keep a connection to a silent member from becoming idle.
	patientLoad = &load.ConditionalOptions{
		Clients: 12, Caches: 12, WritesPerSecond: 2, ListsPerSecond: 4, Timeout: 10 * time.Second,
	}
)

// A scenario is something that an operator does to a cluster with three
// endpoints while clients are writing to it.
type scenario struct {
	name, title string

	// numFutureMembers is how many of the three endpoints have no member at
	// first.
	numFutureMembers int

	// isProtective is set if the scenario puts another cluster at some of the
	// endpoints, so that acknowledged writes can be lost. When run returns, the
	// members of that cluster have been stopped.
	isProtective bool

	// changesPassword is set if the snapshot has an earlier password for
	// Parallax's user. Such a scenario is run only if Parallax has a user.
	changesPassword bool

	// maxExtraOutage replaces defaultMaxExtraOutage, unless it is zero.
	maxExtraOutage time.Duration

	// needsProbes is set if Parallax notices the fault only with its Status probes, so
	// that the outage has no limit while the members refuse them.
	needsProbes bool

	// load is the conditional load on each route. It is nil if the scenario stops the
	// clients or rewrites the history, which the load needs to judge responses.
	load *load.ConditionalOptions

	// omitsAuth is set if the scenario runs only without authentication.
	omitsAuth bool

	// hasLocalMember configures Parallax as on a kubeadm node: it prefers the first
	// member, and discovers the others.
	hasLocalMember bool

	// abandonsEndpoints is set if no member remains at the original endpoints, so that
	// only the clients of Parallax can recover.
	abandonsEndpoints bool

	// compacts is set if a campaign may fail: a renewal that falls into a stall moves the
	// candidate's watch, which cannot resume.
	compacts bool

	needsPeerLinks bool

	run func(*trial, context.Context) error
}

// scenarios lists the scenarios in the order of the tables.
var scenarios = []scenario{
	{name: "rolling-restart", title: "Rolling restart", load: defaultLoad, run: (*trial).restartEachMember},
	{
		name: "return", title: "Rolling restart, and the return to the local member",
		load: defaultLoad, omitsAuth: true, hasLocalMember: true, run: (*trial).restartAndReturn,
	},
	{
		name: "maintenance", title: "Compact, and defragment each member for 5 s",
		load: defaultLoad, omitsAuth: true, compacts: true, run: (*trial).compactAndDefragment,
	},
	{
		name: "defragment", title: "Defragment a follower for 30 s",
		load: defaultLoad, needsProbes: true, run: (*trial).defragmentFollower,
	},
	{
		name: "hung", title: "A follower hangs for 30 s",
		load: defaultLoad, maxExtraOutage: 3 * time.Second, run: (*trial).hang,
	},
	{
		name: "silent", title: "A follower hangs for 30 s, and 24 clients have a timeout of 10 s",
		load: patientLoad, omitsAuth: true, run: (*trial).hang,
	},
	{
		name: "peer-port", title: "A follower's peer port is unreachable for 80 s",
		load: defaultLoad, omitsAuth: true, needsPeerLinks: true, run: (*trial).blockPeerPort,
	},
	{name: "scale-up", title: "Scale from 1 to 3", load: defaultLoad, numFutureMembers: 2, run: (*trial).scaleUp},
	{name: "scale-down", title: "Scale from 3 to 1", load: defaultLoad, run: (*trial).scaleDown},
	{name: "replace", title: "Replace every member", load: defaultLoad, run: (*trial).replaceEachMember},
	{
		name: "new-addresses", title: "Replace every member at a new address, and reconfigure nothing",
		load: defaultLoad, omitsAuth: true, hasLocalMember: true, abandonsEndpoints: true, run: (*trial).moveEachMember,
	},
	{name: "move", title: "Replace every member while Parallax is stopped", run: (*trial).moveWhileProxyIsStopped},
	{name: "restore-one", title: "Restore one member after losing all", run: (*trial).restoreOne},
	{name: "restore-all", title: "Restore all members as in the runbook", run: (*trial).restoreAll},
	{name: "restore-same-ids", title: "Restore all members with their old IDs", run: (*trial).restoreWithSameIDs},
	{
		name: "restore-old-password", title: "Restore all members, reverting Parallax's password",
		changesPassword: true, run: (*trial).restoreAll,
	},
	{name: "force-new-cluster", title: "`--force-new-cluster`", run: (*trial).forceNewCluster},

	{name: "wiped", title: "A wiped member starts alone", isProtective: true, run: (*trial).wipeMember},
	{name: "stale", title: "One member is restored next to the others", isProtective: true, run: (*trial).restoreStale},
	{
		name: "foreign", title: "A foreign cluster at two of three endpoints",
		numFutureMembers: 2, isProtective: true, run: (*trial).startForeignCluster,
	},
}

func (t *trial) restartEachMember(ctx context.Context) error {
	for _, m := range t.Cluster.Members {
		if err := m.Restart(ctx); err != nil {
			return err
		}
	}
	return nil
}

// restartAndReturn restarts the local member last, and waits until it serves the
// writer behind Parallax again.
func (t *trial) restartAndReturn(ctx context.Context) error {
	local := t.Cluster.Members[0]
	for _, m := range t.Cluster.OtherMembers(local) {
		if err := m.Restart(ctx); err != nil {
			return err
		}
	}
	if err := local.Stop(); err != nil {
		return err
	}
	if err := t.waitForWriterOn(ctx, t.Cluster.OtherMembers(local)...); err != nil {
		return err
	}
	if err := local.Start(ctx); err != nil {
		return err
	}
	return t.waitForWriterOn(ctx, local)
}

func (t *trial) waitForWriterOn(ctx context.Context, members ...*cluster.Member) error {
	return wait.Until(ctx, "the writer behind Parallax to move", func() error {
		id := t.proxied.servingMemberID()
		if !slices.ContainsFunc(members, func(m *cluster.Member) bool { return m.ID == id }) {
			return fmt.Errorf("it is served by member %x", id)
		}
		return nil
	})
}

func (t *trial) compactAndDefragment(ctx context.Context) error {
	// The writes leave the quiet watches behind, and let the others start.
	if err := t.direct.traffic.WaitForRequests(ctx, stableWrites); err != nil {
		return err
	}
	revision, err := t.Cluster.Put(ctx, "/last", "v")
	if err != nil {
		return err
	}
	if _, err := t.Cluster.Client().Compact(ctx, revision, clientv3.WithCompactPhysical()); err != nil {
		return err
	}
	for _, m := range t.Cluster.Members {
		if err := t.defragment(ctx, m, 5*time.Second); err != nil {
			return err
		}
	}
	return nil
}

func (t *trial) defragmentFollower(ctx context.Context) error {
	m, err := t.servingFollower(ctx)
	if err != nil {
		return err
	}
	return t.defragment(ctx, m, stallDuration)
}

// patientKeepalive lets a long request survive a pause of a busy machine.
var patientKeepalive = grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: time.Hour})

// defragment defragments m for the duration d. A database that takes so long to
// copy would be too expensive to create, so an unread Snapshot stream keeps a
// read transaction open instead. etcd waits for that transaction before it
// replaces the file, and holds the same locks as during the copy.
func (t *trial) defragment(ctx context.Context, m *cluster.Member, d time.Duration) error {
	release, err := t.holdReadTransaction(ctx, m)
	if err != nil {
		return err
	}
	defer release()

	client, err := cluster.Connect([]string{m.ClientURL}, nil, patientKeepalive)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()

	startedAt := time.Now()
	defer time.AfterFunc(d, release).Stop()
	maintenance := etcdserverpb.NewMaintenanceClient(client.ActiveConnection())
	if _, err := maintenance.Defragment(t.direct.withToken(ctx), &etcdserverpb.DefragmentRequest{}); err != nil {
		return err
	}
	if took := time.Since(startedAt); took < d {
		return fmt.Errorf("the defragmentation took only %v", took)
	}
	return nil
}

// holdReadTransaction opens a Snapshot stream on m, and does not read it until
// release closes it.
func (t *trial) holdReadTransaction(ctx context.Context, m *cluster.Member) (release func(), err error) {
	// The database has to be larger than the stream's buffers.
	const windowSize = 64 << 10
	if _, err := m.Client().Put(ctx, "/large", strings.Repeat("x", 16*windowSize)); err != nil {
		return nil, err
	}
	client, err := cluster.Connect([]string{m.ClientURL}, nil,
		patientKeepalive, grpc.WithStaticStreamWindowSize(windowSize))
	if err != nil {
		return nil, err
	}
	release = func() { _ = client.Close() }

	maintenance := etcdserverpb.NewMaintenanceClient(client.ActiveConnection())
	stream, err := maintenance.Snapshot(t.direct.withToken(ctx), &etcdserverpb.SnapshotRequest{})
	if err == nil {
		_, err = stream.Recv() // the first response shows that the transaction is open
	}
	if err != nil {
		release()
		return nil, err
	}
	return release, nil
}

func (t *trial) hang(ctx context.Context) error {
	m, err := t.servingFollower(ctx)
	if err != nil {
		return err
	}
	if err := m.Pause(); err != nil {
		return err
	}
	wait.Sleep(ctx, stallDuration)
	return m.Resume()
}

// blockPeerPort leaves a follower that hears the leader but cannot answer, because a
// member sends its raft messages over the connections that its peers have opened.
func (t *trial) blockPeerPort(ctx context.Context) error {
	m, err := t.servingFollower(ctx)
	if err != nil {
		return err
	}
	t.peerLinks[m].Set(netfault.Conditions{Blackhole: true})
	wait.Sleep(ctx, peerLossDuration)
	t.peerLinks[m].Set(netfault.Conditions{})
	return nil
}

func (t *trial) scaleUp(ctx context.Context) error {
	for range t.scenario.numFutureMembers {
		if _, err := t.Cluster.Add(ctx, false); err != nil {
			return err
		}
	}
	return nil
}

// scaleDown removes both followers in quick succession, so that Parallax is
// unlikely to see the member list in between.
func (t *trial) scaleDown(ctx context.Context) error {
	if _, err := t.servingFollower(ctx); err != nil {
		return err
	}
	leader, err := t.Cluster.Leader(ctx)
	if err != nil {
		return err
	}
	t.Cluster.Client().SetEndpoints(leader.ClientURL)
	for _, m := range t.Cluster.OtherMembers(leader) {
		if err := t.Cluster.Remove(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

// replaceEachMember replaces the members one at a time, at the same addresses.
func (t *trial) replaceEachMember(ctx context.Context) error {
	for _, m := range t.Cluster.Members {
		t.Cluster.Client().SetEndpoints(t.Cluster.OtherMembers(m)[0].ClientURL)
		if err := t.Cluster.Replace(ctx, m, false); err != nil {
			return err
		}
	}
	return nil
}

// moveWhileProxyIsStopped stops Parallax and the clients, and replaces the
// members with new ones at other addresses. The measurement begins when
// Parallax and the clients start again with the new endpoints.
func (t *trial) moveWhileProxyIsStopped(ctx context.Context) error {
	for _, r := range t.routes() {
		r.stop()
	}
	if err := errors.Join(t.Parallax.Close(), t.waitingParallax.Close()); err != nil {
		return err
	}
	if err := t.moveEachMember(ctx); err != nil {
		return err
	}
	t.endpoints = t.Cluster.Endpoints()
	t.startProxiesAndWriters()
	return nil
}

// moveEachMember replaces the members one at a time, at new addresses.
func (t *trial) moveEachMember(ctx context.Context) error {
	for _, old := range slices.Clone(t.Cluster.Members) {
		t.Cluster.Client().SetEndpoints(t.Cluster.OtherMembers(old)[0].ClientURL)
		if err := t.Cluster.Remove(ctx, old); err != nil {
			return err
		}
		if _, err := t.Cluster.Add(ctx, false); err != nil {
			return err
		}
	}
	return nil
}

// restoreOne loses all members, and restores one of them from the old snapshot
// as a single-member cluster.
func (t *trial) restoreOne(ctx context.Context) error {
	if err := kill(t.Cluster.Members); err != nil {
		return err
	}
	m := t.Cluster.Members[0]
	m.ID = 0
	if err := m.BootstrapNewCluster(ctx, t.snapshotPath()); err != nil {
		return err
	}
	return t.Cluster.WaitReady(ctx)
}

func (t *trial) restoreAll(ctx context.Context) error {
	status, err := t.Cluster.Members[0].Status(ctx)
	if err != nil {
		return err
	}
	return t.Cluster.RestoreSnapshot(ctx, t.snapshotPath(), cluster.RunbookRestoreFlags(status.Header.Revision)...)
}

// restoreWithSameIDs restores all members with the original cluster token and
// without --bump-revision, so the IDs stay and the revision goes back.
func (t *trial) restoreWithSameIDs(ctx context.Context) error {
	return t.Cluster.RestoreSnapshot(ctx, t.snapshotPath())
}

// forceNewCluster loses two members, and restarts the third as a single-member
// cluster with its data.
func (t *trial) forceNewCluster(ctx context.Context) error {
	if err := kill(t.Cluster.Members); err != nil {
		return err
	}
	m := t.Cluster.Members[0]
	m.Flags = []string{"--force-new-cluster"}
	return m.Start(ctx)
}

func (t *trial) wipeMember(ctx context.Context) error { return t.splitOffMember(ctx, "") }

func (t *trial) restoreStale(ctx context.Context) error {
	return t.splitOffMember(ctx, t.snapshotPath())
}

// splitOffMember restarts one member as a separate cluster, which is restored
// from snapshotPath, or is empty if snapshotPath is "".
func (t *trial) splitOffMember(ctx context.Context, snapshotPath string) error {
	m, err := t.servingFollower(ctx)
	if err != nil {
		return err
	}
	if err := m.BootstrapNewCluster(ctx, snapshotPath); err != nil {
		return err
	}
	return runForeignMembers(ctx, m)
}

func (t *trial) startForeignCluster(ctx context.Context) error {
	members, err := t.Cluster.LaunchSeparateCluster(ctx, t.scenario.numFutureMembers)
	if err != nil {
		return err
	}
	return runForeignMembers(ctx, members...)
}

// runForeignMembers waits until the members of another cluster have a leader,
// lets them serve for foreignDuration, and kills them.
func runForeignMembers(ctx context.Context, members ...*cluster.Member) error {
	err := wait.Until(ctx, "the other cluster to elect a leader", func() error {
		ctx, cancel := context.WithTimeout(ctx, writeTimeout)
		defer cancel()
		status, err := members[0].Status(ctx)
		if err == nil && status.Leader == 0 {
			return errors.New("no leader")
		}
		return err
	})
	if err != nil {
		return err
	}
	wait.Sleep(ctx, foreignDuration)
	for _, m := range members {
		if !m.Running() {
			return fmt.Errorf("%s exited early:\n%s", m.Name, cluster.TailLog(m.LogPath, 5))
		}
	}
	return kill(members)
}

func kill(members []*cluster.Member) error {
	var errs []error
	for _, m := range members {
		errs = append(errs, m.Kill())
	}
	return errors.Join(errs...)
}
