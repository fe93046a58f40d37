package cluster

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// An applyStallProbeState holds the results of the anonymous reads that
// detect a stalled member when Parallax has no user.
//
// A member rejects an anonymous Status request at once, even during a
// defragmentation. It rejects an anonymous linearizable read too, but only
// after it has applied all committed entries. That read therefore times out on
// a defragmenting member as soon as any client writes to the cluster.
type applyStallProbeState struct {
	consecutiveTimeouts int // consecutive probes whose read timed out
	// probesUntilRecovered is the number of reads that must still complete without
	// a timeout before recentReadsReturnedInTime can be true. It is reset to
	// steadyProbes when a read or a Status request times out.
	probesUntilRecovered      int
	recentReadsReturnedInTime bool // the read was answered, and none has timed out recently
}

// probeRead sends an anonymous read if the endpoint is serving but has refused
// Status because Parallax has no user, and updates state.applyStallProbe. state
// must already hold the results of the health check and of the Status request.
func (c *endpointConn) probeRead(ctx context.Context, state *probeState) {
	if state.health != healthServing || !isEtcdError(state.err, rpctypes.ErrGRPCUserEmpty) {
		// The anonymous read that detects a stall is sent only to a serving member
		// that rejects Status for lack of a user. Discard the results of earlier
		// reads, but keep the recovery countdown, and restart it if Status timed out.
		// An overloaded member may fail the probe before a read is sent, and must not
		// count as recovered as soon as it responds to one read.
		state.applyStallProbe = applyStallProbeState{probesUntilRecovered: state.applyStallProbe.probesUntilRecovered}
		if state.consecutiveStatusTimeouts > 0 {
			state.applyStallProbe.probesUntilRecovered = steadyProbes
		}
		return
	}

	_, err := pb.NewKVClient(c.client).Range(ctx, &pb.RangeRequest{Key: []byte(nonexistentKey), CountOnly: true})
	// Any error after ctx has ended also counts as a timeout. The member applies
	// the same deadline, and may be the first to report it, with a code other than
	// DeadlineExceeded.
	if status.Code(err) == codes.DeadlineExceeded || err != nil && ctx.Err() != nil {
		state.applyStallProbe = applyStallProbeState{
			consecutiveTimeouts:  state.applyStallProbe.consecutiveTimeouts + 1,
			probesUntilRecovered: steadyProbes,
		}
		return
	}
	remaining := max(state.applyStallProbe.probesUntilRecovered-1, 0)
	state.applyStallProbe = applyStallProbeState{
		probesUntilRecovered: remaining, recentReadsReturnedInTime: remaining == 0 && !isNoResponse(err),
	}
}

// hasStalledReads reports whether the endpoint's anonymous reads keep timing
// out, while no other endpoint is slow and at least one serves them reliably.
// It replaces [probeState.isStalledOnStatusRPC] for an endpoint that rejects
// Status because Parallax has no user. The cluster of such an endpoint is
// unknown, so it is compared with all other endpoints.
func (c *endpointConn) hasStalledReads(state *probeState, connsToCompare []*endpointConn) bool {
	if state.applyStallProbe.consecutiveTimeouts < 2 {
		return false
	}
	hasSteadyPeer := false
	for _, other := range connsToCompare {
		if other == c {
			continue
		}
		peer := other.state.Load()
		if peer.applyStallProbe.consecutiveTimeouts > 0 || peer.isSlow() {
			return false
		}
		hasSteadyPeer = hasSteadyPeer || peer.applyStallProbe.recentReadsReturnedInTime
	}
	return hasSteadyPeer
}
