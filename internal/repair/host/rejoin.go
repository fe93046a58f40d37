package host

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/escape"
)

var (
	errNotListed      = errors.New("the member is not in the cluster's member list")
	errNotLearner     = errors.New("the member is a voter")
	errHostOccupied   = errors.New("this host belongs to another member")
	errManualSettings = errors.New("etcd's settings must be changed by hand")
)

// RejoinMember starts the given learner with an empty data directory. If
// keepConfig is set, the operator has configured etcd to join the cluster, and
// its settings are left alone.
func (h *Host) RejoinMember(ctx context.Context, id quorum.MemberID, keepConfig bool) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		return h.planRejoin(ctx, id, keepConfig)
	})
}

func (h *Host) planRejoin(ctx context.Context, id quorum.MemberID, keepConfig bool) (*step, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return nil, err
	}
	status, err := h.Cluster.Status(ctx)
	switch {
	case err != nil:
		return nil, fmt.Errorf("failed to read the member list: %w\nPass the other members with --endpoints", err)
	case !status.hasQuorum():
		// Refuse to join, because without a quorum the member list could be out of
		// date.
		return nil, errors.New(`the cluster has no quorum; run "parallax repair next" for the current step`)
	case !status.hasMember(id):
		return nil, fmt.Errorf(`%w (ID %s); run "parallax repair next" for the current step`, errNotListed, id)
	}

	s := &step{
		title:           fmt.Sprintf("Start etcd on this host as the learner %s", id),
		riskDescription: "The leader sends its whole database to the learner. A learner has no effect on the quorum.",
		rollbackAdvice:  "To stop the learner: " + h.commandLine("stop-member", "--id", id.String()),
		nextStepAdvice:  continueRepair,
	}
	hasJoined := etcd.data.liveWALIdentity.memberID == id && etcd.data.hasMemberDir
	isRunning, err := etcd.isRunning()
	if err != nil {
		return nil, err
	}
	if hasJoined && isRunning {
		return h.planWaitForRunningEtcd(s, etcd, id), nil
	}
	if err := h.checkMayJoin(etcd, id, status, hasJoined, keepConfig); err != nil {
		return nil, err
	}

	var moves []plannedChange
	if !hasJoined {
		moves, _ = etcd.data.planMoveAside()
	}
	var changed etcdSettings
	if !keepConfig {
		if changed, err = h.joinSettings(etcd, id, status); err != nil {
			return nil, err
		}
	}
	return s, h.addEtcdStartToStep(ctx, s, etcd, id, status, moves, changed)
}

// checkMayJoin returns an error unless member id is a learner that belongs on
// this host, and no data here is that of another current member. hasJoined is
// true if the learner has already created its data directory here.
func (h *Host) checkMayJoin(
	etcd *localEtcd, id quorum.MemberID, status *ClusterStatus, hasJoined, keepConfig bool,
) error {
	learner, data, owner := status.member(id), etcd.data, etcd.data.liveWALIdentity
	residents := []quorum.MemberID{owner.memberID}
	for _, g := range slices.Concat(data.movedAsideMemberDirs, data.movedAsideWALDirs) {
		residents = append(residents, g.memberID)
	}
	for _, resident := range residents {
		if resident != id && status.hasMember(resident) {
			return fmt.Errorf("%w: it has the data of %s, which is still in the member list. Run the command on the "+
				"host of %s", errHostOccupied, status.describeMember(resident), formatURLs(learner.PeerURLs))
		}
	}

	switch peerURLs := etcd.settings.advertisedPeerURLs(); {
	case !learner.IsLearner || !hasJoined && slices.Contains(residents, id):
		// A voter, or a learner that has run before, must not start with an empty
		// data directory, because it would forget the log entries that it has
		// acknowledged.
		reason := errNotLearner
		if learner.IsLearner {
			reason = errors.New("the learner has run before")
		}
		return fmt.Errorf("%w, so it must not start with an empty data directory. To start it with its data, run: %s",
			reason, h.commandLine("start-member", "--id", id.String()))
	case !keepConfig && len(peerURLs) > 0 && !learner.advertises(peerURLs):
		return fmt.Errorf("%w: its peer URL is %s, but that of learner %s is %s. Run the command on that host",
			errHostOccupied, formatURLs(peerURLs), id, formatURLs(learner.PeerURLs))
	case owner.memberID != 0 && owner.clusterID != status.ID:
		return fmt.Errorf("%w: %s is the data of member %s of another cluster. If etcd created that cluster by "+
			"accident, first run: %s", errHostOccupied, data.livePaths.memberDir, owner.memberID,
			h.commandLine("stop-member", "--id", owner.memberID.String()))
	}
	return nil
}

// joinSettings returns the settings with which etcd joins as the given member.
func (h *Host) joinSettings(etcd *localEtcd, id quorum.MemberID, status *ClusterStatus) (etcdSettings, error) {
	ownName, manualReason := etcd.settings.memberName(), etcd.manualReason
	if !plainWord.MatchString(ownName) {
		manualReason = "its name contains special characters"
	}
	if manualReason != "" && (etcd.settings["name"] == "" || !plainWord.MatchString(ownName)) {
		ownName = "NAME"
	}

	// Build the value of --initial-cluster. etcd finds itself in that list by
	// name, but matches the other members only by their URLs, so any unique name
	// will do for them.
	var entries []string
	usedNames := []string{ownName}
	for _, m := range status.Members {
		name := m.Name
		if m.ID == id {
			name = ownName
		} else if !plainWord.MatchString(name) || slices.Contains(usedNames, name) {
			name = m.ID.String()
		}
		usedNames = append(usedNames, name)
		for _, url := range m.PeerURLs {
			if !plainWord.MatchString(url) {
				manualReason = "a peer URL contains special characters"
			}
			entries = append(entries, name+"="+url)
		}
	}
	changed := etcd.settings.overridesForJoining(strings.Join(entries, ","))
	if manualReason == "" {
		return changed, nil
	}

	var instructions strings.Builder
	for _, flag := range changed.commandLineArgs() {
		escape.Fprintf(&instructions, "  %s\n", flag)
	}
	if ownName == "NAME" {
		instructions.WriteString("Replace NAME with the value of etcd's --name.\n")
	}
	return nil, fmt.Errorf("%w, because %s.\nSet these values wherever etcd takes its settings from: flags, ETCD_* "+
		"variables or a configuration\nfile. Replace any present values. The new ones can stay after the repair.\n"+
		"%sThen run this command again with --keep-config",
		errManualSettings, manualReason, &instructions)
}

func formatURLs(urls []string) string { return escape.Text(strings.Join(urls, ",")) }
