package cluster

import (
	"context"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A failingConn fails every unary request with err.
type failingConn struct {
	unavailableConn
	err error
}

func (c failingConn) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	return c.err
}

// An overloaded member does not always get as far as the read: its health check
// or its Status request may time out first. It must not pass for a steady peer.
func TestProbeRead_OverloadedPeerPreventsDrain(t *testing.T) {
	type outcome struct {
		health             healthResult
		statusErr, readErr error
	}
	refused, timeout := rpctypes.ErrGRPCUserEmpty, status.Error(codes.DeadlineExceeded, "timeout")
	var (
		healthy    = outcome{healthServing, refused, refused}
		slowRead   = outcome{healthServing, refused, timeout}
		slowStatus = outcome{healthServing, timeout, nil}
		silent     = outcome{healthNoResponse, timeout, nil}
		leaderless = outcome{healthNoLeader, refused, nil}
	)
	probed := func(outcomes ...outcome) *endpointConn {
		c, state := &endpointConn{}, &probeState{}
		for _, o := range outcomes {
			c.client, state.health, state.err = failingConn{err: o.readErr}, o.health, o.statusErr
			state.updateMissCounts(state.probedAt)
			c.probeRead(t.Context(), state)
		}
		c.state.Store(state)
		return c
	}
	recovered := []outcome{silent}
	for range steadyProbes {
		recovered = append(recovered, healthy)
	}

	tests := []struct {
		name        string
		peers       []*endpointConn
		wantStalled bool
	}{
		{"steady peer", []*endpointConn{probed(healthy)}, true},
		{"steady peer and hung peer", []*endpointConn{probed(healthy), probed(silent)}, true},
		{"peer has recovered", []*endpointConn{probed(recovered...)}, true},
		{"peer has just timed out", []*endpointConn{probed(silent, healthy)}, false},
		{"election after a slow read", []*endpointConn{probed(slowRead, leaderless, healthy)}, false},
		{"another peer is slow", []*endpointConn{probed(healthy), probed(slowStatus)}, false},
	}
	for _, tt := range tests {
		c := probed(slowRead, slowRead)
		if got := c.hasStalledReads(c.state.Load(), tt.peers); got != tt.wantStalled {
			t.Errorf("%s: hasStalledReads() = %v, want %v", tt.name, got, tt.wantStalled)
		}
	}
}
