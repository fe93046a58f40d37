package next

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/check/collect"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/repair/next/internal/etcdadmin"
)

const (
	// readTimeout limits each read request that this package sends.
	readTimeout = 3 * time.Second
	// resultTimeout limits the wait for all members to apply a change.
	resultTimeout = 15 * time.Second
)

// inSyncVotersKeptByPlan returns the voters that the plan keeps in the cluster,
// that responded to the latest observation, and that are in sync with the
// leader. The leader comes first if it is among them.
func (r *repairStepRunner) inSyncVotersKeptByPlan() []*cluster.Member {
	var voters []*cluster.Member
	for _, m := range r.lastPlanningResult.ClusterState.Members {
		if !m.Reachable || m.OutOfSync || !slices.Contains(r.lastPlanningResult.Plan.Keep, m.ID) {
			continue
		}
		switch tracked := r.session.Cluster().View().Member(m.ID); {
		case tracked == nil:
		case m.IsLeader:
			voters = slices.Insert(voters, 0, tracked)
		default:
			voters = append(voters, tracked)
		}
	}
	return voters
}

// checkRootRole returns an error if etcd denies the configured user the right
// to manage members. It runs before every step, so that no member is stopped by
// an operator who then cannot replace it.
//
// HashKV requires the root role, as membership changes do. It checks the role
// first, and then rejects a future revision without hashing anything. Any other
// failure is ignored, because a cluster without quorum cannot log a user in, and
// must still get its next step.
func (r *repairStepRunner) checkRootRole(ctx context.Context) error {
	voters := r.inSyncVotersKeptByPlan()
	if len(voters) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	if err := voters[0].HashKV(ctx, math.MaxInt64).Err; cluster.IsAuthError(err) {
		return fmt.Errorf("%w, but etcd responded %q; nothing was changed. Pass --user or --cert for such a user",
			errPermissionDenied, status.Convert(err).Message())
	}
	return nil
}

// checkSpaceForSnapshot returns an error unless the state directory has room for
// a snapshot of the given member. It runs before anything is saved, so that the
// operator can choose another directory without leaving a repair behind in this
// one.
func (r *repairStepRunner) checkSpaceForSnapshot(id repair.ID) error {
	// The snapshot directory may not exist yet, so check the free space of its
	// nearest existing ancestor.
	dir := r.session.SnapshotDir()
	for _, err := os.Stat(dir); err != nil && dir != filepath.Dir(dir); _, err = os.Stat(dir) {
		dir = filepath.Dir(dir)
	}
	for _, m := range r.lastPlanningResult.ClusterState.Members {
		if m.ID != id {
			continue
		}
		if err := collect.CheckFreeSpace(dir, m.DBSize); err != nil {
			return fmt.Errorf("%w: %w with --state-dir", errNoRoomForSnapshot, err)
		}
	}
	return nil
}

// perform carries out step and waits for its result, which it describes in a
// sentence.
func (r *repairStepRunner) perform(ctx context.Context, step repair.Step) (result string, err error) {
	name := cmp.Or(step.Name, step.Member.String())
	if step.Action == repair.ActionSaveSnapshot {
		path, err := collect.SaveSnapshot(ctx, r.session.Cluster(), step.Member, r.session.SnapshotDir(), r.statusLine)
		if err != nil {
			return "", fmt.Errorf("failed to save a snapshot in %s (--state-dir): %w", r.session.SnapshotDir(), err)
		}
		r.session.RecordSnapshot(path)
		return "Saved and verified the snapshot " + path, r.session.Save()
	}

	admin, err := r.newAdminClient(step)
	if err != nil {
		return "", err
	}
	defer admin.Close()

	var isApplied memberCondition
	switch step.Action {
	case repair.ActionMoveLeader:
		err = admin.MoveLeader(ctx, step.Member)
		result = name + " is now the leader."
		isApplied = statusShows(func(s *pb.StatusResponse) bool { return repair.ID(s.GetLeader()) == step.Member })
	case repair.ActionDisarmAlarm:
		err = admin.DisarmCorruptAlarms(ctx)
		result = "Disarmed the CORRUPT alarm."
		isApplied = statusShows(func(s *pb.StatusResponse) bool {
			return !strings.Contains(strings.Join(s.GetErrors(), " "), pb.AlarmType_CORRUPT.String())
		})
	case repair.ActionRemove:
		err = admin.Remove(ctx, step.Member)
		result = "Removed " + name + " from the member list."
		isApplied = memberListShows(step.Member, func(m *pb.Member) bool { return m == nil })
	case repair.ActionAddLearner:
		var id repair.ID
		id, err = admin.AddLearner(ctx, strings.Split(step.PeerURL, ","))
		result = fmt.Sprintf("Added %s as a learner with the ID %s.", cmp.Or(step.Name, step.PeerURL), id)
		isApplied = memberListShows(id, func(m *pb.Member) bool { return m != nil })
	case repair.ActionPromoteLearner:
		err = admin.Promote(ctx, step.Member)
		result = "All keys of " + name + " match, and it is now a voting member."
		isApplied = memberListShows(step.Member, func(m *pb.Member) bool { return m != nil && !m.GetIsLearner() })
	default:
		return "", fmt.Errorf("this version of Parallax cannot perform the step %q", step.Action)
	}
	if err == nil {
		err = r.waitUntil(ctx, isApplied)
	}
	if err != nil {
		return "", fmt.Errorf("step %d did not complete: %w; run this command again, which first checks whether "+
			"the step took effect", step.Number, err)
	}
	return result, nil
}

// newAdminClient connects to the member that is to receive the request of step.
// Only the leader can transfer leadership. All other requests go to a member
// that the plan keeps in the cluster, and to the leader if possible, because
// not all etcd versions forward the caller's credentials when a follower passes
// a promotion on to the leader.
func (r *repairStepRunner) newAdminClient(step repair.Step) (*etcdadmin.Client, error) {
	var recipient repair.ID
	if voters := r.inSyncVotersKeptByPlan(); len(voters) > 0 {
		recipient = voters[0].ID
	}
	for _, m := range r.lastPlanningResult.ClusterState.Members {
		if m.IsLeader && (step.Action == repair.ActionMoveLeader || recipient == 0) {
			recipient = m.ID
		}
	}
	if recipient == 0 || r.session.Cluster() == nil {
		return nil, fmt.Errorf("%w: the cluster has no leader", errStillWaiting)
	}
	return etcdadmin.New(r.session.Cluster(), recipient, func(reason string) {
		r.waitProgress.PrintOnce("waiting for etcd to accept the change (" + reason + ")")
	})
}

// A memberCondition asks a member whether it has applied a change.
type memberCondition func(context.Context, *cluster.Member) (isMet bool, err error)

// statusShows returns a condition that calls check with a member's response to
// a Status request.
func statusShows(check func(*pb.StatusResponse) bool) memberCondition {
	return func(ctx context.Context, m *cluster.Member) (bool, error) {
		resp := m.Status(ctx)
		return !resp.IDMismatch && check(resp.Body), resp.Err
	}
}

// memberListShows returns a condition that calls check with the entry for id in
// a member's own member list, or with nil if there is none.
func memberListShows(id repair.ID, check func(*pb.Member) bool) memberCondition {
	return func(ctx context.Context, m *cluster.Member) (bool, error) {
		resp := m.MemberList(ctx)
		var entry *pb.Member
		for _, listed := range resp.Body.GetMembers() {
			if repair.ID(listed.GetID()) == id {
				entry = listed
			}
		}
		return !resp.IDMismatch && check(entry), resp.Err
	}
}

// waitUntil waits until cond holds on every responding member of
// [repairStepRunner.inSyncVotersKeptByPlan], so that the next command sees the
// change whichever member it asks. It returns an error if that takes longer
// than resultTimeout.
func (r *repairStepRunner) waitUntil(ctx context.Context, cond memberCondition) error {
	voters := r.inSyncVotersKeptByPlan()
	isApplied := false
	etcdclient.PollUntil(ctx, resultTimeout, func() bool {
		isApplied = false
		for _, m := range voters {
			ctx, cancel := context.WithTimeout(ctx, readTimeout)
			isMet, err := cond(ctx, m)
			cancel()
			if err != nil {
				continue
			}
			isApplied = isMet
			if !isMet {
				break
			}
		}
		return isApplied
	})
	if !isApplied {
		return errors.New("etcd accepted the request, but not all members show its result")
	}
	return nil
}
