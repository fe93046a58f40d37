package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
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
// partition, the old connection could otherwise hang for minutes.
const missedProbesBeforeRedial = 5

// probeState holds what the probes and member list requests have shown about an
// endpoint. A stored probeState is immutable; updates store a modified copy.
type probeState struct {
	probedAt            time.Time // when the last probe ended; zero before the first
	err                 error     // the error of the last probe
	consecutiveMisses   int       // probes whose Status request got no response
	consecutiveFailures int       // probes whose Status request failed for any reason

	// liveness is the result of the connection-level check, which is meaningful
	// once two consecutive Status requests have received no response.
	liveness livenessResult
	// lastContactAt is when the endpoint last responded to Status or to the
	// liveness check. If it never has, it is the start of the first probe.
	lastContactAt      time.Time
	probesSinceContact int
	// endedEpochAtResponse is the value that endpointConn.endedEpoch had at the
	// start of the last probe that received a response.
	endedEpochAtResponse uint64

	status            *pb.StatusResponse // from the last successful probe
	statusRequestedAt time.Time
	clusterID         uint64
	memberID          quorum.MemberID
	// leaderlessProbes counts the consecutive Status responses that reported no
	// leader. leaderlessSince is the time of the first of them.
	leaderlessProbes int
	leaderlessSince  time.Time

	// caughtUpSince is the time since which the member has been caught up during
	// caughtUpEpoch, or zero if it is not. See updateCaughtUp.
	caughtUpSince time.Time
	caughtUpEpoch uint64

	voters      []routing.Voter // from the member's own list; nil if unknown
	votersEpoch uint64          // the epoch in which the probe requested voters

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

// probe sends a Status request to the endpoint and stores the result in
// c.state. If the previous probe got no response, it runs a liveness check
// concurrently, which distinguishes a slow member from a hung one without
// making the probe take longer.
func (t *Tracker) probe(ctx context.Context, c *endpointConn, timeout time.Duration) {
	startedAt := time.Now()
	probeCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	livenessCtx, cancelLiveness := context.WithCancel(probeCtx)
	defer cancelLiveness()

	prev, epoch, endedEpoch := c.state.Load(), c.epoch.Load(), c.endedEpoch.Load()
	next := *prev
	next.liveness = livenessNoResponse
	var livenessCheck sync.WaitGroup
	if prev.consecutiveMisses > 0 && t.cfg.NewConn == nil {
		livenessCheck.Go(func() {
			t.cfg.runWithRecover(func() { next.liveness = c.checkLiveness(livenessCtx) })
		})
	}
	resp, err := pb.NewMaintenanceClient(c.client).Status(probeCtx, &pb.StatusRequest{})
	responded := !isNoResponse(err)
	if responded {
		cancelLiveness() // any response, even an error, shows that the member is alive
	}
	livenessCheck.Wait()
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
	next.updateMissCounts(startedAt)
	if err != nil {
		next.consecutiveFailures++
		c.state.Store(&next)
		shouldRedial := next.consecutiveMisses > 0 && next.consecutiveMisses%missedProbesBeforeRedial == 0
		if netConn := c.netConn.Load(); netConn != nil && shouldRedial {
			_ = (*netConn).Close() // makes gRPC dial again
		}
		return
	}

	result := Response[*pb.StatusResponse]{Body: resp, Epoch: epoch, EpochChanged: c.epoch.Load() != epoch}
	next.consecutiveFailures = 0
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
	c.notifyStatusHandler(result, startedAt)
}

// updateMissCounts updates the counts of probes without a response, based on
// the probe that started at startedAt and has just ended.
func (s *probeState) updateMissCounts(startedAt time.Time) {
	if isNoResponse(s.err) {
		s.consecutiveMisses++
	} else {
		s.consecutiveMisses = 0
	}

	switch {
	case s.consecutiveMisses == 0 || s.liveness != livenessNoResponse:
		s.lastContactAt = s.probedAt
		s.probesSinceContact = 0
	case s.lastContactAt.IsZero():
		s.lastContactAt = startedAt
		s.probesSinceContact = 1
	default:
		s.probesSinceContact++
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

	switch {
	case resp.GetLeader() != 0:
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
	isNewEpoch := state.votersEpoch != epoch
	if !isNewEpoch && !c.isForeign.Load() {
		return
	}
	if state.status.GetIsLearner() {
		return // learners reject MemberList
	}
	// If the request fails, keep a list that was read in the same epoch.
	if voters := c.fetchLocalVoters(ctx); voters != nil || isNewEpoch {
		state.voters = voters
		state.votersEpoch = epoch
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

// A livenessResult describes how an endpoint reacted to a new connection on
// which no request was sent.
type livenessResult uint8

const (
	// livenessNoResponse means that the dial failed or no valid data arrived.
	livenessNoResponse livenessResult = iota
	// livenessHTTP2Ready means that the server sent its HTTP/2 SETTINGS, so the
	// member is slow rather than hung.
	livenessHTTP2Ready
	// livenessTLSRejected means that a server is listening, but one side did not
	// accept the TLS handshake.
	livenessTLSRejected
)

// checkLiveness opens a new connection and waits for the server's HTTP/2
// SETTINGS frame. A successful dial is not enough, because the kernel also
// accepts connections for a process that is stopped.
func (c *endpointConn) checkLiveness(ctx context.Context) livenessResult {
	netConn, err := c.dialContext(ctx, c.endpoint.Network(), c.endpoint.Address)
	if err != nil {
		return livenessNoResponse
	}
	defer netConn.Close()
	stop := context.AfterFunc(ctx, func() { _ = netConn.Close() })
	defer stop()

	rawConn := &readDetectingConn{Conn: netConn}
	conn, _, err := c.handshake(ctx, rawConn)
	switch {
	case errors.Is(err, errNoTLSConfig), err != nil && rawConn.receivedData.Load():
		return livenessTLSRejected
	case err != nil:
		return livenessNoResponse
	}

	const initialMaxFrameSize = 1 << 14 // the HTTP/2 limit until SETTINGS raise it
	framer := http2.NewFramer(conn, conn)
	framer.SetMaxReadFrameSize(initialMaxFrameSize)
	if _, err := conn.Write(c.prefaceWithLoopToken()); err != nil {
		return livenessNoResponse
	}
	frame, err := framer.ReadFrame()
	// With TLS 1.3, a server rejects the client certificate after the client has
	// completed its handshake.
	if TLSAlert(err) != "" {
		return livenessTLSRejected
	}
	if _, ok := frame.(*http2.SettingsFrame); !ok || err != nil {
		return livenessNoResponse
	}
	return livenessHTTP2Ready
}

// A readDetectingConn records whether any data has been read from it.
type readDetectingConn struct {
	net.Conn
	// receivedData is atomic because a canceled handshake can keep reading
	// briefly in another goroutine.
	receivedData atomic.Bool
}

func (c *readDetectingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.receivedData.Store(true)
	}
	return n, err
}
