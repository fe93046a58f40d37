package diagnose

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// revisionSkewConfirmTime is how long the members of an idle cluster have to be
// monitored to confirm that their revisions have diverged.
const revisionSkewConfirmTime = 12 * time.Second

// A savedPlan is a repair plan together with the file that holds its progress.
type savedPlan struct {
	*repair.Plan
	file *repairFile
	// described is the plan with its explanations and commands.
	described *report.RepairPlan
}

// planAndReport plans a repair if one is needed, and prints the report. A plan
// takes the place of the report's own next steps. resumed is the repair in
// progress, if any, and resumeErr is the error from loading it.
func (o *Options) planAndReport(
	ctx context.Context, stdout io.Writer, c *etcdclient.Cluster,
	resumed *repairFile, resumeErr error, result diagnosis.Result,
) error {
	if mayHaveCrashedKeptMember(result, resumed) {
		// The members' status may predate the crash, and every step of a repair
		// ends with another scan, which could crash the next member.
		return o.printReport(stdout, result.Report(), nil)
	}

	var plan *savedPlan
	planErr := resumeErr
	if resumeErr == nil {
		plan, planErr = o.planRepairIfNeeded(ctx, c, resumed, &result)
	}
	if usageErr, ok := errors.AsType[cli.ExitError](planErr); ok {
		return usageErr
	}

	conclusion := &result.Conclusion
	switch {
	case plan != nil:
	case resumeErr != nil && conclusion.Verdict != verify.Divergent:
		// The unfinished repair may have removed a member without replacing it,
		// so the cluster must not be reported as consistent.
		conclusion.Verdict = verify.Inconclusive
		conclusion.InconclusiveReasons = append(conclusion.InconclusiveReasons,
			report.Noticef(report.CodeRepairBlocked, "An earlier repair may be unfinished: %v.", resumeErr))
	case planErr != nil:
		conclusion.NextSteps = nil
		conclusion.Warnings = append(conclusion.Warnings,
			report.Noticef(report.CodeRepairBlocked, "Parallax cannot plan a repair yet: %v.", planErr))
	default:
		conclusion.NextSteps = append(conclusion.NextSteps, o.suggestReplacingDownMembers(result.Observations)...)
	}
	return o.printReport(stdout, result.Report(), plan)
}

// mayHaveCrashedKeptMember reports whether a member disconnected during a read
// of this run. It ignores members that are divergent or already being replaced:
// they may crash on every run, which must not block their replacement.
func mayHaveCrashedKeptMember(result diagnosis.Result, resumed *repairFile) bool {
	return slices.ContainsFunc(result.Observations.KeyScan.DisconnectedMembers, func(id quorum.MemberID) bool {
		isBeingReplaced := resumed != nil && slices.Contains(resumed.Progress.ToReplace, id)
		return !isBeingReplaced && !slices.Contains(result.Conclusion.DivergentMembers, id)
	})
}

// reportUnreachableCluster continues a repair when no member is reachable, for
// example after a power failure. It plans from the last known member list.
func (o *Options) reportUnreachableCluster(
	ctx context.Context, stdout io.Writer, resumed *repairFile, cause etcdclient.UnreachableError,
) error {
	state := repair.ClusterState{
		Now:      time.Now(),
		Progress: resumed.Progress,
		Members:  resumed.Progress.LastKnownMembers(),
	}
	r := report.New(state.Now)
	r.Cluster.ID = resumed.ClusterID.String()
	r.Diagnosis = &report.Diagnosis{}
	r.Summary = "no member is reachable"
	r.Warn(report.Noticef(report.CodeNoQuorum,
		"No member responded. The repair plan is based on the last known member list."))
	r.MarkInconclusive(report.Noticef(report.CodeConnectionFailed, "%s",
		strings.Join(strings.Fields(cause.Error()), " ")))
	for i, m := range state.Members {
		r.Members = append(r.Members, report.Member{
			ID: m.ID.String(), Name: m.Name, Endpoint: m.ClientURL, Status: report.MemberUnreachable,
		})
		if o.AcceptsConnections(ctx, m.ClientURL) {
			state.Members[i].AwaitingLeader = true
			r.MarkInconclusive(report.Noticef(report.CodeMemberUnreachable,
				"%s accepts connections, but probably will not respond until the cluster has a leader.",
				displayName(m.Name, m.ID)).About(m.ID.String()))
		}
	}

	tracker := cluster.NewTracker(cluster.Config{Endpoints: o.Seeds})
	unconnected := &etcdclient.Cluster{Target: &o.Target, Tracker: tracker}
	plan, err := o.planAndSave(unconnected, resumed, state)
	if err != nil {
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeRepairBlocked, err)
	}
	return o.printReport(stdout, r, plan)
}

// suggestReplacingDownMembers returns a next step that shows how to replace the
// voters that are down, or nil. Such a repair is never begun automatically,
// because only the operator can know that those members are lost for good.
func (o *Options) suggestReplacingDownMembers(obs diagnosis.Observations) []string {
	var reachableIDs, downNames []string
	numInSync := 0
	for _, m := range obs.Members {
		if m.Learner || !slices.Contains(obs.Voters, m.ID) {
			continue
		}
		if m.SkipReason != "" {
			downNames = append(downNames, displayName(m.Name, m.ID))
			continue
		}
		reachableIDs = append(reachableIDs, m.ID.String())
		if obs.IsInSync(m.ID) {
			numInSync++
		}
	}
	if len(downNames) == 0 || !quorum.IsMajority(numInSync, len(obs.Voters)) {
		return nil
	}

	// A member that seems to be down may have been wiped, and be accepting
	// writes as a new cluster.
	isForeign := func(e diagnosis.UnusableEndpoint) bool { return e.ErrorKind == cluster.ProblemForeignCluster }
	if slices.ContainsFunc(obs.UnusableEndpoints, isForeign) {
		return nil
	}
	return []string{
		"If " + report.JoinWords(downNames) + " can never be started again, plan a replacement: " +
			o.rerunCommand() + " --keep=" + strings.Join(reachableIDs, ","),
	}
}

// displayName returns a member's escaped name, or its ID if it has no name.
func displayName(name string, id quorum.MemberID) string {
	return cmp.Or(cli.EscapeText(name), id.String())
}

// planRepairIfNeeded returns a plan if members have diverged, a member has
// bootstrapped a new cluster, --keep is set, or a repair is in progress.
// Otherwise, it returns nil. Members that differ mainly in their member lists,
// or that started from different data, need another procedure and do not by
// themselves lead to a plan. An error explains why no step can be recommended.
// If a repair has become unnecessary, the method ends it and may add a
// warning to result.
func (o *Options) planRepairIfNeeded(
	ctx context.Context, c *etcdclient.Cluster, resumed *repairFile, result *diagnosis.Result,
) (*savedPlan, error) {
	obs := &result.Observations
	if obs.Interrupted {
		return nil, errors.New("the diagnosis was interrupted; run this command again and let it finish")
	}
	// The cluster ID changes during a run if a wiped member responded first.
	if currentID := c.View().ClusterID; cluster.ID(currentID) != obs.ClusterID {
		return nil, fmt.Errorf("the members that responded first belong to cluster %s, but the others belong to "+
			"cluster %x; run this command again", obs.ClusterID, currentID)
	}
	file := resumed
	if file == nil || file.ClusterID != obs.ClusterID {
		file = o.newRepairFile(result)
	}
	if err := file.advanceRaftIndex(obs.Members); err != nil {
		return nil, err
	}

	state := newClusterState(c, result)
	state.Progress = file.Progress
	verdict, cause := result.Conclusion.Verdict, result.Conclusion.Cause
	inProgress := file.path != "" || len(o.KeepMembers) > 0
	isRepairable := verdict == verify.Divergent &&
		cause != diagnosis.CauseRestore && cause != diagnosis.CauseMembership
	if inProgress || isRepairable || cause == diagnosis.CauseMembership {
		var err error
		state.Rebootstrapped, err = o.findRebootstrapped(ctx, c, state)
		if err != nil {
			return nil, err
		}
	}

	if len(o.KeepMembers) == 0 && len(state.Rebootstrapped) == 0 && !isRepairable {
		if !inProgress {
			return nil, nil
		}
		if verdict == verify.Consistent && state.IsResolvedWithoutRepair() {
			return nil, endUnneededRepair(file, result)
		}
	}

	hasLeader := slices.ContainsFunc(state.Members, func(m repair.Member) bool { return m.IsLeader })
	if err := checkPlanPreconditions(c, obs, state, hasLeader); err != nil {
		return nil, err
	}
	if !hasLeader {
		for i, m := range state.Members {
			state.Members[i].AwaitingLeader = !m.Reachable && o.AcceptsConnections(ctx, m.ClientURL)
		}
	}
	return o.planAndSave(c, file, state)
}

// newRepairFile returns the unsaved state of a repair that begins with result.
func (o *Options) newRepairFile(result *diagnosis.Result) *repairFile {
	file := &repairFile{Schema: repairFileSchema, ClusterID: result.Observations.ClusterID, StartedAt: result.StartedAt}
	for _, e := range o.Seeds {
		file.Endpoints = append(file.Endpoints, e.String())
	}
	return file
}

// advanceRaftIndex raises f.RaftIndex to the highest commit index of members.
// It returns an error if the leader's commit index is lower than f.RaftIndex,
// which suggests that the cluster was rebuilt with the same IDs.
func (f *repairFile) advanceRaftIndex(members []diagnosis.Member) error {
	for _, m := range members {
		if m.SkipReason == "" && m.Leader == m.ID && m.CommitIndex < f.RaftIndex {
			return fmt.Errorf("the leader's raft index (%d) is lower than earlier in this repair (%d); run this "+
				"command again, and if this message persists, the cluster was rebuilt with the same IDs and you "+
				"should move the old repair file %s to another directory",
				m.CommitIndex, f.RaftIndex, f.path)
		}
	}
	for _, m := range members {
		f.RaftIndex = max(f.RaftIndex, m.CommitIndex)
	}
	return nil
}

// endUnneededRepair marks the repair as ended. The snapshot step instructs the
// operator to stop the Kubernetes controllers, so if the repair got that far,
// it adds a reminder to result to start them again.
func endUnneededRepair(file *repairFile, result *diagnosis.Result) error {
	file.Ended = true
	if file.Progress.SnapshotDir != "" || file.isPending(repair.ActionSaveSnapshot) {
		result.Conclusion.Warnings = append(result.Conclusion.Warnings, report.Noticef(report.CodeRepairEnded,
			"The repair is no longer needed, because the members agree again. If you stopped the Kubernetes "+
				`controllers, start them now. See "parallax runbook kubernetes".`))
	}
	return file.save()
}

// checkPlanPreconditions returns an error if state is not a safe basis for a
// plan: a member may be running but cannot be queried, the members' revisions
// have not been compared conclusively, or a member has been reset to a
// single-member cluster.
func checkPlanPreconditions(
	c *etcdclient.Cluster, obs *diagnosis.Observations, state repair.ClusterState, hasLeader bool,
) error {
	for _, m := range state.Members {
		problem := c.MemberProblem(m.ID)
		isHandledByPlan := problem.Kind == cluster.ProblemUnstarted || problem.Kind == cluster.ProblemForeignCluster
		if !m.Reachable && problem.IsPermanent() && !isHandledByPlan {
			return fmt.Errorf("%s may be running, but cannot be queried until this problem is fixed: %s",
				displayName(m.Name, m.ID), c.DescribeError(problem))
		}
	}
	if caveat := obs.RevisionCaveat(); caveat != "" && len(state.Divergences) > 0 && hasLeader {
		return fmt.Errorf("the members' revisions must be compared first, but %s; run this command again with "+
			"--duration=%s", caveat, 2*revisionSkewConfirmTime)
	}
	for _, m := range obs.Members {
		if m.SkipReason == "" && len(m.MemberList) == 1 && len(state.Members) > 1 {
			return fmt.Errorf("%s lists itself as the only member, as it would after --force-new-cluster; decide "+
				`whether to keep it or the other members, as described in "parallax runbook foreign-cluster"`,
				displayName(m.Name, m.ID))
		}
	}
	return nil
}

// newClusterState converts a result into the input of the repair planner. It
// omits divergent member lists, which need a different repair procedure.
func newClusterState(c *etcdclient.Cluster, result *diagnosis.Result) repair.ClusterState {
	obs := &result.Observations
	state := repair.ClusterState{
		Now:             result.StartedAt,
		QuorumCaveat:    obs.TransferQuestion(),
		CorruptAlarm:    len(obs.CorruptAlarmMembers) > 0,
		VotersUnknown:   len(obs.Voters) == 0,
		ScanComplete:    obs.KeyScan.Complete,
		ScanStale:       obs.KeyScan.ComparedAtOldRevision,
		MonitorComplete: obs.MonitorDuration >= revisionSkewConfirmTime,
	}

	// The times of the transfers are unknown, so each one may have carried any
	// of the divergences.
	for _, t := range obs.SnapshotTransfers {
		state.SnapshotTransfers = append(state.SnapshotTransfers,
			quorum.SnapshotTransfer{From: t.From, To: t.To})
	}

	for _, listed := range c.View().MemberList() {
		m := newRepairMember(listed, obs)
		wasSkipped := m.Reachable && slices.Contains(obs.KeyScan.SkippedMembers, m.ID)
		if wasSkipped || slices.Contains(obs.KeyScan.DisconnectedMembers, m.ID) {
			state.ScanComplete = false
			state.Unreadable = append(state.Unreadable, m.ID)
		}
		state.Members = append(state.Members, m)
	}
	slices.SortFunc(state.Members, func(a, b repair.Member) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})

	for _, observed := range obs.Divergences {
		if observed.Rule == verify.RuleMembership {
			continue
		}
		d := repair.Divergence{Subject: cmp.Or(repairSubject(observed), "revisions")}
		d.ValueHashes = map[repair.ID]string{}
		for _, group := range observed.Groups {
			d.Groups = append(d.Groups, slices.Clone(group.Members))
			if group.Record == nil {
				continue
			}
			for _, id := range group.Members {
				d.ValueHashes[id] = group.Record.ValueHash
			}
		}
		state.Divergences = append(state.Divergences, d)
	}
	return state
}

// newRepairMember combines an entry of etcd's member list with the observed
// status of that member.
func newRepairMember(listed *pb.Member, obs *diagnosis.Observations) repair.Member {
	m := repair.Member{
		ID:        quorum.MemberID(listed.GetID()),
		Name:      listed.GetName(),
		IsLearner: listed.GetIsLearner(),
		PeerURL:   strings.Join(listed.GetPeerURLs(), ","),
	}
	if urls := listed.GetClientURLs(); len(urls) > 0 {
		m.ClientURL = urls[0]
	}
	for _, observed := range obs.Members {
		if observed.ID != m.ID {
			continue
		}
		m.ClientURL = cmp.Or(observed.URL, m.ClientURL)
		m.Reachable = observed.SkipReason == ""
		m.DBSize = observed.DBSize
		if observed.ProcessStartedAt != nil {
			m.StartTime = *observed.ProcessStartedAt
		}
	}
	m.IsLeader = m.ID == obs.Leader()
	m.OutOfSync = m.Reachable && !obs.IsInSync(m.ID)
	return m
}

// repairSubject returns the name by which a repair plan refers to a divergence.
func repairSubject(d diagnosis.Divergence) string {
	return cmp.Or(kubernetesObjectName(d.Key), d.Subject)
}

// kubernetesObjectName returns the resource and name of the Kubernetes object
// that is stored at a key, such as "configmaps prod/limits". It returns ""
// unless the key is printable and under /registry/.
func kubernetesObjectName(quotedKey string) string {
	key, err := strconv.Unquote(quotedKey)
	if err != nil || !escape.IsPrintable(key) {
		return ""
	}
	path, ok := strings.CutPrefix(key, "/registry/")
	if !ok {
		return ""
	}
	resource, name, ok := strings.Cut(path, "/")
	if !ok {
		return ""
	}
	return resource + " " + name
}

// planAndSave applies the --keep and --stopped flags to state, plans the next
// step, and saves the resulting progress in file.
func (o *Options) planAndSave(c *etcdclient.Cluster, file *repairFile, state repair.ClusterState) (*savedPlan, error) {
	var err error
	state.Keep, err = o.resolveKeepFlag(state.Members)
	if err != nil {
		return nil, err
	}
	for _, arg := range o.StoppedMembers {
		var id quorum.MemberID
		if err := id.UnmarshalText([]byte(arg)); err != nil {
			return nil, cli.UsageErrorf("--stopped: %s is not a member ID; pass the hexadecimal ID from the plan",
				endpoint.QuoteRedacted(arg))
		}
		state.Stopped = append(state.Stopped, id)
	}
	bundleDir := filepath.Join(o.StateDir, file.StartedAt.Format(bundleDirNameLayout))
	if state.Progress.SnapshotDir == "" {
		hasSnapshot, err := hasSnapshotOfKeptMember(bundleDir, state)
		if err != nil {
			return nil, fmt.Errorf("failed to check whether a snapshot has been saved: %w", err)
		}
		if hasSnapshot {
			state.Progress.SnapshotDir = bundleDir
		}
	}

	// This command has no flag with which to confirm a restored configuration.
	state.HostsRestoreConfig = true
	plan, progress, err := repair.NewPlan(state)
	if err != nil {
		return nil, cli.UsageErrorf("%s", repairtext.DescribeError(err, state))
	}
	state.Progress = progress
	described := repairtext.Describe(plan, state, o.commandEnvironment(c, file))

	file.path = cmp.Or(file.path, filepath.Join(o.StateDir, file.StartedAt.Format(repairFileNameLayout)))
	file.Progress = progress
	file.Ended = plan.NextStep.Action == repair.ActionDone
	if err := file.save(); err != nil {
		return nil, fmt.Errorf("failed to save the progress of the repair: %w; pass a writable directory to --dir", err)
	}
	return &savedPlan{Plan: &plan, file: file, described: described}, nil
}

// hasSnapshotOfKeptMember reports whether bundleDir contains a snapshot file of
// a member that is not marked for replacement. It returns an error if it finds
// none but could not look for all of them, for example because another user
// created the bundle.
func hasSnapshotOfKeptMember(bundleDir string, state repair.ClusterState) (bool, error) {
	var lastErr error
	for _, m := range state.Members {
		if slices.Contains(state.Progress.ToReplace, m.ID) {
			continue
		}
		memberDir := bundle.MemberDir(&pb.Member{ID: uint64(m.ID), Name: m.Name})
		_, err := os.Stat(filepath.Join(bundleDir, memberDir, bundle.SnapshotFileName))
		if err == nil {
			return true, nil
		}
		if !errors.Is(err, fs.ErrNotExist) {
			lastErr = err
		}
	}
	return false, lastErr
}

// resolveKeepFlag returns the IDs of the members that --keep gives by name or
// ID. Each value must match exactly one of members.
func (o *Options) resolveKeepFlag(members []repair.Member) ([]quorum.MemberID, error) {
	var ids []quorum.MemberID
	for _, arg := range o.KeepMembers {
		matches := func(m repair.Member) bool { return m.Name == arg || m.ID.String() == arg }
		i := slices.IndexFunc(members, matches)
		if i < 0 {
			return nil, cli.UsageErrorf("--keep: the cluster has no member %s; pass the name or ID of a current member",
				endpoint.QuoteRedacted(arg))
		}
		if slices.ContainsFunc(members[i+1:], matches) {
			return nil, cli.UsageErrorf("--keep: %s is the name of several members; pass member IDs instead",
				endpoint.QuoteRedacted(arg))
		}
		ids = append(ids, members[i].ID)
	}
	return ids, nil
}

// commandEnvironment returns the environment for the commands of a plan, which
// connect to the members with the same options as this run. It stores the local
// etcd installation in file unless an earlier run has detected it.
func (o *Options) commandEnvironment(c *etcdclient.Cluster, file *repairFile) repairtext.Environment {
	detected := c.LocalInstallation()
	if file.Installation.DataDir == "" {
		file.Installation = detected
	}
	omittedFlags := []string{"duration", "hash", "output", "verbose", "wait", "keep", "stopped", "dir"}
	return repairtext.Environment{
		Platform: repairtext.Platform(file.Installation.Installer),
		PortableCommand: func(urls []string, args string) string {
			return o.PortableCommandLine(urls, args, omittedFlags...)
		},
		NextCommand: o.CommandLine("repair next", omittedFlags...),
		StateDir:    o.StateDir,
	}
}

// rerunCommand returns the command line that produces the next plan. It omits
// the flags that apply only to this run: the repair file records their effects,
// and whether the next run has to compare all keys.
func (o *Options) rerunCommand() string {
	return o.CommandLine("diagnose", "duration", "output", "keep", "stopped")
}
