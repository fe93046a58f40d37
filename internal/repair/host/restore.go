package host

import (
	"context"
	"errors"
	"fmt"
)

var errTooEarly = errors.New("it is too early to restore etcd's configuration")

// RestoreOriginalConfig undoes the temporary changes that [Host.StartMember] or
// [Host.RejoinMember] made to etcd's manifest or unit. If that restarts etcd,
// the other voters must be known to be a quorum, unless allowQuorumLoss is set.
func (h *Host) RestoreOriginalConfig(ctx context.Context, allowQuorumLoss bool) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		return h.planRestoreOriginalConfig(ctx, allowQuorumLoss)
	})
}

func (h *Host) planRestoreOriginalConfig(ctx context.Context, allowQuorumLoss bool) (*step, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return nil, err
	}
	s := &step{
		title:           "Restore etcd's original configuration on this host",
		riskDescription: "None.",
		rollbackAdvice:  "None is needed. The temporary settings have served their purpose.",
		resultMessage:   "etcd has its original configuration.",
		nextStepAdvice:  continueRepair,
	}
	s.await = func(ctx context.Context) (string, error) { return s.resultMessage, etcd.removeLeftovers(ctx) }

	id := etcd.data.liveWALIdentity.memberID
	switch {
	case etcd.repairModification == configOriginal:
		return s, nil
	case etcd.repairModification == configHeld:
		return nil, fmt.Errorf("%w: etcd is kept stopped on this host until start-member or rejoin-member starts it. "+
			"Run \"parallax repair next\" for the current step", errTooEarly)
	case id == 0:
		// Keep the temporary settings until etcd has joined. On kubeadm's first
		// node, the original --initial-cluster lists only that node, so an etcd
		// without data would bootstrap a new cluster.
		return nil, fmt.Errorf("%w: etcd has no data yet, so with the original settings it could bootstrap a new "+
			"cluster. Run rejoin-member again", errTooEarly)
	}
	s.changes = []plannedChange{etcd.planUndoChanges()}
	if !etcd.restoreRestartsEtcd() {
		return s, nil
	}

	status, statusErr := h.Cluster.Status(ctx)
	if status.member(id).IsLearner {
		return nil, fmt.Errorf("%w: member %s is still a learner, which the original startup probe would kill. "+
			"Run \"parallax repair next\" for the current step", errTooEarly, status.describeMember(id))
	}
	risk, err := assessStopRisk(etcd, id, status, statusErr, allowQuorumLoss)
	if err != nil {
		return nil, err
	}
	s.riskDescription = "The member is briefly down. " + risk
	s.await = func(ctx context.Context) (string, error) {
		result, err := h.awaitStartAndCleanUp(ctx, id)
		return "the manifest is as it was before the repair, and " + result, err
	}
	return s, etcd.checkControl(ctx, etcd.data)
}
