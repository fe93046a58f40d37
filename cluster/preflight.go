package cluster

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A Preflight is a client's transaction without its writes, and with only the reads that could fail.
type Preflight struct {
	Compare          []*pb.Compare
	Success, Failure []*pb.RangeRequest
	// Token is the client's auth token, or empty if it has sent none.
	Token string
	// IsSerializable lets the member answer without asking a quorum, and so possibly from an old state.
	IsSerializable bool
}

var errCannotActAsClient = errors.New("the preflight cannot be sent with the client's identity")

// clientTokenKey is the context key of a token that replaces Parallax's own.
type clientTokenKey struct{}

// NeedsPreflights reports whether some member may have etcd issue 18667. It does no I/O, and does not need the
// member list, which Parallax may not be allowed to read.
func (t *Tracker) NeedsPreflights() bool {
	return slices.ContainsFunc(t.probers.all(), func(p *prober) bool {
		return !ParseVersion(p.state.Load().status.GetVersion()).AtLeast("3.7.0")
	})
}

// canPreflight reports whether a read-only transaction is known not to crash the server on s.conn.
func (s *probeState) canPreflight() bool {
	// The version is unknown if Status needs a user, which it does only in releases that have the fixes.
	isStatusDenied := s.statusConn != s.conn && s.last.problem.Cause == CauseCredentialsRejected
	return s.conn != nil && (s.conn.canBatch.Load() || isStatusDenied)
}

// SendPreflight sends preflight to ep as a read-only transaction, and returns etcd's error. Its reads only count their
// keys, so they touch no record. They keep their ranges, for which etcd checks the permissions.
//
// The error reveals the result of the comparisons to the client. The preflight is therefore sent with the
// client's permissions, never with Parallax's own.
func (t *Tracker) SendPreflight(ctx context.Context, ep endpoint.Endpoint, preflight Preflight) error {
	p := t.probers.at(ep)
	if p == nil {
		return errNotConnected
	}

	state := p.state.Load()
	switch {
	case !state.canPreflight():
		return ErrBatchUnsupported
	case preflight.Token == "" && t.cfg.HasRelayCertificate && len(preflight.Compare) > 0:
		return errCannotActAsClient // without a token, etcd takes the user from the certificate
	}

	req := &pb.TxnRequest{
		Compare: preflight.Compare,
		Success: preflight.countsOf(preflight.Success),
		Failure: preflight.countsOf(preflight.Failure),
	}
	ctx = context.WithValue(ctx, clientTokenKey{}, preflight.Token)
	return state.conn.Invoke(ctx, pb.KV_Txn_FullMethodName, req, &pb.TxnResponse{})
}

func (t Preflight) countsOf(reads []*pb.RangeRequest) (ops []*pb.RequestOp) {
	for _, read := range reads {
		count := &pb.RangeRequest{
			Key: read.GetKey(), RangeEnd: read.GetRangeEnd(), Revision: read.GetRevision(),
			CountOnly: true, Serializable: t.IsSerializable,
		}
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: count}})
	}
	return ops
}
