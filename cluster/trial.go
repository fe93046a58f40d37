package cluster

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A Trial is a client's transaction without its writes, and with only its reads at explicit revisions.
type Trial struct {
	Compare          []*pb.Compare
	Success, Failure []*pb.RangeRequest
	// Token is the client's auth token, or empty if it has sent none.
	Token string
	// IsSerializable lets the member answer without asking a quorum, and so possibly from an old state.
	IsSerializable bool
}

var errCannotActAsClient = errors.New("the trial cannot be sent with the client's identity")

// clientTokenKey is the context key of a token that replaces Parallax's own.
type clientTokenKey struct{}

// NeedsTrials reports whether some member may have etcd issue 18667. It does no I/O, and does not need the
// member list, which Parallax may not be allowed to read.
func (t *Tracker) NeedsTrials() bool {
	return slices.ContainsFunc(t.probers.all(), func(p *prober) bool {
		return !ParseVersion(p.state.Load().status.GetVersion()).AtLeast("3.7.0")
	})
}

// canTry reports whether a read-only transaction is known not to crash the server on s.conn.
func (s *probeState) canTry() bool {
	// The version is unknown if Status needs a user, which it does only in releases that have the fixes.
	isStatusDenied := s.statusConn != s.conn && s.last.problem.Cause == CauseCredentialsRejected
	return s.conn != nil && (s.conn.canBatch.Load() || isStatusDenied)
}

// Try sends trial to ep as a read-only transaction, and returns etcd's error. Its reads only count their
// keys, so they touch no record. They keep their ranges, for which etcd checks the permissions.
//
// The error reveals the result of the comparisons to the client. The trial is therefore sent with the
// client's permissions, never with Parallax's own.
func (t *Tracker) Try(ctx context.Context, ep endpoint.Endpoint, trial Trial) error {
	p := t.probers.at(ep)
	if p == nil {
		return errNotConnected
	}

	state := p.state.Load()
	switch {
	case !state.canTry():
		return ErrBatchUnsupported
	case trial.Token == "" && t.cfg.HasRelayCertificate && len(trial.Compare) > 0:
		return errCannotActAsClient // without a token, etcd takes the user from the certificate
	}

	req := &pb.TxnRequest{
		Compare: trial.Compare, Success: trial.countsOf(trial.Success), Failure: trial.countsOf(trial.Failure),
	}
	ctx = context.WithValue(ctx, clientTokenKey{}, trial.Token)
	return state.conn.Invoke(ctx, pb.KV_Txn_FullMethodName, req, &pb.TxnResponse{})
}

func (t Trial) countsOf(reads []*pb.RangeRequest) (ops []*pb.RequestOp) {
	for _, read := range reads {
		count := &pb.RangeRequest{
			Key: read.GetKey(), RangeEnd: read.GetRangeEnd(), Revision: read.GetRevision(),
			CountOnly: true, Serializable: t.IsSerializable,
		}
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: count}})
	}
	return ops
}
