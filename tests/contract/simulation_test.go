package contract

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/simtest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// numRandomRequests is the number of random requests that are sent per etcd version.
const numRandomRequests = 2000

// TestSimulation_MatchesRealEtcd sends the same random requests to etcd and to the
// simulated cluster in shadow/simtest, and compares the responses.
func TestSimulation_MatchesRealEtcd(t *testing.T) {
	parallelUnlessShort(t)
	for _, version := range []string{binary.Etcd36, binary.Etcd37} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			// The requests are sent one at a time, so each write would wait for a sync of its own.
			etcdCluster := cluster.StartT(t, cluster.Options{Version: version, Size: 1, NoFsync: true})
			etcd, err := grpc.NewClient(
				"passthrough:///"+strings.TrimPrefix(etcdCluster.Members[0].ClientURL, "http://"),
				grpc.WithTransportCredentials(insecure.NewCredentials()))
			require.NoError(t, err)
			defer func() { _ = etcd.Close() }()

			seed := testutil.Seed(rand.Uint64())
			t.Log("seed", seed)
			simulated := simtest.New(seed, 1)
			simulated.Version = version
			model := simulated.ConnectClient(simulated.URLs()[0])

			baseRevision := alignRevisions(t, etcd, model)
			gen := requestGenerator{
				Rand:          rand.New(rand.NewPCG(seed, 0)),
				baseRevision:  baseRevision,
				allowKeysOnly: version != binary.Etcd37,
			}
			for n := range numRandomRequests {
				c := gen.nextCall()
				want, got := c.invoke(t.Context(), etcd), c.invoke(t.Context(), model)
				if want != got {
					t.Fatalf("call %d, %s %v:\netcd  %s\nmodel %s", n, c.method, c.request, want, got)
				}
			}
		})
	}
}

// alignRevisions deletes all keys from etcd and advances the model to the same
// revision, which it returns.
func alignRevisions(t *testing.T, etcd, model grpc.ClientConnInterface) int64 {
	deleteAll := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	deleted, err := pb.NewKVClient(etcd).DeleteRange(t.Context(), deleteAll)
	require.NoError(t, err)

	kv := pb.NewKVClient(model)
	for revision := int64(1); revision < deleted.Header.Revision; {
		put, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("x")})
		require.NoError(t, err)
		revision = put.Header.Revision
		if revision == deleted.Header.Revision-1 {
			_, err := kv.DeleteRange(t.Context(), deleteAll)
			require.NoError(t, err)
			break
		}
	}
	return deleted.Header.Revision
}

// rpcCall is a request to a gRPC method, together with an empty message of the
// response type.
type rpcCall struct {
	method            string
	request, response proto.Message
}

// invoke sends the request and returns the response or error as a string that
// does not depend on the identity of the member.
func (c rpcCall) invoke(ctx context.Context, conn grpc.ClientConnInterface) string {
	resp := c.response.ProtoReflect().New().Interface()
	if err := conn.Invoke(ctx, c.method, c.request, resp); err != nil {
		return fmt.Sprintf("%v: %s", status.Code(err), status.Convert(err).Message())
	}
	clearMemberIdentity(resp.ProtoReflect())
	if leases, ok := resp.(*pb.LeaseLeasesResponse); ok {
		slices.SortFunc(leases.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(resp)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%x %v", b, resp)
}

// clearMemberIdentity zeroes the cluster ID, member ID and Raft term in every
// response header within m.
func clearMemberIdentity(m protoreflect.Message) {
	if h, ok := m.Interface().(*pb.ResponseHeader); ok {
		h.ClusterId, h.MemberId, h.RaftTerm = 0, 0, 0
		return
	}
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.IsList() && f.Message() != nil:
			for i := range v.List().Len() {
				clearMemberIdentity(v.List().Get(i).Message())
			}
		case f.Message() != nil:
			clearMemberIdentity(v.Message())
		}
		return true
	})
}

// requestGenerator generates random KV and lease requests, including some that
// etcd rejects.
type requestGenerator struct {
	*rand.Rand

	// baseRevision is the revision of the store before the first request.
	baseRevision int64

	// allowKeysOnly enables keys-only reads. etcd 3.7 omits the lease from
	// their results (etcd issue 22209), which the model does not.
	allowKeysOnly bool
}

// randomKey returns one of a dozen keys or, rarely, an invalid empty key.
func (g requestGenerator) randomKey() []byte {
	if g.IntN(200) == 0 {
		return nil
	}
	return fmt.Appendf(nil, "k%d", g.IntN(12))
}

// randomRangeEnd returns no range end, "\x00" for an unbounded range, or a
// random key, which may sort before the start of the range.
func (g requestGenerator) randomRangeEnd() []byte {
	switch g.IntN(6) {
	case 0:
		return []byte{0}
	case 1, 2:
		return fmt.Appendf(nil, "k%d", g.IntN(12))
	}
	return nil
}

func (g requestGenerator) randomValue() []byte { return fmt.Appendf(nil, "%d", g.IntN(50)) }

// randomLeaseID usually returns 0, for no lease, and otherwise a small ID that
// may not exist.
func (g requestGenerator) randomLeaseID() int64 { return int64(max(0, g.IntN(20)-14)) }

// oneIn returns true with probability 1/n.
func (g requestGenerator) oneIn(n int) bool { return g.IntN(n) == 0 }

// randomRevision usually returns 0, for the latest revision, and otherwise one
// that may be valid, compacted or in the future.
func (g requestGenerator) randomRevision() int64 {
	if g.IntN(4) > 0 {
		return 0
	}
	return g.baseRevision + g.Int64N(numRandomRequests) - 100
}

func (g requestGenerator) rangeRequest() *pb.RangeRequest {
	r := &pb.RangeRequest{
		Key: g.randomKey(), RangeEnd: g.randomRangeEnd(), Revision: g.randomRevision(), Serializable: g.oneIn(2),
		Limit:    int64(max(0, g.IntN(10)-5)),
		KeysOnly: g.oneIn(8) && g.allowKeysOnly, CountOnly: g.oneIn(8),
	}
	if g.oneIn(4) {
		r.SortTarget, r.SortOrder = pb.RangeRequest_SortTarget(g.IntN(5)), pb.RangeRequest_SortOrder(g.IntN(3))
		if r.SortTarget == pb.RangeRequest_VERSION || r.SortTarget == pb.RangeRequest_VALUE ||
			r.SortTarget == pb.RangeRequest_CREATE || r.SortTarget == pb.RangeRequest_MOD {
			// etcd does not guarantee the order of ties, so read a single key.
			r.RangeEnd, r.Limit = nil, 0
		}
	}
	if g.oneIn(8) {
		r.MinModRevision, r.MaxCreateRevision = g.randomRevision(), g.randomRevision()
	}
	return r
}

func (g requestGenerator) putRequest() *pb.PutRequest {
	return &pb.PutRequest{
		Key:         g.randomKey(),
		Value:       g.randomValue(),
		Lease:       g.randomLeaseID(),
		PrevKv:      g.oneIn(4),
		IgnoreValue: g.oneIn(16),
		IgnoreLease: g.oneIn(16),
	}
}

func (g requestGenerator) deleteRequest() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.randomKey(), RangeEnd: g.randomRangeEnd(), PrevKv: g.oneIn(2)}
}

// txnRequest returns a random transaction. depth is the number of transactions
// that enclose it.
func (g requestGenerator) txnRequest(depth int) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for range g.IntN(3) {
		c := &pb.Compare{Key: g.randomKey(), Target: pb.Compare_CompareTarget(g.IntN(5)),
			Result: pb.Compare_CompareResult(g.IntN(4))}
		if g.oneIn(4) {
			c.RangeEnd = g.randomRangeEnd()
		}
		switch c.Target {
		case pb.Compare_VERSION:
			c.TargetUnion = &pb.Compare_Version{Version: int64(g.IntN(4))}
		case pb.Compare_CREATE:
			c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.randomRevision()}
		case pb.Compare_MOD:
			c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.randomRevision()}
		case pb.Compare_VALUE:
			c.TargetUnion = &pb.Compare_Value{Value: g.randomValue()}
		case pb.Compare_LEASE:
			c.TargetUnion = &pb.Compare_Lease{Lease: g.randomLeaseID()}
		}
		r.Compare = append(r.Compare, c)
	}
	for range g.IntN(4) {
		r.Success = append(r.Success, g.txnOp(depth))
	}
	for range g.IntN(3) {
		r.Failure = append(r.Failure, g.txnOp(depth))
	}
	return r
}

// txnOp returns a random operation for a transaction at the given nesting
// depth.
func (g requestGenerator) txnOp(depth int) *pb.RequestOp {
	switch n := g.IntN(10); {
	case n < 3:
		r := g.rangeRequest()

		// Most explicit revisions would fail the whole transaction.
		if g.IntN(8) > 0 {
			r.Revision = 0
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
	case n < 7:
		p := g.putRequest()
		p.IgnoreValue, p.IgnoreLease = false, false
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: p}}
	case n < 9 || depth > 2:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.deleteRequest()}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txnRequest(depth + 1)}}
}

// nextCall returns a random request together with its method.
func (g requestGenerator) nextCall() rpcCall {
	switch n := g.IntN(100); {
	case n < 30:
		return rpcCall{pb.KV_Range_FullMethodName, g.rangeRequest(), &pb.RangeResponse{}}
	case n < 55:
		return rpcCall{pb.KV_Put_FullMethodName, g.putRequest(), &pb.PutResponse{}}
	case n < 62:
		return rpcCall{pb.KV_DeleteRange_FullMethodName, g.deleteRequest(), &pb.DeleteRangeResponse{}}
	case n < 88:
		return rpcCall{pb.KV_Txn_FullMethodName, g.txnRequest(0), &pb.TxnResponse{}}
	case n < 92:
		return rpcCall{pb.Lease_LeaseGrant_FullMethodName,
			&pb.LeaseGrantRequest{ID: 1 + int64(g.IntN(6)), TTL: 600},
			&pb.LeaseGrantResponse{}}
	case n < 95:
		return rpcCall{pb.Lease_LeaseRevoke_FullMethodName,
			&pb.LeaseRevokeRequest{ID: 1 + int64(g.IntN(6))},
			&pb.LeaseRevokeResponse{}}
	case n < 98:
		return rpcCall{pb.Lease_LeaseLeases_FullMethodName, &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}}
	}
	return rpcCall{pb.KV_Compact_FullMethodName,
		&pb.CompactionRequest{Revision: g.baseRevision + g.Int64N(numRandomRequests)},
		&pb.CompactionResponse{}}
}
