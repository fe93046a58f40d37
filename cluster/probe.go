package cluster

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
)

// loadBalancerTestConns is the number of extra connections that are opened to
// an endpoint when a member first responds there. A load balancer is likely to
// send one of them to a different member.
const loadBalancerTestConns = 3

// missedProbesBeforeRedial is the number of consecutive probes without a
// response after which the TCP connection is replaced. After a network
// partition, the old connection could otherwise hang for minutes. A new
// connection also discards an auth token that makes requests hang.
const missedProbesBeforeRedial = 5

// steadyProbes is the number of successful probes that must follow a Status
// timeout before an endpoint counts as steady again. A steady endpoint is
// evidence that the cluster is not slow as a whole; see
// probeState.isStalledOnStatusRPC.
const steadyProbes = 10

// probeState holds what the probes and member list requests have shown about an
// endpoint. A stored probeState is immutable; updates store a modified copy.
type probeState struct {
	probedAt            time.Time // when the last probe ended; zero before the first
	err                 error     // the error of the last probe
	consecutiveMisses   int       // probes whose Status request got no response
	consecutiveFailures int       // probes whose Status request failed for any reason

	// consecutiveStatusTimeouts counts the consecutive probes whose Status request
	// timed out.
	consecutiveStatusTimeouts int
	// probesUntilRecovered is the number of successful probes that are still needed
	// before the endpoint counts as free of recent timeouts. A Status timeout
	// resets it to steadyProbes.
	probesUntilRecovered int
	// rejectsStatusRPC reports whether the endpoint refuses Status or the login,
	// and is not expected to stop doing so without an operator's action.
	rejectsStatusRPC bool
	// isBlockedByCertError reports whether the endpoint is alive, but a certificate
	// error prevents the connection on which Status is sent.
	isBlockedByCertError bool
	// applyStallProbe holds the results of the anonymous reads that probeRead sends
	// to detect a stalled member when Parallax has no user.
	applyStallProbe applyStallProbeState

	health healthResult // the result of the last health check
	// healthReportsNotServing is true if the last health check returned
	// NOT_SERVING, and either Status failed or the previous health check returned
	// NOT_SERVING too.
	healthReportsNotServing bool
	// lastContactAt is when the endpoint last responded to Status or to the
	// health check. If it never has, it is the start of the first probe.
	lastContactAt      time.Time
	probesSinceContact int
	// endedEpochAtResponse is the value that endpointConn.endedEpoch had at the
	// start of the last probe that received a response.
	endedEpochAtResponse uint64

	status            *pb.StatusResponse // from the last successful probe
	statusRequestedAt time.Time
	// statusConnEpoch identifies the connection on which status was received. The
	// epoch increases with every reconnect.
	statusConnEpoch uint64
	clusterID       uint64
	memberID        quorum.MemberID
	isLearner       bool
	// leaderlessProbes counts the consecutive probes that reported no leader.
	// leaderlessSince is the time of the first of them.
	leaderlessProbes int
	leaderlessSince  time.Time

	voters              []routing.Voter // from the member's own list; nil if unknown
	voterFetchConnEpoch uint64          // the epoch in which the probe requested voters

	// appliedPrevCommit reports whether the member has applied the commit index
	// that it reported in the previous Status response.
	appliedPrevCommit bool
	// oversizedListReason is set if the member's list was rejected as too large.
	oversizedListReason string
	// unusableReason is set if the endpoint must not be used for shadow reads.
	unusableReason string
	isLoadBalancer bool // once set, it stays set for the life of the endpointConn
	isClone        bool // the endpoint belongs to another cluster with the same IDs
}

// probe sends a health check and a Status request to the endpoint concurrently,
// and stores the results in c.state. The health check shows whether the member
// is alive. Status identifies it, but may require credentials.
func (t *Tracker) probe(ctx context.Context, c *endpointConn, timeout time.Duration) {
	startedAt := time.Now()
	probeCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	prev, epoch, endedEpoch := c.state.Load(), c.epoch.Load(), c.endedEpoch.Load()
	next := *prev
	var (
		health      healthResult
		healthCheck sync.WaitGroup
	)
	healthCheck.Go(func() {
		t.cfg.runWithRecover(func() { health = t.checkHealth(probeCtx, c) })
	})
	resp, err := pb.NewMaintenanceClient(c.client).Status(probeCtx, &pb.StatusRequest{})
	statusEpoch := c.epoch.Load()
	if err == nil {
		// The response may reveal a divergence, so it is passed on without waiting
		// for the rest of the probe.
		result := Response[*pb.StatusResponse]{Body: resp, Epoch: epoch, EpochChanged: statusEpoch != epoch}
		t.cfg.runWithRecover(func() { c.notifyStatusHandler(result, startedAt) })
	}
	responded := !isNoResponse(err)
	healthCheck.Wait()
	if ctx.Err() != nil {
		return // the Tracker is shutting down, so a failure is not the member's
	}

	if responded {
		// Clear the flag last, because the connections that detectLoadBalancer
		// opens may loop back and set it again.
		defer c.isLoop.Store(false)
		next.endedEpochAtResponse = endedEpoch
	}
	next.probedAt = time.Now()
	next.err = err
	next.recordHealth(health)
	next.updateMissCounts(startedAt)
	c.recordStatusRPCRejection(&next)
	c.probeRead(probeCtx, &next)
	if err != nil {
		next.consecutiveFailures++
		c.state.Store(&next)
		misses := max(next.consecutiveMisses, next.consecutiveStatusTimeouts)
		if misses > 0 && misses%missedProbesBeforeRedial == 0 {
			c.forceRedial(ctx, timeout)
		}
		return
	}

	next.consecutiveFailures = 0
	next.statusConnEpoch = statusEpoch
	next.statusRequestedAt = startedAt
	next.recordStatus(resp)
	c.refreshVoters(probeCtx, &next)

	switch {
	case next.isLoadBalancer:
	case next.clusterID == 0 || next.memberID == 0:
		next.unusableReason = "the endpoint does not report a cluster ID and a member ID, so it is not an etcd " +
			"member (it may be kine)"
	case next.memberID != prev.memberID:
		next.isClone = false
		next.unusableReason = t.detectLoadBalancer(probeCtx, c, next.memberID)
		next.isLoadBalancer = next.unusableReason != ""
	}
	c.state.Store(&next)
}

// updateMissCounts updates the counts of probes without a response, based on
// the probe that started at startedAt and has just ended.
func (s *probeState) updateMissCounts(startedAt time.Time) {
	if isNoResponse(s.err) {
		s.consecutiveMisses++
	} else {
		s.consecutiveMisses = 0
	}

	// Consecutive Status timeouts mark the member as slow, and may get it drained.
	// Aborted means that Parallax's login did not complete, which does not show
	// whether clients are served, so it never counts as the first timeout. It does
	// count as a further one, because a defragmentation that blocks Status also
	// blocks the login that follows a redial. The exception is an endpoint that is
	// already known to reject Status or the login.
	switch code := status.Code(s.err); {
	case code == codes.DeadlineExceeded,
		code == codes.Aborted && s.consecutiveStatusTimeouts > 0 && !s.rejectsStatusRPC:
		s.consecutiveStatusTimeouts++
		s.probesUntilRecovered = steadyProbes
	case code == codes.OK:
		s.consecutiveStatusTimeouts = 0
		s.probesUntilRecovered = max(s.probesUntilRecovered-1, 0)
	default:
		s.consecutiveStatusTimeouts = 0
	}

	switch {
	case s.consecutiveMisses == 0 || s.health != healthNoResponse:
		s.lastContactAt = s.probedAt
		s.probesSinceContact = 0
	case s.lastContactAt.IsZero():
		s.lastContactAt = startedAt
		s.probesSinceContact = 1
	default:
		s.probesSinceContact++
	}
}

// recordHealth updates s from the result of a health check. s.err must already
// hold the result of the Status request that was sent with it.
func (s *probeState) recordHealth(health healthResult) {
	// Ignore a first NOT_SERVING result if Status succeeded, because the
	// defragmentation that caused it was short and is already over.
	s.healthReportsNotServing = health == healthNotServing && (s.err != nil || s.health == healthNotServing)
	s.health = health
	if s.err == nil {
		// Status succeeded, so recordStatus takes the member's role and leader from
		// that response instead of from the health check.
		return
	}

	switch health {
	case healthServing, healthNotServing, healthNoLeader:
		s.isLearner = false
		s.recordLeader(health != healthNoLeader)
	case healthLearner:
		s.isLearner = true
	case healthNoResponse, healthUnsupported, healthTLSRejected:
		// These results reveal neither the member's role nor whether it has a leader,
		// so the previous values are kept.
	}
}

// recordStatusRPCRejection records after a probe whether the endpoint is alive
// but rejects Parallax. It sets state.isBlockedByCertError for a TLS
// certificate error. It sets state.rejectsStatusRPC for that error too, and if
// the login has failed permanently or etcd has answered Status with an error.
func (c *endpointConn) recordStatusRPCRejection(state *probeState) {
	// A rejected certificate sometimes shows up as a reset connection. Once a
	// certificate has been rejected, any connection error is therefore treated as
	// another rejection.
	stillRejected := state.isBlockedByCertError && c.connectErr.Load() != nil
	state.isBlockedByCertError = state.err != nil && state.health != healthNoResponse &&
		(state.health == healthTLSRejected || stillRejected || c.hasCertificateError())

	switch {
	case state.isBlockedByCertError:
		state.rejectsStatusRPC = true
	case isNoResponse(state.err):
		state.rejectsStatusRPC = state.rejectsStatusRPC && state.consecutiveMisses < 2
	case status.Code(state.err) == codes.Aborted: // Parallax is not logged in
		problem := c.auth.loginProblem.Load()
		state.rejectsStatusRPC = problem != nil && problem.IsPermanent()
	default:
		state.rejectsStatusRPC = state.err != nil
	}
}

// recordStatus updates s from a successful Status response.
func (s *probeState) recordStatus(resp *pb.StatusResponse) {
	clusterID, memberID := resp.GetHeader().GetClusterId(), quorum.MemberID(resp.GetHeader().GetMemberId())
	if clusterID != s.clusterID || memberID != s.memberID {
		// A different member now responds at this URL.
		s.voters = nil
		s.leaderlessProbes = 0
		s.status = nil
	}

	prevCommitIndex := s.status.GetRaftIndex()
	s.appliedPrevCommit = prevCommitIndex > 0 && resp.GetRaftAppliedIndex() >= prevCommitIndex
	s.clusterID = clusterID
	s.memberID = memberID
	s.status = resp
	s.isLearner = resp.GetIsLearner()
	s.recordLeader(resp.GetLeader() != 0)
}

// recordLeader records whether the member had a leader in the last probe.
func (s *probeState) recordLeader(hasLeader bool) {
	switch {
	case hasLeader:
		s.leaderlessProbes = 0
	case s.leaderlessProbes == 0:
		s.leaderlessProbes = 1
		s.leaderlessSince = s.probedAt
	default:
		s.leaderlessProbes++
	}
}

// refreshVoters updates state.voters from the member's own list, once per
// epoch. It does so on every probe if the endpoint appears to be foreign,
// because a member can rejoin with an outdated list and catch up soon after.
func (c *endpointConn) refreshVoters(ctx context.Context, state *probeState) {
	epoch := c.epoch.Load()
	isNewEpoch := state.voterFetchConnEpoch != epoch
	if !isNewEpoch && !c.isForeign.Load() {
		return
	}
	if state.status.GetIsLearner() {
		return // learners reject MemberList
	}
	// If the request fails, keep a list that was read in the same epoch.
	if voters := c.fetchLocalVoters(ctx); voters != nil || isNewEpoch {
		state.voters = voters
		state.voterFetchConnEpoch = epoch
	}
}

// fetchLocalVoters returns the voters in the member's own list, or nil if it
// returns no valid list. The list identifies a member that lost its data
// directory: it may have its old IDs, but it lists only itself.
func (c *endpointConn) fetchLocalVoters(ctx context.Context) []routing.Voter {
	resp, err := pb.NewClusterClient(c.client).MemberList(ctx, &pb.MemberListRequest{})
	if err != nil || oversizedListReason(resp) != "" {
		return nil
	}
	return votersWithAddresses(resp.GetMembers())
}

// hasOnlyLocalMemberList reports whether the member runs etcd 3.3 or 3.4. These
// versions have no linearizable MemberList and always return their local copy.
func (s *probeState) hasOnlyLocalMemberList() bool {
	version := s.status.GetVersion()
	return strings.HasPrefix(version, "3.4.") || strings.HasPrefix(version, "3.3.")
}

// detectLoadBalancer opens new connections to the endpoint and checks that they
// all reach the member with the given ID. It returns the reason why the
// endpoint is unusable, or "" if it found none.
//
// An epoch has no meaning behind a load balancer, so such an endpoint receives
// clients but no shadow reads.
func (t *Tracker) detectLoadBalancer(ctx context.Context, c *endpointConn, memberID quorum.MemberID) string {
	for range loadBalancerTestConns {
		extra, err := t.conns.newEndpointConn(c.endpoint, t.cfg.timeUnit, c.auth)
		if err != nil {
			return err.Error()
		}
		extra.loopToken = c.loopToken
		resp, err := pb.NewMaintenanceClient(extra.client).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
		extra.close()
		if err != nil {
			// The member is busy or shutting down. It is safe to use the endpoint,
			// because the IDs in every response are checked anyway.
			return ""
		}
		if id := quorum.MemberID(resp.GetHeader().GetMemberId()); id != memberID {
			return fmt.Sprintf("the endpoint is a load balancer (members %s and %s both responded); "+
				"list the individual members in --endpoints", memberID, id)
		}
	}
	return ""
}

// isNoResponse reports whether err indicates that the member was unavailable or
// did not respond in time, rather than that it rejected the request.
func isNoResponse(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return true
	}
	return false
}
