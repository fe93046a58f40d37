package chaos

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/disk"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// allMemberFaults lists the faults and maintenance operations that affect the
// etcd members themselves.
var allMemberFaults = []fault{
	{name: "kill a member", inject: (*chaosEnv).killOneMember},
	{name: "kill a quorum", inject: (*chaosEnv).killQuorum},
	{name: "kill all members", inject: (*chaosEnv).killAllMembers},
	{name: "pause a member", inject: (*chaosEnv).pauseMember},
	{name: "slow a member down", inject: (*chaosEnv).pauseMemberIntermittently},
	{name: "slow a member's disk down", inject: (*chaosEnv).throttleMemberDisk},
	{name: "move the leader", inject: (*chaosEnv).moveLeader},
	{name: "compact", inject: (*chaosEnv).compact},
	{name: "defragment", inject: (*chaosEnv).defragment},
	{name: "renew certificates", inject: (*chaosEnv).renewCertificates},
	{name: "leave a member behind", inject: (*chaosEnv).forceSnapshotTransfer, mayEraseDivergence: true},
	{name: "replace a member", inject: (*chaosEnv).replaceWithVoter, mayEraseDivergence: true},
	{
		name:               "replace a member by a learner, and promote it",
		inject:             (*chaosEnv).replaceWithLearnerAndPromote,
		mayEraseDivergence: true,
	},
	{name: "fill a member's disk", inject: (*chaosEnv).fillMemberDisk, mayEraseDivergence: true},
}

// errRejectedByEtcd skips a fault whose request failed. That is expected if an
// earlier fault has left the cluster without a leader or the member is still
// starting.
const errRejectedByEtcd = faultSkippedError("etcd rejected the request")

func (e *chaosEnv) randomMember() *cluster.Member {
	return e.Cluster.Members[e.rng.IntN(len(e.Cluster.Members))]
}

func (e *chaosEnv) killOneMember(ctx context.Context) error {
	return e.killAndRestart(ctx, e.randomMember())
}

func (e *chaosEnv) killQuorum(ctx context.Context) error {
	return e.killAndRestart(ctx, e.Cluster.OtherMembers(e.randomMember())...)
}

func (e *chaosEnv) killAllMembers(ctx context.Context) error {
	return e.killAndRestart(ctx, e.Cluster.Members...)
}

// killAndRestart kills the members and starts them again after a short delay.
func (e *chaosEnv) killAndRestart(ctx context.Context, members ...*cluster.Member) error {
	for _, m := range members {
		if err := m.Kill(); err != nil {
			return err
		}
	}
	e.sleepUpToMillis(ctx, 500)
	return e.startMembers(ctx, members...)
}

// startMembers launches the members and waits until the cluster is ready.
func (e *chaosEnv) startMembers(ctx context.Context, members ...*cluster.Member) error {
	for _, m := range members {
		if err := m.Launch(ctx); err != nil {
			return err
		}
	}
	return e.Cluster.WaitReady(ctx)
}

func (e *chaosEnv) pauseMember(ctx context.Context) error {
	m := e.randomMember()
	if err := m.Pause(); err != nil {
		return err
	}
	e.sleepUpToMillis(ctx, 1500)
	return m.Resume()
}

// pauseMemberIntermittently simulates an overloaded host by letting a member
// run only briefly between repeated pauses.
func (e *chaosEnv) pauseMemberIntermittently(ctx context.Context) error {
	m := e.randomMember()
	for range 10 {
		if err := m.Pause(); err != nil {
			return err
		}
		e.sleepUpToMillis(ctx, 150)
		if err := m.Resume(); err != nil {
			return err
		}
		e.sleepUpToMillis(ctx, 20)
	}
	return nil
}

// throttleMemberDisk slows down a member's disk writes. The member still serves
// reads at full speed, but lags behind its peers.
func (e *chaosEnv) throttleMemberDisk(ctx context.Context) error {
	const writesPerSecond = 20
	m := e.randomMember()
	release, err := disk.ThrottleWrites(m.PID(), m.DataDir, writesPerSecond)
	if errors.Is(err, disk.ErrUnsupported) {
		// Either the host does not support throttling, or the member's data is
		// on the tmpfs.
		return faultSkippedError("the member's disk cannot be throttled")
	}
	if err != nil {
		return err
	}
	e.sleepUpToMillis(ctx, 2500)
	return release()
}

func (e *chaosEnv) moveLeader(ctx context.Context) error {
	target := e.randomMember()
	leader, err := e.Cluster.Leader(ctx)
	if err != nil || leader == target {
		return faultSkippedError("there is no leader, or the chosen member is already the leader")
	}

	// Another fault may prevent the transfer, so give up early.
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if err := e.Cluster.MoveLeader(ctx, target); err != nil {
		return errRejectedByEtcd
	}
	return nil
}

// compact compacts the key space up to a recent revision. One member is
// configured to compact slowly, so a later fault may kill it in the middle of
// the compaction.
func (e *chaosEnv) compact(ctx context.Context) error {
	const (
		minRevision          = 50
		maxRetainedRevisions = 40
	)
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()

	m := e.randomMember()
	status, err := m.Status(ctx)
	if err != nil || status.Header.Revision <= minRevision {
		return faultSkippedError("the member is not ready or has too few revisions")
	}
	revision := status.Header.Revision - int64(e.rng.IntN(maxRetainedRevisions))
	if e.conditional != nil {
		revision = min(revision, e.conditional.ReferenceRevision())
	}
	if _, err := m.Client().Compact(ctx, revision); err != nil {
		return errRejectedByEtcd
	}
	return nil
}

func (e *chaosEnv) defragment(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, busyHostTimeout)
	defer cancel()
	m := e.randomMember()
	if _, err := m.Client().Defragment(ctx, m.ClientURL); err != nil {
		return errRejectedByEtcd
	}
	return nil
}

func (e *chaosEnv) renewCertificates(context.Context) error {
	e.Cluster.RenewCertificates()
	return nil
}

// forceSnapshotTransfer keeps a member down until its peers have discarded the
// raft log entries that it is missing, so that it has to catch up from a
// snapshot.
func (e *chaosEnv) forceSnapshotTransfer(ctx context.Context) error {
	// The members take a snapshot every 100 entries and then retain only 20 of
	// them.
	const numWrites = 250
	m := e.randomMember()
	if err := m.Kill(); err != nil {
		return err
	}
	for i := range numWrites {
		if _, err := e.Cluster.Put(ctx, fmt.Sprintf("/behind/%02d", i%20), fmt.Sprint(e.rng.Uint64())); err != nil {
			return errors.Join(err, e.startMembers(ctx, m))
		}
	}
	return e.startMembers(ctx, m)
}

func (e *chaosEnv) replaceWithVoter(ctx context.Context) error {
	return e.replaceMember(ctx, e.randomMember(), false)
}

func (e *chaosEnv) replaceWithLearnerAndPromote(ctx context.Context) error {
	m := e.randomMember()
	if err := e.replaceMember(ctx, m, true); err != nil {
		return err
	}
	return e.Cluster.Promote(ctx, m)
}

// replaceMember waits for the cluster to recover from earlier faults, and then
// replaces m with an empty voter or learner.
func (e *chaosEnv) replaceMember(ctx context.Context, m *cluster.Member, learner bool) error {
	if err := e.Cluster.WaitReady(ctx); err != nil {
		return err
	}
	return e.Cluster.Replace(ctx, m, learner)
}

// fillMemberDisk fills the small disk until its member exits, as etcd does when
// a write fails. It then frees the space and restarts the member.
func (e *chaosEnv) fillMemberDisk(ctx context.Context) error {
	if e.smallDisk == nil {
		return faultSkippedError("this host cannot mount a small disk")
	}
	if err := e.smallDisk.Fill(); err != nil {
		return err
	}

	// The member may not need more disk space for a long time, so limit the
	// wait.
	const exitTimeout = 10 * time.Second
	m := e.Cluster.Members[2] // this is smallDiskMember
	start := time.Now()
	for m.Running() && time.Since(start) < exitTimeout {
		wait.Sleep(ctx, 20*time.Millisecond)
	}

	if err := e.smallDisk.Free(); err != nil {
		return err
	}
	if m.Running() {
		return faultSkippedError("the member did not need more disk space")
	}
	// The process has already exited. Kill marks the exit as expected.
	return errors.Join(m.Kill(), e.startMembers(ctx, m))
}
