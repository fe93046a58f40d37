package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

var (
	errInterrupted   = errors.New("the diagnosis was interrupted; run this command again and let it finish")
	errMemberCrashed = errors.New("a member disconnected while Parallax was reading its keys, and another " +
		`comparison could crash the next member; see "parallax runbook member-lost"`)
	errNoSpareVoter = fmt.Errorf("%w; add --force to compare the keys anyway", scrub.ErrNoSpareVoter)
)

// A temporaryError is a reason why no repair can be planned now, which may be
// gone when the cluster is observed again.
type temporaryError struct{ error }

// IsTemporary reports whether err, a [PlanningResult.CannotPlanErr], may go
// away by itself, so that it is worth observing the cluster again.
func IsTemporary(err error) bool {
	_, ok := errors.AsType[temporaryError](err)
	return ok
}

// plan turns the result of a diagnosis into a [PlanningResult], with a repair
// plan if one is needed. In the report, the plan takes the place of the next
// steps that the diagnosis suggests. A returned error is a usage error.
func (s *Session) plan(ctx context.Context, result *diagnosis.Result, isKubernetes bool) (*PlanningResult, error) {
	if s.scanMayHaveCrashedKeptMember(result) {
		// Do not plan a step. The members' status may predate the crash, and every
		// step of a repair begins with another scan, which could crash the member
		// again. The report already tells the operator what to do.
		return &PlanningResult{Report: result.Report(), CannotPlanErr: errMemberCrashed}, nil
	}

	if s.stateLoadErr == nil && s.cluster.Breaker.Status() == kvcheck.NoSpareVoter {
		// A plan depends on keys that could not be read.
		result.Conclusion.NextSteps = append(result.Conclusion.NextSteps,
			s.opts.suggestReplacingDownMembers(result.Observations)...)
		r := result.Report()
		if !r.HasNotice(report.CodeNoSpareVoter) {
			r.MarkInconclusive(diagnosis.NoSpareVoterNotice())
		}
		return &PlanningResult{Report: r, CannotPlanErr: errNoSpareVoter}, nil
	}

	outcome := &PlanningResult{CannotPlanErr: s.stateLoadErr}
	if s.stateLoadErr == nil {
		outcome.CannotPlanErr = s.planIfNeeded(ctx, result, isKubernetes, outcome)
	}
	if usageErr, ok := errors.AsType[cli.ExitError](outcome.CannotPlanErr); ok {
		return nil, usageErr
	}

	conclusion := &result.Conclusion
	switch {
	case outcome.Plan != nil:
	case outcome.RepairUnnecessary:
		conclusion.Warnings = append(conclusion.Warnings, report.Noticef(report.CodeRepairEnded,
			"The repair is no longer needed, because the members agree again."))
	case outcome.CannotPlanErr == nil:
		conclusion.NextSteps = append(conclusion.NextSteps, s.opts.suggestReplacingDownMembers(result.Observations)...)
	case (s.stateLoadErr != nil || s.state != nil) && conclusion.Verdict != verify.Divergent:
		// The unfinished repair may have removed a member without replacing it,
		// so the cluster must not be reported as consistent.
		conclusion.Verdict = verify.Inconclusive
		conclusion.InconclusiveReasons = append(conclusion.InconclusiveReasons,
			report.Noticef(report.CodeRepairBlocked, "An earlier repair may be unfinished: %v.", outcome.CannotPlanErr))
	default:
		conclusion.NextSteps = nil
		conclusion.Warnings = append(conclusion.Warnings,
			report.Noticef(report.CodeRepairBlocked, "Parallax cannot plan a repair yet: %v.", outcome.CannotPlanErr))
	}
	outcome.Report = result.Report()
	s.addPlanToReport(outcome)
	return outcome, nil
}

// scanMayHaveCrashedKeptMember reports whether a member disconnected while its
// keys were being read, which suggests that the read crashed it. It ignores
// members that are divergent or already being replaced: they may crash during
// every observation, which must not block their replacement.
func (s *Session) scanMayHaveCrashedKeptMember(result *diagnosis.Result) bool {
	return slices.ContainsFunc(result.Observations.KeyScan.DisconnectedMembers, func(id quorum.MemberID) bool {
		isBeingReplaced := s.state != nil && slices.Contains(s.state.Progress.MembersToReplace, id)
		return !isBeingReplaced && !slices.Contains(result.Conclusion.DivergentMembers, id)
	})
}

// planWhileUnreachable continues a repair when no member is reachable, for
// example after a power failure. It plans from the last known member list.
func (s *Session) planWhileUnreachable(
	ctx context.Context, cause etcdclient.UnreachableError,
) (*PlanningResult, error) {
	observed := repair.ClusterState{Now: time.Now(), Members: s.state.Progress.LastKnownMembers()}
	r := report.New(observed.Now)
	r.Cluster.ID = s.state.ClusterID.String()
	r.Diagnosis = &report.Diagnosis{}
	r.Summary = "no member is reachable"
	r.Warn(report.Noticef(report.CodeNoQuorum,
		"No member responded. The repair plan is based on the last known member list."))
	r.MarkInconclusive(report.Noticef(report.CodeConnectionFailed, "%s",
		strings.Join(strings.Fields(cause.Error()), " ")))
	for i, m := range observed.Members {
		r.Members = append(r.Members, report.Member{
			ID: m.ID.String(), Name: m.Name, Endpoint: m.ClientURL, Status: report.MemberUnreachable,
		})
		if s.opts.AcceptsConnections(ctx, m.ClientURL) {
			observed.Members[i].AwaitingLeader = true
			r.MarkInconclusive(report.Noticef(report.CodeMemberUnreachable,
				"%s accepts connections, but probably will not respond until the cluster has a leader.",
				displayName(m.Name, m.ID)).WithMembers(m.ID.String()))
		}
	}
	if ctx.Err() != nil {
		return &PlanningResult{Report: r, CannotPlanErr: errInterrupted}, nil
	}

	outcome := &PlanningResult{Report: r}
	if err := s.callPlanner(s.state, observed, outcome); err != nil {
		return nil, err
	}
	s.addPlanToReport(outcome)
	return outcome, nil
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

	// Suggest no replacement if an endpoint leads to another cluster. A member
	// that appears to be down may then have been wiped, and be accepting writes
	// as a new cluster.
	isForeign := func(e diagnosis.UnusableEndpoint) bool { return e.ErrorKind == cluster.ProblemForeignCluster }
	if slices.ContainsFunc(obs.UnusableEndpoints, isForeign) {
		return nil
	}
	return []string{
		"If " + report.JoinWords(downNames) + " can never be started again, plan a replacement: " +
			o.repairNextCommand() + " --keep=" + strings.Join(reachableIDs, ","),
	}
}

// displayName returns a member's escaped name, or its ID if it has no name.
func displayName(name string, id quorum.MemberID) string {
	return cmp.Or(cli.EscapeText(name), id.String())
}

// planIfNeeded sets the plan of outcome if members have diverged, a member has
// bootstrapped a new cluster, --keep is set, or a repair is in progress. Members
// that differ mainly in their member lists, or that started from different
// data, need another procedure and do not by themselves lead to a plan. An error
// explains why no step can be recommended.
func (s *Session) planIfNeeded(
	ctx context.Context, result *diagnosis.Result, isKubernetes bool, outcome *PlanningResult,
) error {
	c, obs := s.cluster, &result.Observations
	if obs.Interrupted {
		return errInterrupted
	}
	// Do not plan from this observation if the cluster ID has changed since it
	// began. That happens if a wiped member, which runs a new cluster, was the
	// first to respond.
	if currentID := c.View().ClusterID; cluster.ID(currentID) != obs.ClusterID {
		return temporaryError{fmt.Errorf("the members that responded first belong to cluster %s, but the others "+
			"belong to cluster %x; run this command again", obs.ClusterID, currentID)}
	}
	state := cmp.Or(s.state, s.newState(result))
	if err := s.updateHighestCommitIndex(state, obs.Members); err != nil {
		return err
	}

	observed := newClusterState(c, result)
	observed.Progress = state.Progress
	observed.HasKubernetesData = isKubernetes
	verdict, cause := result.Conclusion.Verdict, result.Conclusion.Cause
	isRepairable := verdict == verify.Divergent &&
		cause != diagnosis.CauseRestore && cause != diagnosis.CauseMembership
	isNeeded := isRepairable || len(s.opts.KeepMembers) > 0
	if isNeeded || s.state != nil || cause == diagnosis.CauseMembership {
		var err error
		observed.Rebootstrapped, err = s.opts.findRebootstrapped(ctx, c, observed)
		if err != nil {
			return err
		}
	}

	if !isNeeded && len(observed.Rebootstrapped) == 0 {
		if s.state == nil {
			return nil
		}
		if verdict == verify.Consistent && observed.IsResolvedWithoutRepair() {
			outcome.RepairUnnecessary = true
			return nil
		}
	}

	hasLeader := slices.ContainsFunc(observed.Members, func(m repair.Member) bool { return m.IsLeader })
	if err := checkPlanPreconditions(c, obs, observed, hasLeader); err != nil {
		return err
	}
	for i, m := range observed.Members {
		observed.Members[i].AwaitingLeader = !hasLeader && !m.Reachable && s.opts.AcceptsConnections(ctx, m.ClientURL)
	}
	if ctx.Err() != nil {
		// Do not plan after a cancellation, because the canceled connection
		// attempts above would make running members appear to be down.
		return errInterrupted
	}
	return s.callPlanner(state, observed, outcome)
}

// newState returns the unsaved state of a repair that begins with result.
func (s *Session) newState(result *diagnosis.Result) *PersistedState {
	state := &PersistedState{Schema: stateSchema, ClusterID: result.Observations.ClusterID, StartedAt: result.StartedAt}
	for _, e := range s.configuredEndpoints {
		state.Endpoints = append(state.Endpoints, e.String())
	}
	return state
}

// updateHighestCommitIndex raises state.HighestCommitIndex to the highest
// commit index of members. It returns an error if the leader's commit index is
// lower, which suggests that the cluster was rebuilt with the same IDs.
func (s *Session) updateHighestCommitIndex(state *PersistedState, members []diagnosis.Member) error {
	for _, m := range members {
		if m.SkipReason == "" && m.Leader == m.ID && m.CommitIndex < state.HighestCommitIndex {
			return fmt.Errorf("%w: the leader's raft index (%d) is lower than earlier in this repair (%d); run this "+
				"command again, and if this message persists, the cluster was rebuilt with the same IDs and you "+
				"should move %s and its .bak copy to another directory",
				ErrStateForeign, m.CommitIndex, state.HighestCommitIndex, s.opts.StateStore.statePath(state.ClusterID))
		}
	}
	for _, m := range members {
		state.HighestCommitIndex = max(state.HighestCommitIndex, m.CommitIndex)
	}
	return nil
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
		return temporaryError{fmt.Errorf("the members' revisions must be compared first, but %s", caveat)}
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

// callPlanner plans the next step from what was observed, the operator's flags,
// and the progress in state. It stores the plan in outcome, and makes state,
// with the new progress, the repair of this session. The error is a usage error.
func (s *Session) callPlanner(
	state *PersistedState, observed repair.ClusterState, outcome *PlanningResult,
) (err error) {
	o := s.opts
	observed.Keep, err = o.resolveKeepFlag(observed.Members)
	if err != nil {
		return err
	}
	for _, arg := range o.StoppedMembers {
		var id quorum.MemberID
		if err := id.UnmarshalText([]byte(arg)); err != nil {
			return cli.UsageErrorf("--stopped: %s is not a member ID; pass the hexadecimal ID from the plan",
				endpoint.QuoteRedacted(arg))
		}
		observed.StoppedMembers = append(observed.StoppedMembers, id)
	}
	observed.StepNumberMarkedDone = o.DoneStepNumber
	observed.Progress = state.Progress
	if state.EtcdInstallation.Installer == "" && s.cluster != nil {
		state.EtcdInstallation = s.cluster.LocalInstallation()
	}

	state.Platform = cmp.Or(o.Platform, state.Platform)
	observed.InStatefulSet = state.Platform.isStatefulSet(slices.Concat(observed.Members, state.Progress.KnownMembers))
	observed.StartCommandsUndoTempConfig = !observed.InStatefulSet &&
		state.likelyUsesSystemd(observed.HasKubernetesData)

	plan, progress, err := repair.NewPlan(observed)
	if err != nil {
		return cli.UsageErrorf("%s", repairtext.DescribeError(err, observed))
	}
	observed.Progress = progress
	if err := state.setProgress(progress); err != nil {
		return err
	}
	s.state = state
	outcome.Plan, outcome.ClusterState = &plan, observed
	return nil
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
