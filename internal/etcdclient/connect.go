package etcdclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/tlsreload"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// Connect waits up to four times in a row: for the member list (discoveryTimeout), for the choice
// of a cluster (clusterChoiceTimeout), for the members to catch up (--wait), and for the voters
// (votersTimeout). With the default --wait of 5 seconds, these waits total at most 23 seconds. Trying
// the saved voters repeats the first two.
const (
	// discoveryTimeout is how long to wait for the member list, unless --wait
	// is longer.
	discoveryTimeout = 10 * time.Second

	// clusterChoiceTimeout is how long to wait for the tracker to choose a
	// cluster if the endpoints belong to more than one.
	clusterChoiceTimeout = 5 * time.Second

	// votersTimeout is how long to wait for the tracker to learn which members are voters.
	votersTimeout = 3 * time.Second

	// quietPeriod is how long to wait for a member before telling the user about the wait.
	// Confirming that a healthy member is caught up takes up to a second, which should not cause a
	// message.
	quietPeriod = 1500 * time.Millisecond

	pollInterval = 50 * time.Millisecond
)

// A Cluster holds connections to the members of an etcd cluster. Its Tracker keeps probing them in
// the background until the caller calls Close.
type Cluster struct {
	*cluster.Tracker
	*Target

	// Breaker must be used for all key reads from this cluster. Reading a damaged record can crash
	// etcd, and the breaker keeps such reads from costing the cluster its quorum.
	Breaker *compare.Breaker

	// TLSFiles provides the TLS configuration for connections to the members.
	TLSFiles *tlsreload.Client

	// CaughtUp reports whether Connect finished waiting before its timeout,
	// with no member still unreachable, leaderless or behind the others.
	// Connect does not wait for members that are unreachable because of a
	// permanent problem, so CaughtUp can be true despite them.
	CaughtUp bool

	// SavedVotersNote is empty unless the only endpoint did not respond, and Connect has found the
	// cluster through the saved state of this host's proxy. It says which voters were used.
	SavedVotersNote string

	// Close closes all connections and waits for the tracker to stop.
	Close func()
}

// Connect discovers the members, and then waits up to t.WaitTimeout for all of them to be reachable
// and caught up. It is not an error if that wait times out or is canceled; see [Cluster.CaughtUp].
// Messages about a detected etcd installation and about slow members go to progress. If the only
// endpoint does not respond, Connect tries the other voters that this host's proxy has saved.
//
// Unusable TLS files cause a usage error. Any other error is a [cli.ExitError] with the code
// [cli.ExitInconclusive], which [FailureCode] can classify. If the cluster rejects the credentials,
// the error wraps a [cluster.LoginError].
func (t *Target) Connect(ctx context.Context, progress *cli.Progress) (*Cluster, error) {
	c, err := t.discover(ctx, progress)
	if exit, ok := errors.AsType[cli.ExitError](err); ok && exit.Code == cli.ExitUsage {
		return nil, err
	}
	if err != nil && FailureCode(err) == report.CodeConnectionFailed && len(t.Seeds) == 1 && ctx.Err() == nil {
		c, err = t.discoverThroughSavedVoters(ctx, progress, err)
	}

	if err == nil {
		c.waitForMembers(ctx, progress)

		// By itself, the tracker logs in only after a request is denied. Until then, etcd would
		// take the user from the client certificate, and a wrong password would go unnoticed. LogIn
		// skips members that are unreachable or have no leader, so it comes after the wait.
		c.LogIn(ctx)
		if err = c.LoginFailure(); err == nil {
			return c, nil
		}
		c.Close()
	}

	if ctx.Err() != nil {
		err = errors.New("interrupted before the etcd members could be discovered")
	}
	return nil, cli.ExitError{Code: cli.ExitInconclusive, Err: err}
}

// discover returns a Cluster whose member list has been read from one of t.Seeds.
func (t *Target) discover(ctx context.Context, progress *cli.Progress) (*Cluster, error) {
	c, err := t.startTracker(ctx, progress)
	if err != nil {
		return nil, err
	}
	if err := c.discoverMembers(ctx, progress); err != nil {
		defer c.Close()
		// A rejected login can also make discovery fail, and is the more specific error.
		return nil, cmp.Or(c.LoginFailure(), err)
	}
	return c, nil
}

// startTracker returns a Cluster that connects to the members in the
// background. It keeps running until it is closed, even if ctx is canceled.
func (t *Target) startTracker(ctx context.Context, progress *cli.Progress) (*Cluster, error) {
	for i, note := range t.detectionNotes {
		// The first note has the detected flags. The others are warnings.
		if i > 0 {
			progress.PrintOnce(note)
		} else if t.ShowsDetectedFlags {
			progress.PrintOnce(note + " (for another cluster, pass --endpoints)")
		}
	}

	tlsFiles, err := tlsreload.NewClient(t.TLSOptions)
	if err != nil {
		return nil, cli.UsageErrorf("%w", err)
	}

	// A member with a damaged member list can look as if it belonged to another cluster.
	// TolerateWrongLists keeps it in the view, so that it can be checked and repaired.
	cfg := cluster.Config{
		Endpoints:          t.Seeds,
		DiscoverMembers:    true,
		TolerateWrongLists: true,
		DialTimeout:        t.settings.DialTimeout,
		TLSConfigFor:       tlsFiles.Config,
		TLSOptions:         t.TLSOptions,
		DialContext:        t.Dial,
		NewTransport:       t.DialMember,
		Credentials:        t.Credentials(),
	}
	c := &Cluster{
		Target:   t,
		Tracker:  cluster.NewTracker(cfg),
		TLSFiles: tlsFiles,
	}
	c.Breaker = compare.NewOneShotBreaker(c.Tracker)
	if t.Force {
		c.Breaker.Force()
	}

	trackerCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan struct{})
	go func() {
		defer close(done)
		c.Run(trackerCtx)
	}()
	c.Close = func() {
		cancel()
		<-done
	}
	return c, nil
}

// discoverMembers waits until an endpoint has provided the member list. It fails when no endpoint
// is worth waiting for any longer. An endpoint with a temporary problem gets c.WaitTimeout to
// recover, and an endpoint with a permanent problem gets no time at all.
func (c *Cluster) discoverMembers(ctx context.Context, progress *cli.Progress) error {
	startedAt := time.Now()
	isDiscovered := func() bool { return c.View().ClusterID != 0 }
	mayStillRespond := func(e endpoint.Endpoint) bool {
		problem := c.EndpointProblem(e)
		if problem.Cause == "" {
			// Nothing has failed yet. Even with --wait=0s, the endpoint gets discoveryTimeout to
			// respond.
			return true
		}
		if problem.IsPermanent() {
			return false
		}
		if time.Since(startedAt) > quietPeriod {
			c.reportWaiting(progress, DescribeProblem(problem))
		}
		return time.Since(startedAt) < c.WaitTimeout
	}

	PollUntil(ctx, max(c.WaitTimeout, discoveryTimeout), func() bool {
		return isDiscovered() || !slices.ContainsFunc(c.Endpoints(), mayStillRespond)
	})
	if !isDiscovered() {
		return c.discoveryError()
	}

	// If the endpoints belong to two clusters, the one with more members is the intended one, and
	// its members may not have been discovered yet. Wait until the view describes the cluster that
	// the tracker has chosen (ServedClusterID, which is the pin's ID). Unlike the similar wait in
	// waitForMembers, this applies even with --wait=0s.
	isInOtherCluster := func(e endpoint.Endpoint) bool {
		return c.EndpointProblem(e).Cause == cluster.CauseForeignCluster
	}
	if slices.ContainsFunc(c.Endpoints(), isInOtherCluster) {
		PollUntil(ctx, clusterChoiceTimeout, func() bool { return c.ServedClusterID() == c.View().ClusterID })
	}
	return nil
}

// waitForMembers waits up to c.WaitTimeout for every member to be reachable and
// caught up, and sets c.CaughtUp.
//
// It also waits for endpoints that are not in the member list. After a cluster
// reset, only one member is listed at first, and the others rejoin one by one.
func (c *Cluster) waitForMembers(ctx context.Context, progress *cli.Progress) {
	startedAt := time.Now()
	// goal is the status of the member with the highest applied index at the time
	// when all members became reachable.
	var goal *pb.StatusResponse
	PollUntil(ctx, c.WaitTimeout, func() bool {
		// Check for a pending cluster switch first. In the opposite order, the switch could
		// complete in between, and we would stop waiting after looking only at the old cluster.
		maySwitch := c.maySwitchCluster()
		waitingFor := c.describeUnreachable()
		if waitingFor == nil && maySwitch {
			waitingFor = []string{"an endpoint has not reported its cluster's members yet"}
		}
		if c.haveAwaitedMembersResponded() {
			waitingFor = nil
		}

		if waitingFor == nil {
			// The goal does not move, so that continuing writes cannot keep a member
			// behind forever.
			goal = cmp.Or(goal, c.mostAdvancedStatus())
			waitingFor = c.describeLagging(goal)
		}

		if time.Since(startedAt) > quietPeriod {
			c.reportWaiting(progress, waitingFor...)
		}
		c.CaughtUp = waitingFor == nil
		return c.CaughtUp
	})

	// Before etcd 3.5, the tracker knows the voters only after its second round of probes. Until
	// then, every difference would be reported as having no majority.
	if c.CaughtUp {
		PollUntil(ctx, min(c.WaitTimeout, votersTimeout), func() bool { return len(c.View().VoterIDs) > 0 })
	}
}

// haveAwaitedMembersResponded reports whether c.AwaitedIDs is set, and all those members respond.
func (c *Cluster) haveAwaitedMembersResponded() bool {
	for _, id := range c.AwaitedIDs {
		if m := c.View().Member(id); m == nil || m.Liveness() < cluster.Responding {
			return false
		}
	}
	return len(c.AwaitedIDs) > 0
}

// isWorthWaiting reports whether Connect should wait for a member or an endpoint with the given
// problem to respond.
func (c *Cluster) isWorthWaiting(problem cluster.Problem) bool {
	if c.NeededMember == "" || problem.Cause != cluster.CauseConnectionRefused {
		return !problem.IsPermanent()
	}
	return !slices.ContainsFunc(c.View().Members, func(m *cluster.Member) bool {
		return (m.Name == c.NeededMember || m.ID.String() == c.NeededMember) && m.Liveness() >= cluster.Responding
	})
}

// maySwitchCluster reports whether the tracker's view may be about to switch to another cluster,
// which can happen if the endpoints belong to more than one.
func (c *Cluster) maySwitchCluster() bool {
	decision := c.RoutingDecision()

	// The tracker has chosen a cluster, but has not published a view of it yet.
	if id := decision.Pin.ClusterID; id != 0 && id != c.View().ClusterID {
		return true
	}

	// An endpoint counts as reachable as soon as it passes a health check, but its cluster is
	// unknown until it has responded to Status. That response could still change the choice.
	return slices.ContainsFunc(decision.Exclusions, func(e routing.Exclusion) bool {
		return e.Status.MemberID == 0 && c.isWorthWaiting(c.EndpointProblem(e.Endpoint))
	})
}

// reportWaiting prints each of the reasons why the command is waiting for a
// member, unless progress has already printed it.
func (c *Cluster) reportWaiting(progress *cli.Progress, reasons ...string) {
	for _, reason := range reasons {
		progress.PrintOnce(fmt.Sprintf("%s; waiting up to %v (--wait)", reason, c.WaitTimeout))
	}
}

// describeUnreachable returns a sentence for each member or endpoint that is
// unreachable but may still become reachable. It returns nil if there are none.
func (c *Cluster) describeUnreachable() []string {
	var descriptions []string
	view := c.View()
	memberURLs := map[string]bool{}
	for _, id := range view.MemberIDs {
		member := view.Member(id)
		problem := c.MemberProblem(id)
		if member == nil {
			// The member has been added to the cluster but has never started.
			descriptions = append(descriptions, MemberName(view, id)+": "+problem.Message)
			continue
		}
		memberURLs[member.URL] = true
		if member.Liveness() < cluster.Responding && c.isWorthWaiting(problem) {
			descriptions = append(descriptions, MemberName(view, id)+" is unreachable")
		}
	}

	// Add the remaining endpoints, without reporting any member twice.
	for _, e := range c.Endpoints() {
		problem := c.temporaryProblem(e)
		if problem.Cause != "" && c.isWorthWaiting(problem) && !memberURLs[e.String()] {
			descriptions = append(descriptions, DescribeProblem(problem))
		}
	}
	return descriptions
}

// temporaryProblem returns the connection problem of e if it may go away by
// itself, and the zero Problem otherwise.
func (c *Cluster) temporaryProblem(e endpoint.Endpoint) cluster.Problem {
	problem := c.EndpointProblem(e)
	if problem.IsPermanent() {
		return cluster.Problem{}
	}
	if problem.Cause == "" && c.EndpointLiveness(e) == cluster.Silent {
		// The tracker reports a problem only after the second attempt.
		return cluster.Problem{
			Cause: cluster.CauseTimeout, URL: e.String(), Message: "the endpoint has not responded yet",
		}
	}
	return problem
}

// UnreachableNonMembers returns the problems of the configured endpoints that
// are temporarily unreachable and are not in the member list. After a member
// removal or a cluster reset, these endpoints are the only sign that more
// members are expected to rejoin.
func (c *Cluster) UnreachableNonMembers() []cluster.Problem {
	// The endpoint that led to the saved voters is often a loopback address, which its member does not
	// advertise. If a listed member is down, that member explains the endpoint's silence.
	isDown := func(m *cluster.Member) bool { return m.Liveness() < cluster.Responding }
	if c.SavedVotersNote != "" && slices.ContainsFunc(c.View().Members, isDown) {
		return nil
	}

	// A member may be reached at a URL that it does not advertise, so collect both the advertised
	// URLs and the URLs in use.
	memberURLs := map[string]bool{}
	for _, member := range c.View().MemberList() {
		for _, url := range member.GetClientURLs() {
			memberURLs[url] = true
		}
	}
	for _, member := range c.View().Members {
		memberURLs[member.URL] = true
	}

	var problems []cluster.Problem
	for _, e := range c.Endpoints() {
		if problem := c.temporaryProblem(e); problem.Cause != "" && !memberURLs[e.String()] {
			problem.Message += "; this endpoint is not in the member list, so its member may have been removed " +
				"or may not have rejoined yet, or it may be a port forward that has stopped"
			problems = append(problems, problem)
		}
	}
	return problems
}

// mostAdvancedStatus returns the latest status of the member with the highest applied index, or nil
// if no member has reported a status.
func (c *Cluster) mostAdvancedStatus() *pb.StatusResponse {
	var highest *pb.StatusResponse
	for _, member := range c.View().Members {
		status := member.LastProbe().Status
		if highest == nil || status.GetRaftAppliedIndex() > highest.GetRaftAppliedIndex() {
			highest = status
		}
	}
	return highest
}

// describeLagging returns a sentence for each member that has no leader or is
// behind goal.
//
// A member is behind only if both its applied index and its revision are lower.
// After receiving a raft snapshot, a member reports an old index until it
// applies the next entry, and a divergent member may have a lower revision
// permanently.
func (c *Cluster) describeLagging(goal *pb.StatusResponse) []string {
	var descriptions []string
	view := c.View()
	for _, member := range view.Members {
		switch status := member.LastProbe().Status; {
		case status == nil:
			// The member responds with an error, so there is nothing to wait
			// for.
		case len(c.AwaitedIDs) > 0 && !slices.Contains(c.AwaitedIDs, member.ID):
		case status.GetLeader() == 0:
			descriptions = append(descriptions, MemberName(view, member.ID)+" has no leader")
		case status.GetRaftAppliedIndex() < goal.GetRaftAppliedIndex() &&
			status.GetHeader().GetRevision() < goal.GetHeader().GetRevision():
			descriptions = append(descriptions, MemberName(view, member.ID)+" has not caught up with the other "+
				"members")
		}
	}
	return descriptions
}

// PollUntil calls condition repeatedly until it returns true, timeout has
// passed, or ctx is canceled. It calls condition at least once.
func PollUntil(ctx context.Context, timeout time.Duration, condition func() bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()

	for !condition() {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}
