package robustness

import (
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// requestGenerator generates random requests that use all options of etcd's KV
// API. It uses few keys, so that requests often touch the same ones.
type requestGenerator struct {
	*rand.Rand
	lastRevision int64 // the highest revision seen in a response
	lastLeaseID  int64 // the most recently granted lease

	// issue18667Fixed is set for etcd versions that have the fix for issue
	// 18667. On other versions, members really diverge if a write transaction
	// reads at a revision that is unavailable.
	issue18667Fixed bool
}

// pick returns one of the choices at random.
func pick[T any](g *requestGenerator, choices ...T) T { return choices[g.IntN(len(choices))] }

// oneIn returns true with probability 1/n.
func (g *requestGenerator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *requestGenerator) randomKey() []byte {
	return []byte(pick(g, "a", "a\x00", "ab", "b", "b/c", "c", "\x00", "\xff", "\xff\xff"))
}

// randomRangeEnd returns a range end for key, which may be absent, unbounded,
// or not greater than key.
func (g *requestGenerator) randomRangeEnd(key []byte) []byte {
	switch g.IntN(8) {
	case 0:
		return []byte{0}
	case 1:
		return append(slices.Clone(key), 0)
	case 2:
		return key
	case 3, 4:
		return g.randomKey()
	}
	return nil
}

// randomRevision returns a revision to read at: usually the latest, and
// otherwise an earlier, compacted, future or negative one.
func (g *requestGenerator) randomRevision() int64 {
	return pick(g, 0, 0, 0, 0, g.lastRevision, max(1, g.lastRevision-g.Int64N(20)), -1, 1, g.lastRevision+3)
}

func (g *requestGenerator) rangeRequest() *pb.RangeRequest {
	r := &pb.RangeRequest{
		Key: g.randomKey(), Revision: g.randomRevision(), Limit: pick[int64](g, 0, 0, 0, 1, 2, -1),
		Serializable: g.oneIn(2),
		KeysOnly:     g.oneIn(5), CountOnly: g.oneIn(8),
	}
	r.RangeEnd = g.randomRangeEnd(r.Key)
	if g.oneIn(3) {
		r.SortOrder, r.SortTarget = pb.RangeRequest_SortOrder(g.IntN(3)), pb.RangeRequest_SortTarget(g.IntN(5))
	}
	if g.oneIn(5) {
		bound := pick(g, &r.MinModRevision, &r.MaxModRevision, &r.MinCreateRevision, &r.MaxCreateRevision)
		*bound = max(1, g.lastRevision-g.Int64N(20))
	}
	return r
}

func (g *requestGenerator) putRequest() *pb.PutRequest {
	r := &pb.PutRequest{Key: g.randomKey(), Value: []byte(pick(g, "", "v", "w", string(g.randomKey()))),
		PrevKv: g.oneIn(2)}
	if g.oneIn(3) {
		r.Lease = g.lastLeaseID
	}
	if g.oneIn(8) {
		r.IgnoreValue, r.Value = true, nil
	}
	if g.oneIn(8) {
		r.IgnoreLease, r.Lease = true, 0
	}
	return r
}

func (g *requestGenerator) deleteRequest() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{Key: g.randomKey(), PrevKv: g.oneIn(2)}
	r.RangeEnd = g.randomRangeEnd(r.Key)
	return r
}

// txnRequest returns a random transaction with at most depth levels of nesting.
func (g *requestGenerator) txnRequest(depth int) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for range g.IntN(3) {
		c := &pb.Compare{Key: g.randomKey(), Result: pb.Compare_CompareResult(g.IntN(4))}
		switch g.IntN(4) {
		case 0:
			c.Target = pb.Compare_VERSION
			c.TargetUnion = &pb.Compare_Version{Version: g.Int64N(3)}
		case 1:
			c.Target = pb.Compare_MOD
			c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.lastRevision - g.Int64N(5)}
		case 2:
			c.Target = pb.Compare_VALUE
			c.TargetUnion = &pb.Compare_Value{Value: []byte("v")}
		case 3:
			c.Target = pb.Compare_LEASE
			c.TargetUnion = &pb.Compare_Lease{Lease: g.lastLeaseID}
		}
		if g.oneIn(4) {
			c.RangeEnd = g.randomRangeEnd(c.Key)
		}
		r.Compare = append(r.Compare, c)
	}
	writes := !g.oneIn(4)
	r.Success, r.Failure = g.txnOps(depth, writes), g.txnOps(depth, writes)
	return r
}

// txnOps returns the operations of one branch of a transaction. They are all
// reads unless writes is true.
func (g *requestGenerator) txnOps(depth int, writes bool) (ops []*pb.RequestOp) {
	for range g.IntN(4) {
		switch n := g.IntN(8); {
		case n < 3 && writes:
			put := g.putRequest()

			// Using these options on a key that the same transaction has
			// deleted crashes every member (3.7.3: index out of range in
			// txn.put).
			put.IgnoreValue, put.IgnoreLease = false, false
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		case n < 5 && writes:
			ops = append(ops, &pb.RequestOp{
				Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.deleteRequest()},
			})
		case n == 5 && depth > 1 && writes:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txnRequest(depth - 1)}})
		default:
			get := g.rangeRequest()
			if writes && !g.issue18667Fixed {
				get.Revision = 0
			}
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get}})
		}
	}
	return ops
}

func (g *requestGenerator) watchRequest() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{Key: g.randomKey(), PrevKv: g.oneIn(2),
		Fragment: g.oneIn(2), ProgressNotify: g.oneIn(2)}
	r.RangeEnd = g.randomRangeEnd(r.Key)
	if g.oneIn(2) {
		r.StartRevision = max(1, g.lastRevision-g.Int64N(20))
	}
	if g.oneIn(4) {
		r.Filters = []pb.WatchCreateRequest_FilterType{pick(g, pb.WatchCreateRequest_NOPUT,
			pb.WatchCreateRequest_NODELETE)}
	}
	return r
}
