package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// DefaultMonitorDuration is how long [Session.Observe] monitors revisions,
	// leases and member lists, unless it has enough to plan sooner or
	// [ObserveOptions.MonitorDuration] is set.
	DefaultMonitorDuration = 20 * time.Second

	// minMonitorDuration is the time after which monitoring may end early.
	minMonitorDuration = time.Second

	// revisionSkewConfirmTime is how long it can take to confirm that the
	// revisions of the members of an idle cluster have diverged.
	revisionSkewConfirmTime = 12 * time.Second
)

// ObserveOptions configures one call of [Session.Observe].
type ObserveOptions struct {
	// MonitorDuration is how long revisions, leases and member lists are
	// monitored. If zero, they are monitored for up to [DefaultMonitorDuration],
	// but during a repair or after a divergence has been found, only for as long
	// as the plan requires.
	MonitorDuration time.Duration
	// FullScan removes the time limit on the comparison of keys.
	FullScan bool
	// UseHashKV enables HashKV requests.
	UseHashKV bool
	// OnPhase, if not nil, is called with a description of each phase.
	OnPhase func(description string)
}

// A PlanningResult is the result of one call of [Session.Observe]: the findings
// about the members and, if a repair is needed, its plan.
type PlanningResult struct {
	// Report describes the findings. It includes the plan, if there is one, or
	// the reason why there is none.
	Report *report.Report
	// Plan is nil if no repair is needed, or if CannotPlanErr is set.
	Plan *repair.Plan
	// ClusterState is the input from which Plan was computed, with the resulting
	// progress.
	ClusterState repair.ClusterState
	// CannotPlanErr explains why no step can be recommended although a repair may
	// be needed. See also [IsTemporary].
	CannotPlanErr error
	// RepairUnnecessary is true if the repair in progress has become unnecessary
	// before it changed anything.
	RepairUnnecessary bool
}

// Observe compares the members, and plans a repair if one is needed. It updates
// the state of the repair only in memory. It returns an error if the options
// are invalid, or if no member is reachable and no repair is in progress.
func (s *Session) Observe(ctx context.Context, opts ObserveOptions) (*PlanningResult, error) {
	startedAt := time.Now()
	err := s.connect(ctx)
	if unreachable, ok := errors.AsType[etcdclient.UnreachableError](err); ok && s.state != nil {
		return s.planWhileUnreachable(ctx, unreachable)
	}
	if err != nil {
		return nil, errors.Join(err, s.stateLoadErr)
	}
	c := s.cluster
	if id := cluster.ID(c.View().ClusterID); s.state == nil || s.state.ClusterID != id {
		// Load the state for the cluster that actually responded. Either it
		// responded too slowly for findState to identify it, or it is not the
		// cluster whose state findState chose.
		s.opts.StateStore.unlock()
		if err := s.checkNotRebootstrapped(c.View()); err != nil {
			s.setLoadedState(nil, err)
		} else {
			s.setLoadedState(s.opts.StateStore.Load(id))
		}
	}

	if s.state != nil {
		// The operator has begun a repair, during which a member is down.
		c.Breaker.Force()
	}

	// Look for Kubernetes data before the diagnosis starts, so that the diagnosis
	// notices if this read crashes a member.
	isKubernetes := hasKubernetesData(ctx, c)

	collectOpts := diagnosis.Options{
		Members:         c.Tracker,
		Breaker:         c.Breaker,
		MonitorDuration: cmp.Or(opts.MonitorDuration, DefaultMonitorDuration),
		RequestHashes:   opts.UseHashKV,
		FormatKey:       s.redactor.QuotedKey,
		ReportKey: func(key []byte, createRevision int64) string {
			return cli.FormatKey([]byte(s.redactor.Key(string(key), createRevision)))
		},
		ScanAllKeys:      opts.FullScan,
		OnProgress:       opts.OnPhase,
		NextStepCommands: s.opts.suggestedCommands(),
	}
	if opts.MonitorDuration == 0 {
		collectOpts.IsSufficient = func(obs *diagnosis.Observations) bool {
			return s.hasEnoughToPlan(obs, opts.FullScan)
		}
	}
	observations := diagnosis.Collect(ctx, collectOpts)
	addConnectionProblems(c, &observations)
	result := diagnosis.NewResult(observations, startedAt, time.Since(startedAt))
	return s.plan(ctx, &result, isKubernetes)
}

// checkNotRebootstrapped is called if view shows another cluster than that of
// the repair in progress. It returns an error if that cluster is a single
// member at one of the repair's peer URLs. Such a member may have lost its data
// and bootstrapped a new cluster, whose health says nothing about the repair.
func (s *Session) checkNotRebootstrapped(view *cluster.View) error {
	if s.state == nil || len(view.MemberList()) != 1 || !hasKnownPeerURL(view, s.state) {
		return nil
	}
	name := etcdclient.MemberName(view, quorum.MemberID(view.MemberList()[0].GetID()))
	return fmt.Errorf("%w: %s now forms the single-member cluster %s, but the repair in %s is for cluster %s. "+
		"If that member lost its data, stop it and start the other members. If you restored it on purpose, move "+
		"that directory away", ErrStateForeign, name,
		cluster.ID(view.ClusterID), s.opts.StateStore.ClusterDir(s.state.ClusterID), s.state.ClusterID)
}

// hasEnoughToPlan reports whether a plan can be based on obs, so that
// monitoring can end. While a divergent member is running, it may be
// acknowledging writes that will be lost, so every second counts.
func (s *Session) hasEnoughToPlan(obs *diagnosis.Observations, isFullScan bool) bool {
	switch {
	case obs.MonitorDuration < minMonitorDuration:
		return false
	case s.state == nil && len(s.opts.KeepMembers) == 0 && len(obs.Divergences) == 0:
		// There is no repair and no sign that one is needed, so monitor for the
		// full duration.
		return false
	case s.state != nil && obs.Leader() == 0:
		// Stop monitoring, because without a leader no further divergence can be
		// confirmed.
		return true
	case isFullScan || !s.hasChosenKeptMembers():
		return areMetadataChecksConclusive(obs)
	}
	return obs.RevisionCaveat() == ""
}

// areMetadataChecksConclusive reports whether revisions, leases and member
// lists have each been shown either to be equal or to differ.
func areMetadataChecksConclusive(obs *diagnosis.Observations) bool {
	return !slices.ContainsFunc(obs.MetadataResults(), func(r diagnosis.RuleResult) bool {
		return r.InconclusiveReasons != nil && (!r.Unsupported || r.Rule == verify.RuleRevision)
	})
}

// addConnectionProblems adds to obs the reasons why members could not be
// queried, and the endpoints that do not lead to a member.
func addConnectionProblems(c *etcdclient.Cluster, obs *diagnosis.Observations) {
	// isAccountedFor is true for the URLs that obs already reports, as a member's
	// URL or in another message, and that must not also be listed as unusable.
	isAccountedFor := map[string]bool{}
	for i := range obs.Members {
		m := &obs.Members[i]
		isAccountedFor[m.URL] = true
		problem := c.MemberProblem(m.ID)
		if m.SkipReason == "" || problem.Kind == "" {
			continue
		}
		m.SkipReason = c.DescribeError(problem)
		// The problem is now reported with its member, so it need not be listed as
		// an unusable endpoint below. An endpoint that leads to another cluster is
		// listed there anyway, because it affects the conclusion.
		isAccountedFor[problem.URL] = problem.Kind != cluster.ProblemForeignCluster
	}

	for _, problem := range c.UnreachableNonMembers() {
		isAccountedFor[problem.URL] = true
		obs.UnidentifiedEndpointErrors = append(obs.UnidentifiedEndpointErrors, c.DescribeError(problem))
	}

	for _, problem := range c.Problems() {
		if isAccountedFor[problem.URL] {
			continue
		}
		obs.UnusableEndpoints = append(obs.UnusableEndpoints, diagnosis.UnusableEndpoint{
			URL:       problem.URL,
			Reason:    c.DescribeError(problem),
			ErrorKind: problem.Kind,
		})
	}
}

// newClusterState converts the result of a diagnosis into the input of the
// repair planner. It omits divergent member lists, which need a different
// repair procedure.
func newClusterState(c *etcdclient.Cluster, result *diagnosis.Result) repair.ClusterState {
	obs := &result.Observations
	state := repair.ClusterState{
		Now:                    result.StartedAt,
		QuorumCaveat:           obs.DescribeCounters(),
		CorruptAlarm:           len(obs.CorruptAlarmMembers) > 0,
		VotersUnknown:          len(obs.Voters) == 0,
		ScanComplete:           obs.KeyScan.Complete,
		ScanMissedRecentWrites: obs.KeyScan.ComparedAtOldRevision,
		MonitorComplete:        obs.MonitorDuration >= revisionSkewConfirmTime || areMetadataChecksConclusive(obs),
	}

	state.RaftSnapshotTransfers = obs.RaftSnapshotTransfers

	for _, listed := range c.View().MemberList() {
		m := newRepairMember(listed, obs)
		wasSkipped := m.Reachable && slices.Contains(obs.KeyScan.SkippedMembers, m.ID)
		if wasSkipped || slices.Contains(obs.KeyScan.DisconnectedMembers, m.ID) {
			state.ScanComplete = false
			state.MembersWithUnreadableKeys = append(state.MembersWithUnreadableKeys, m.ID)
		}
		state.Members = append(state.Members, m)
	}
	slices.SortFunc(state.Members, func(a, b repair.Member) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})

	for _, observed := range obs.Divergences {
		if observed.DetectedBy == verify.RuleMembership {
			continue
		}
		d := repair.Divergence{Subject: cmp.Or(observed.DisplayKey, observed.Subject, "revisions")}
		d.ValueHashes = map[repair.ID]string{}
		for _, group := range observed.Groups {
			d.AgreeingGroups = append(d.AgreeingGroups, slices.Clone(group.Members))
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
