package host

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// settleTime is how long etcd must keep running to count as started if it
// cannot serve requests for lack of a quorum. It covers the initial corruption
// check, which waits for each peer that does not respond.
const settleTime = 20 * time.Second

var (
	errStartFailed     = errors.New("etcd failed to start")
	errWrongIdentity   = errors.New("etcd started as another member")
	errForceNewCluster = errors.New("etcd is configured with force-new-cluster, so it would split off from the " +
		"cluster; remove that setting, and run the command again")
)

// StartOptions configures [Host.StartMember].
type StartOptions struct {
	// SkipCorruptCheck disables etcd's initial corruption check, which keeps a
	// member from starting while its data differs from that of a peer.
	SkipCorruptCheck bool
	// SkipDataBackup starts the member without copying its data first.
	SkipDataBackup bool
}

// StartMember makes a backup copy of the member's data, and starts etcd with
// the existing data. If [Host.StopMember] has moved the data aside, it is moved
// back.
func (h *Host) StartMember(ctx context.Context, id quorum.MemberID, o StartOptions) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) { return h.planStart(ctx, id, o) })
}

func (h *Host) planStart(ctx context.Context, id quorum.MemberID, o StartOptions) (*step, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return nil, err
	}
	// Ignore the error, because a member must be able to start even if the whole
	// cluster is down. status is nil in that case.
	status, _ := h.Cluster.Status(ctx)
	source, err := etcd.data.locateStartableData(id, status)
	if err != nil {
		return nil, err
	}
	if status.hasQuorum() && !status.hasMember(id) {
		return nil, fmt.Errorf("%w, so etcd cannot start with this data. Run \"parallax repair next\" for the "+
			"current step", errNotListed)
	}

	s := &step{
		title:           fmt.Sprintf("Start etcd member %s with its existing data", status.describeMember(id)),
		riskDescription: "If the member is far behind, the leader overwrites its data with a snapshot.",
		rollbackAdvice:  "To stop the member again: " + h.commandLine("stop-member", "--id", id.String()),
		nextStepAdvice:  continueRepair,
	}
	var changed etcdSettings
	if o.SkipCorruptCheck && etcd.manualReason != "" {
		s.warnings = append(s.warnings, fmt.Sprintf("Parallax cannot change etcd's settings, because %s. If etcd "+
			"fails its corruption check, disable experimental-initial-corrupt-check or the feature gate "+
			"InitialCorruptCheck yourself, and run this command again.", etcd.manualReason))
	} else if o.SkipCorruptCheck {
		changed = etcd.settings.withoutCorruptCheck()
	}

	isRunning, err := etcd.isRunning()
	if err != nil {
		return nil, err
	}
	if isRunning && (status.member(id).IsServing || len(changed) == 0 || etcd.repairModification == configTemporary) {
		return h.planWaitForRunningEtcd(s, etcd, id), nil
	}
	if isRunning {
		// An etcd that fails the corruption check exits. One that keeps running may
		// merely be unreachable from here, and the quorum may depend on it.
		if err := etcd.data.awaitUnused(ctx); errors.Is(err, errTimeout) {
			return h.planWaitForRunningEtcd(s, etcd, id), nil
		} else if err != nil {
			return nil, err
		}
	}

	var prepare []plannedChange
	if !o.SkipDataBackup {
		var copyDir string
		if prepare, copyDir, err = etcd.data.planBackup(id, source); err != nil {
			return nil, err
		}
		s.riskDescription += fmt.Sprintf(" The present data remains in %s.", copyDir)
	}
	prepare = append(prepare, etcd.data.planMoveBack(source)...)
	return s, h.addEtcdStartToStep(ctx, s, etcd, id, status, prepare, changed)
}

// addEtcdStartToStep adds to s the changes that stop etcd, prepare its data,
// and start it with the given settings changed.
func (h *Host) addEtcdStartToStep(
	ctx context.Context, s *step, etcd *localEtcd, id quorum.MemberID, status *ClusterStatus,
	prepare []plannedChange, changed etcdSettings,
) error {
	if isTrue(etcd.settings["force-new-cluster"]) {
		return errForceNewCluster
	}
	start, err := etcd.start(changed)
	if err != nil {
		return err
	}
	// Stop etcd unless it has exited and is already prevented from starting. An
	// etcd that is merely down may be restarted by systemd or the kubelet at any
	// time.
	isStopped, err := etcd.isStopped(ctx)
	if err != nil {
		return err
	}
	stop, err := etcd.planStop(ctx, status.otherClientURLs(id))
	if err != nil {
		return err
	}
	if !isStopped {
		s.changes = []plannedChange{stop}
	}
	s.changes = slices.Concat(s.changes, prepare, []plannedChange{start})
	s.await = func(ctx context.Context) (string, error) { return h.awaitStartAndCleanUp(ctx, id) }
	return nil
}

// planWaitForRunningEtcd completes s for an etcd that is already running, and
// returns it. The step then only waits for etcd, and undoes any temporary
// settings if that needs no restart.
func (h *Host) planWaitForRunningEtcd(s *step, etcd *localEtcd, id quorum.MemberID) *step {
	s.resultMessage = "etcd has been started."
	s.await = func(ctx context.Context) (string, error) { return h.awaitStartAndCleanUp(ctx, id) }
	if etcd.repairModification == configTemporary && !etcd.restoreRestartsEtcd() {
		s.riskDescription, s.rollbackAdvice = "None. etcd has already been started.", "None is needed."
		description := "Wait for etcd. " + etcd.planUndoChanges().description
		s.changes = []plannedChange{{description, func(context.Context) error {
			// This entry only announces the change. awaitStartAndCleanUp restores the
			// configuration once etcd is running.
			return nil
		}}}
	}
	return s
}

// awaitStartAndCleanUp waits for etcd to start as member id. It then undoes any
// settings that the repair has changed temporarily, if that is possible without
// a restart. It returns a description of the result.
func (h *Host) awaitStartAndCleanUp(ctx context.Context, id quorum.MemberID) (resultMessage string, err error) {
	svc, err := h.loadService(ctx)
	if err != nil {
		return "", err
	}
	paths, err := h.resolvePaths(svc.config())
	if err != nil {
		return "", err
	}
	result, err := h.awaitStart(ctx, svc, &dataDirInventory{sys: h.OS, livePaths: paths}, id)
	switch {
	case errors.Is(err, errWrongIdentity):
		// etcd has started as a different member than expected. Stop it, because it
		// would accept writes that never reach the real cluster.
		return "", errors.Join(err, svc.planKeepStopped(nil).apply(ctx))
	case errors.Is(err, errTimeout):
		return "", fmt.Errorf("%w: etcd has not caught up within %v. If it is still receiving data, run the "+
			"command again to keep waiting\nTo see its log, run: %s", err, h.StartTimeout, svc.logCommand())
	case err != nil:
		return "", err
	case svc.config().repairModification != configTemporary:
		return result, svc.removeLeftovers(ctx)
	case svc.restoreRestartsEtcd():
		return result + " Its manifest is temporary, and a later step undoes the changes. If the plan has no " +
			`"Undo" step, pass --platform=kubeadm to "parallax repair next".`, nil
	}
	return result + " Its unit is as it was before.", svc.planUndoChanges().apply(ctx)
}

// awaitStart waits until etcd serves requests as member id, and returns a
// description of the result. etcd serves nothing until it has seen a leader, so
// if the cluster has no quorum, it is enough that etcd keeps running for
// [settleTime].
func (h *Host) awaitStart(
	ctx context.Context, svc service, data *dataDirInventory, id quorum.MemberID,
) (resultMessage string, err error) {
	var (
		uptime, downtime time.Duration
		lastPollAt       = time.Now()
	)
	err = poll(ctx, h.StartTimeout, func() (bool, error) {
		elapsed := time.Since(lastPollAt)
		lastPollAt = time.Now()
		isRunning, err := data.isInUse()
		if err != nil {
			return false, err
		}
		if !isRunning {
			uptime, downtime = 0, downtime+elapsed
			hasFailed, err := svc.hasFailed(ctx, downtime)
			if hasFailed {
				err = fmt.Errorf("%w\nTo see its log, run: %s", errStartFailed, svc.logCommand())
			}
			return false, err
		}
		uptime += elapsed

		owner, err := readWALIdentity(h.OS, data.livePaths.walDir())
		if err != nil || owner.memberID == 0 {
			return false, err
		}
		if owner.memberID != id {
			return false, fmt.Errorf("%w (%s), so Parallax stops it again. Correct its settings initial-cluster and "+
				"initial-cluster-state, and move its new data aside: %s", errWrongIdentity, owner.memberID,
				h.commandLine("stop-member", "--id", owner.memberID.String()))
		}
		status, _ := h.Cluster.Status(ctx)
		// If the cluster has a quorum, wait until a voter has also caught up,
		// because the next step may stop another voter and rely on this one.
		switch m := status.member(id); {
		case m.IsServing && (m.InSync || m.IsLearner || !status.hasQuorum()):
			resultMessage = fmt.Sprintf("member %s is running and responds.", status.describeMember(id))
		case !status.hasQuorum() && uptime >= settleTime:
			resultMessage = "etcd is running, but does not respond yet, and Parallax sees no quorum. " +
				"To see its log, run \"" + svc.logCommand() + "\"."
		}
		return resultMessage != "", nil
	})
	return resultMessage, err
}
