package host

import (
	"cmp"
	"context"
	"fmt"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// StopMember stops the member, keeps it stopped, and moves its data aside by
// renaming its directories, so that etcd no longer finds them. Unless
// allowQuorumLoss is set, the other voters must be known to be a quorum.
func (h *Host) StopMember(ctx context.Context, id quorum.MemberID, allowQuorumLoss bool) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		return h.planStop(ctx, id, allowQuorumLoss)
	})
}

func (h *Host) planStop(ctx context.Context, id quorum.MemberID, allowQuorumLoss bool) (*step, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return nil, err
	}
	status, statusErr := h.Cluster.Status(ctx)
	s := &step{
		title:         fmt.Sprintf("Stop etcd member %s and move its data aside", status.describeMember(id)),
		nameToConfirm: cmp.Or(status.member(id).Name, etcd.settings["name"], id.String()),
		rollbackAdvice: "Until the member is removed: " +
			h.commandLine("start-member", "--id", id.String(), "--skip-corrupt-check"),
		resultMessage:  "etcd is stopped, and stays stopped after a reboot.",
		nextStepAdvice: "if the step lists a lost-keys command, run it here now. Then " + continueRepair,
	}
	if allowQuorumLoss {
		s.nextStepAdvice = "if a start-member step was printed with this one, do it now to end the outage. Then " +
			continueRepair
	}

	var moves []plannedChange
	switch owner, data := etcd.data.liveWALIdentity.memberID, etcd.data; {
	case owner == id:
		var destination string
		moves, destination = data.planMoveAside()
		s.resultMessage = fmt.Sprintf("etcd is stopped, and its data is in %s.", destination)
	case owner != 0 && data.hasMovedAsideData(id):
		s.resultMessage = fmt.Sprintf(
			"the data of member %s is in %s. This host now has member %s, which was left alone.",
			id, data.lastMovedAsideDir(id), status.describeMember(owner))
		return s, nil
	case data.hasMovedAsideData(id):
		s.resultMessage = fmt.Sprintf("etcd is stopped, and its data is in %s.", data.lastMovedAsideDir(id))
	case owner == 0 && status.member(id).advertises(etcd.settings.advertisedPeerURLs()):
		s.rollbackAdvice = "None. The member has no data, and must be replaced."
	default:
		return nil, data.wrongHostError(id, status)
	}

	isStopped, err := etcd.isStopped(ctx)
	if err != nil || isStopped && len(moves) == 0 {
		return s, err
	}
	if isStopped {
		s.riskDescription = "None for the quorum, because etcd is already stopped."
	} else if s.riskDescription, err = assessStopRisk(etcd, id, status, statusErr, allowQuorumLoss); err != nil {
		return nil, err
	}
	if _, isKubeadm := etcd.service.(*etcdPod); isKubeadm {
		s.riskDescription += " This node's kube-apiserver is unavailable until etcd runs here as a voter again."
	}
	if etcd.manualReason != "" {
		s.warnings = append(s.warnings, fmt.Sprintf("Parallax cannot change etcd's settings, because %s. Before the "+
			"member rejoins, you will have to set initial-cluster and initial-cluster-state yourself. rejoin-member "+
			"prints the values.", etcd.manualReason))
	}
	stop, err := etcd.planStop(ctx, status.otherClientURLs(id))
	s.changes = append([]plannedChange{stop}, moves...)
	return s, err
}

// HoldForInspection keeps a member that is down from starting, so that its
// database can be compared with the running members. If the member started, the
// leader could overwrite its data. HoldForInspection returns the path of the
// member's database, which [Host.StopMember] may have moved aside. It does not
// use h.Cluster.
func (h *Host) HoldForInspection(ctx context.Context, id quorum.MemberID) (databasePath string, err error) {
	err = h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		etcd, err := h.loadEtcd(ctx)
		if err != nil {
			return nil, err
		}
		paths := dataPaths{memberDir: etcd.data.lastMovedAsideDir(id)}
		if etcd.data.liveWALIdentity.memberID != 0 || !etcd.data.hasMovedAsideData(id) {
			if paths, err = etcd.data.locateStartableData(id, nil); err != nil {
				return nil, err
			}
		}
		databasePath = paths.databasePath()
		s := &step{
			title: fmt.Sprintf("Keep etcd member %s stopped, and compare its data with the running members",
				id),
			riskDescription: "The member stays down, even after a reboot, until a later step starts it.",
			rollbackAdvice: "Once the comparison is no longer needed: " +
				h.commandLine("start-member", "--id", id.String()),
			resultMessage: "etcd is kept stopped.",
		}
		if isStopped, err := etcd.isStopped(ctx); isStopped || err != nil {
			return s, err
		}
		if err := etcd.requireNotRunning(ctx); err != nil {
			return nil, err
		}
		stop, err := etcd.planStop(ctx, nil)
		s.changes = []plannedChange{stop}
		return s, err
	})
	return databasePath, err
}
