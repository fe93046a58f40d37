package compare

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/internal/backoff"
)

// A compareFixture is a Comparer for three fake members with scripted responses.
type compareFixture struct {
	*Comparer
	cluster *etcdtest.Cluster
	members []*cluster.Member

	mu sync.Mutex
	// requests holds the Range requests that each member has received.
	requests [][]*pb.RangeRequest
}

// A rangeHandler serves the Range requests of a fake member. n is the number of
// requests that the member has received, including this one.
type rangeHandler func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error)

func newCompareFixture(t *testing.T) *compareFixture {
	f := &compareFixture{requests: make([][]*pb.RangeRequest, 3)}
	f.Comparer, f.cluster, f.members = newTestComparer(t, RateLimit{ReadsPerSecond: 1e6, BytesPerSecond: 1e9})
	return f
}

// firstMemberRequests returns the Range requests that the first member has
// received.
func (f *compareFixture) firstMemberRequests() []*pb.RangeRequest {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.requests[0])
}

// setRangeHandler makes handler serve all Range requests to member i.
func (f *compareFixture) setRangeHandler(i int, handler rangeHandler) {
	f.cluster.Members[i].Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			f.mu.Lock()
			f.requests[i] = append(f.requests[i], req)
			n := len(f.requests[i])
			f.mu.Unlock()
			return handler(n, req)
		}
	})
}

// setRecords makes member i store the given records, which must be sorted.
func (f *compareFixture) setRecords(i int, kvs ...*mvccpb.KeyValue) {
	f.setRangeHandler(i, serveRecords(kvs...))
}

// serveRecords returns a handler that behaves like an etcd member that stores
// the given records, which must be sorted by key.
func serveRecords(kvs ...*mvccpb.KeyValue) rangeHandler {
	return func(_ int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
		return etcdtest.ServeKVs(kvs...)(context.Background(), req)
	}
}

func newRecord(key, value string, modRevision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            []byte(key),
		Value:          []byte(value),
		CreateRevision: 3,
		ModRevision:    modRevision,
		Version:        1,
	}
}

func (f *compareFixture) compareAllMembers(t *testing.T, r Range, opts Options) Result {
	return f.Compare(t.Context(), f.members, r, opts)
}

var rangeAToC = Range{Key: []byte("a"), End: []byte("c"), Revision: 7}

func TestCompare_RereadsOnlyMismatchedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.setRecords(0, newRecord("a", "x", 3), newRecord("b", "x", 4))
		f.setRecords(1, newRecord("a", "x", 3), newRecord("b", "x", 4))
		f.setRecords(2, newRecord("a", "x", 3), newRecord("b", "y", 4))

		res := f.compareAllMembers(t, rangeAToC, Options{})
		if res.Verdict != divergence.Divergent || len(res.Differences) != 1 {
			t.Fatalf("got %+v, want one divergent key", res)
		}
		d := res.Differences[0]
		require.Equal(t, "b", string(d.Key))
		require.False(t, d.DiffersOnlyInRevisions(), "got %+v, want a different value", d)
		require.Equal(t, int64(7), d.Revision)
		reread := f.firstMemberRequests()[1]
		assert.Equal(t, "b", string(reread.GetKey()))
		assert.Empty(t, reread.GetRangeEnd())
		assert.Equal(t, int64(7), reread.GetRevision())
	})
}

// Two keys differ, so the confirming read and the read that classifies them
// both cover a range. Any number of keys may have been written there since.
func TestCompare_LimitsEveryRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, limit := range []int64{0, 10} {
			f := newCompareFixture(t)
			f.setRecords(0, newRecord("a", "x", 3), newRecord("b", "x", 4))
			f.setRecords(1, newRecord("a", "x", 3), newRecord("b", "x", 4))
			f.setRecords(2, newRecord("a", "y", 3), newRecord("b", "y", 4))

			res := f.compareAllMembers(t, rangeAToC, Options{Limit: limit})
			requests := f.firstMemberRequests()
			if len(res.Differences) != 2 || len(requests) != 3 {
				t.Fatalf("got %d differences in %d reads, want 2 in 3", len(res.Differences), len(requests))
			}
			for i, req := range requests {
				assert.Positive(t, req.GetLimit(), "read %d with Options.Limit %d", i+1, limit)
				if limit > 0 {
					assert.LessOrEqual(t, req.GetLimit(), limit, "read %d with Options.Limit %d", i+1, limit)
				}
			}
		}
	})
}

func TestCompare_ReadsMembersInOrderOfID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		var order []int
		for i := range f.members {
			f.setRangeHandler(i, func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				f.mu.Lock()
				defer f.mu.Unlock()
				order = append(order, i)
				return serveRecords()(n, req)
			})
		}
		f.members = slices.Clone(f.members) // the tracker reads the original
		slices.Reverse(f.members)
		// The first member has been slow, so it is read last.
		f.throttleFor(1).recordLatency(backoff.SlowThreshold, OK, time.Now())
		f.compareAllMembers(t, rangeAToC, Options{IgnoreBackoff: true})

		f.mu.Lock()
		defer f.mu.Unlock()
		if want := []int{1, 2, 0}; !slices.Equal(order, want) {
			t.Errorf("members were read in the order %v, want %v", order, want)
		}
	})
}

func TestCompare_ReportsMismatchBeforeAllMembersRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		notified := make(chan struct{})
		f.OnMismatch = sync.OnceFunc(func() { close(notified) })
		f.setRecords(0, newRecord("a", "x", 3), newRecord("b", "x", 4))
		f.setRecords(1, newRecord("a", "x", 3), newRecord("b", "y", 4), newRecord("bb", "x", 5))
		f.setRangeHandler(2, func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			select {
			case <-notified:
			case <-time.After(f.ReadTimeout / 2):
				t.Error("the mismatch was not reported before the last member responded")
			}
			return serveRecords()(n, req)
		})
		f.compareAllMembers(t, rangeAToC, Options{})
	})
}

// A member that returns different data on the second read is no evidence of
// divergence. A confirmed divergence on another key is still reported.
func TestCompare_IgnoresRecordThatChangesOnReread(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.setRecords(0, newRecord("a", "x", 3))
		f.setRecords(1, newRecord("a", "x", 3))
		f.setRangeHandler(2, func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			return serveRecords(newRecord("a", fmt.Sprint(n), 3))(n, req)
		})
		res := f.compareAllMembers(t, rangeAToC, Options{})
		if res.Verdict != divergence.Inconclusive || res.Reason != ChangedOnReread {
			t.Fatalf("got %+v, want an inconclusive result with reason %s", res, ChangedOnReread)
		}

		f.setRecords(1, newRecord("a", "x", 3), newRecord("b", "missing on other members", 5))
		res = f.compareAllMembers(t, rangeAToC, Options{})
		require.Equal(t, divergence.Divergent, res.Verdict, "%+v", res)
		require.Equal(t, ChangedOnReread, res.Reason)
		require.Len(t, res.Differences, 1)
		require.Equal(t, "b", string(res.Differences[0].Key))
	})
}

// After a member skips a log entry, the members store later writes at different
// revisions. This must be recognized even if a member is slow, and so is in
// backoff after its first response.
func TestCompare_ClassifiesRevisionSkew(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		writtenAt := func(modRevision int64) rangeHandler {
			return func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				if req.GetRevision() < modRevision {
					return serveRecords()(n, req)
				}
				return serveRecords(newRecord("a", "x", modRevision))(n, req)
			}
		}
		for _, latency := range []time.Duration{0, backoff.SlowThreshold} {
			f := newCompareFixture(t)
			f.setRangeHandler(0, writtenAt(7))
			f.setRangeHandler(1, writtenAt(7))
			f.setRangeHandler(2, func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				time.Sleep(latency)
				return writtenAt(8)(n, req)
			})

			res := f.compareAllMembers(t, rangeAToC, Options{})
			require.Equal(t, divergence.Divergent, res.Verdict, "with latency %v: %+v", latency, res)
			require.True(t, res.Differences[0].DiffersOnlyInRevisions(), "with latency %v: %+v", latency, res)
			require.Equal(t, int64(10), res.Differences[0].Revision, "with latency %v: %+v", latency, res)
		}
	})
}

// Keys after the end of a truncated response cannot be compared.
func TestCompare_EndsAtShortestResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.setRecords(0, newRecord("a", "x", 3), newRecord("b", "x", 4))
		f.setRecords(1, newRecord("a", "x", 3), newRecord("b", "x", 4))
		f.setRecords(2, newRecord("a", "x", 3), newRecord("aa", "extra", 4), newRecord("b", "x", 4))
		res := f.compareAllMembers(t, rangeAToC, Options{Limit: 2})
		require.Equal(t, divergence.Divergent, res.Verdict, "%+v", res)
		require.Equal(t, "aa\x00", string(res.Range.End), "the comparison must end with the divergent key")
		require.Len(t, res.Differences, 1)
		require.Equal(t, "aa", string(res.Differences[0].Key))

		f.setRangeHandler(2, func(int, *pb.RangeRequest) (*pb.RangeResponse, error) {
			return &pb.RangeResponse{Count: 5}, nil
		})
		res = f.compareAllMembers(t, rangeAToC, Options{Limit: 2})
		if res.Verdict != divergence.Inconclusive || res.Reason != InvalidResponse.Reason() {
			t.Fatalf("got %+v, want a response with a count but no records to be invalid", res)
		}
	})
}

func TestCompare_ComparesMetadataOfOversizedValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		largeValue := bytes.Repeat([]byte{1}, cluster.MaxResponseBytes)
		oversizedRecord := func(modRevision int64) *mvccpb.KeyValue {
			kv := newRecord("a", "", modRevision)
			kv.Value = largeValue
			return kv
		}
		singleKey := Range{Key: []byte("a"), Revision: 7}

		for i := range 3 {
			f.setRecords(i, oversizedRecord(4))
		}
		res := f.compareAllMembers(t, singleKey, Options{})
		if res.Verdict != divergence.Inconclusive || res.Reason != ResourceExhausted.Reason() {
			t.Fatalf("got %+v, want an inconclusive result, because the values were not read", res)
		}

		f.setRecords(1, oversizedRecord(5))
		res = f.compareAllMembers(t, singleKey, Options{})
		if res.Verdict != divergence.Divergent || res.Differences[0].Fields != divergence.FieldModRevision {
			t.Fatalf("got %+v, want a divergent mod revision", res)
		}

		f.setRecords(1)
		rangeAToB := Range{Key: []byte("a"), End: []byte("b"), Revision: 7}
		res = f.compareAllMembers(t, rangeAToB, Options{KeysOnly: true, Limit: 1})
		if res.Verdict != divergence.Divergent || res.Differences[0].Fields != divergence.FieldPresence {
			t.Fatalf("got %+v, want a missing key", res)
		}
	})
}

// A single key can be almost as large as a request, so a range that is bounded
// by two such keys cannot be requested.
func TestCompare_ConfirmsOnlyFirstOfTwoHugeKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		hugeKey := func(suffix string) string { return strings.Repeat("k", 1<<20) + suffix }
		records := []*mvccpb.KeyValue{newRecord(hugeKey("1"), "x", 3), newRecord(hugeKey("2"), "x", 3)}
		f.setRecords(0, records...)
		f.setRecords(1, records...)
		f.setRecords(2)

		res := f.compareAllMembers(t, Range{Key: []byte("k"), End: []byte("l"), Revision: 7}, Options{})
		require.Equal(t, divergence.Divergent, res.Verdict)
		// Keep the huge keys out of the failure messages.
		numDifferences, endsAfterFirstKey := len(res.Differences), string(res.Range.End) == hugeKey("1")+"\x00"
		require.Equal(t, 1, numDifferences)
		require.True(t, endsAfterFirstKey, "got a range end of %d bytes", len(res.Range.End))
	})
}

func TestCompare_OversizedResponseDoesNotHideOtherDivergence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.setRangeHandler(0, func(n int, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if !req.GetKeysOnly() {
				return nil, status.Error(codes.ResourceExhausted, "too large")
			}
			return serveRecords(newRecord("a", "x", 3))(n, req)
		})
		f.setRecords(1, newRecord("a", "x", 3))
		f.setRecords(2, newRecord("a", "y", 3))

		res := f.compareAllMembers(t, Range{Key: []byte("a"), Revision: 7}, Options{})
		if res.Verdict != divergence.Divergent || res.Differences[0].Fields != divergence.FieldValue {
			t.Errorf("got %+v, want a divergent value", res)
		}
	})
}

func TestCompareAtIndex_ReadsEachMemberAtItsOwnRevision(t *testing.T) {
	for name, isSecondMemberDown := range map[string]bool{"all respond": false, "one is unreachable": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newCompareFixture(t)
				revisions := cluster.RevisionsAtIndex{}
				for i, m := range f.members {
					f.setRecords(i, newRecord("b", "", 4))
					revisions[m.ID] = cluster.ConnRevision{Conn: m.Conn(), Revision: 10}
				}
				f.cluster.Members[2].Update(func(m *etcdtest.Member) { m.Revision = 11 })
				revisions[3] = cluster.ConnRevision{Conn: f.members[2].Conn(), Revision: 11}
				f.setRecords(2, newRecord("a", "x", 11), newRecord("b", "", 4))
				if isSecondMemberDown {
					f.cluster.Members[1].Update(func(m *etcdtest.Member) {
						m.ReadErr = status.Error(codes.Unavailable, "")
					})
				}

				res := f.CompareAtIndex(t.Context(), f.members, Range{Key: []byte("a")}, Options{}, revisions)
				assert.Equal(t, divergence.Divergent, res.Verdict, "%+v", res)
				require.Len(t, res.Differences, 1)
				assert.Equal(t, int64(11), res.Differences[0].Revision)
				assert.Equal(t, revisions, res.MemberRevisions)
			})
		})
	}
}

func TestCompare_ComparesOthersWhileMemberLags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, tt := range []struct {
			secondValue  string
			want         divergence.Verdict
			wantAgreeing []quorum.MemberID
		}{
			{"x", divergence.Inconclusive, []quorum.MemberID{1, 2}},
			{"y", divergence.Divergent, nil},
		} {
			f, hasMismatch := newCompareFixture(t), false
			f.OnMismatch = func() { hasMismatch = true }
			f.setRecords(0, newRecord("a", "x", 3))
			f.setRecords(1, newRecord("a", tt.secondValue, 3))
			f.setRangeHandler(2, func(int, *pb.RangeRequest) (*pb.RangeResponse, error) {
				return nil, etcdtest.ErrFutureRev
			})
			res := f.compareAllMembers(t, rangeAToC, Options{})
			if res.Verdict != tt.want || !slices.Equal(res.AgreeingMembers(), tt.wantAgreeing) {
				t.Errorf("got %s with %v agreeing, want %+v", res.Verdict, res.AgreeingMembers(), tt)
			}
			if hasMismatch != (tt.want == divergence.Divergent) {
				t.Errorf("values x and %s: OnMismatch called: %t", tt.secondValue, hasMismatch)
			}
		}
	})
}

func TestCompare_ReportsMismatchAcrossComparisons(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, hasMismatch := newCompareFixture(t), false
		f.OnMismatch = func() { hasMismatch = true }
		for i, value := range []string{"x", "x", "y"} {
			f.setRecords(i, newRecord("a", value, 3))
			f.Compare(t.Context(), f.members[i:i+1], Range{Key: []byte("a"), Revision: 7}, Options{})
			if hasMismatch != (value == "y") {
				t.Errorf("after member %d returned %s: OnMismatch called: %t", i+1, value, hasMismatch)
			}
		}
	})
}

// A response that cannot be right is no evidence, even though it differs from the other responses.
func TestCompare_IgnoresImplausibleResponse(t *testing.T) {
	differing := newRecord("a", "y", 3)
	for name, handler := range map[string]rangeHandler{
		"only ambiguous keys": serveRecords(differing, differing, differing),
		"truncated reread": func(n int, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
			kvs := []*mvccpb.KeyValue{differing, newRecord("b", "y", 4)}
			return &pb.RangeResponse{Kvs: kvs, Count: int64(1 + n)}, nil
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newCompareFixture(t)
			f.setRangeHandler(2, handler)
			assert.Equal(t, divergence.Inconclusive, f.compareAllMembers(t, rangeAToC, Options{Limit: 2}).Verdict, name)
		})
	}
}

func TestCompare_KeysOnlyShowsNeitherLeasesNorAgreement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.OnMismatch = func() { t.Error("a mismatch was reported") }
		record, key := newRecord("a", "x", 3), Range{Key: []byte("a"), Revision: 7}
		record.Lease = 5
		for i := range 3 {
			f.setRecords(i, record)
		}
		require.Equal(t, divergence.Consistent, f.compareAllMembers(t, key, Options{}).Verdict)

		f.setRangeHandler(2, func(int, *pb.RangeRequest) (*pb.RangeResponse, error) {
			withLease := newRecord("a", "", 3) // as in etcd issue 22209
			withLease.Lease = 5
			return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{withLease}}, nil
		})
		res := f.compareAllMembers(t, key, Options{KeysOnly: true})
		assert.Equal(t, divergence.Inconclusive, res.Verdict)
		assert.Empty(t, res.AgreeingMembers())
	})
}

func TestCompareAtIndex_NeedsRevisionFromCurrentConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCompareFixture(t)
		f.throttleFor(1).recordLatency(backoff.SlowThreshold, OK, time.Now())
		res := f.CompareAtIndex(t.Context(), f.members, rangeAToC, Options{}, cluster.RevisionsAtIndex{
			1: {Conn: f.members[0].Conn(), Revision: 10},
			2: {Conn: new(cluster.Conn), Revision: 10},
		})
		require.Len(t, res.Responses, 2)
		assert.Equal(t, OK, res.Responses[0].Status, "a slow member is read too")
		assert.Equal(t, ConnChanged, res.Responses[1].Status)
	})
}
