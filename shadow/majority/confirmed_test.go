package majority

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/feed"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

// A countingTransport counts the reads of a verification, which are the only reads that name a revision.
type countingTransport struct {
	cluster.Transport
	f *fixture
}

func (c countingTransport) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if r, _ := req.(*pb.RangeRequest); r.GetRevision() > 0 || method == txnMethod {
		c.f.numReads.Add(1)
	}
	return c.Transport.Invoke(ctx, method, req, resp, opts...)
}

func (c countingTransport) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if c.f.refusesWatches.Load() {
		return nil, errors.ErrUnsupported
	}
	stream, err := c.Transport.NewStream(ctx, desc, method, opts...)
	return delayedStream{stream, c.f, ctx.Done()}, err
}

// A delayedStream delivers no events while the fixture says so, like a watch behind a full link.
type delayedStream struct {
	grpc.ClientStream
	f     *fixture
	ended <-chan struct{}
}

func (s delayedStream) RecvMsg(resp any) error {
	err := s.ClientStream.RecvMsg(resp)
	if len(resp.(*pb.WatchResponse).Events) > 0 && s.f.delaysEvents.Load() {
		<-s.ended
		return context.Canceled
	}
	return err
}

// wantReads checks that e is protected, and how many reads that takes.
func (f *fixture) wantReads(e exchange, want int64) {
	f.t.Helper()
	before := f.numReads.Load()
	f.wantExchange(e, protected)
	require.Equal(f.t, want, f.numReads.Load()-before, "the number of reads for %v", e.req)
}

// write commits one revision, and gives the watches of peers that don't lag the time to deliver it.
func (f *fixture) write(ops ...*pb.RequestOp) {
	f.invoke(f.m1, exchange{txnMethod, &pb.TxnRequest{Success: ops}, new(pb.TxnResponse)})
	time.Sleep(tickInterval)
}

func putOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
}

func deleteOp(key string) *pb.RequestOp {
	req := &pb.DeleteRangeRequest{Key: []byte(key)}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}
}

func listRange(key, end string) exchange {
	return read(&pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
}

// simulateOldKeys is like simulateMembers, but stores the old keys first. m3 is so distant that m1's
// verifications never ask it first.
func simulateOldKeys(t *testing.T, numMembers int, run func(*fixture)) {
	simulateMembers(t, numMembers, func(f *fixture) {
		f.m3.SetLatency(30 * time.Millisecond)
		f.storeOldKeys()
		run(f)
	})
}

func TestGate_ReadsUnchangedRangeOnce(t *testing.T) {
	for _, numMembers := range []int{3, 5} {
		simulateOldKeys(t, numMembers, func(f *fixture) {
			numPeersNeeded := int64(numMembers / 2)
			poll := func(wantReads int64) {
				for _, req := range []*pb.RangeRequest{
					{Key: []byte("k1")},
					{Key: []byte("absent")},
					{Key: []byte("k"), RangeEnd: []byte("l")},
					{Key: []byte("k"), RangeEnd: []byte("l"), KeysOnly: true},
					{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 2},
				} {
					f.wantReads(read(req), wantReads)
				}
			}
			poll(numPeersNeeded)
			poll(0)

			f.write(putOp("j"), putOp("l")) // on both sides of the range
			poll(0)

			f.write(putOp("k9"))
			f.wantReads(listOldKeys(), numPeersNeeded)
			f.wantReads(listOldKeys(), 0)
			f.wantReads(get("k1"), 0)
		})
	}
}

// In each case, m1 returns records that a peer has confirmed, but for another claim.
func TestGate_ReusesOnlySameClaim(t *testing.T) {
	filtered := func(key, end string) exchange {
		return read(&pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end), MinModRevision: 1000})
	}
	for name, run := range map[string]func(*fixture){
		"other records": func(f *fixture) {
			f.wantExchange(listOldKeys(), protected)
			f.damage("a record changed", f.m1)
			f.wantExchange(listOldKeys(), withheld)
		},
		"other key": func(f *fixture) {
			f.wantExchange(get("absent"), protected)
			f.wantExchange(get(f.damage("a key lost", f.m1)), withheld)
		},
		"other end": func(f *fixture) {
			lost := f.damage("a key lost", f.m1)
			f.wantExchange(listRange("a", lost), protected)
			f.wantExchange(listRange("a", lost+"\x00"), withheld)
		},
		"keys only": func(f *fixture) {
			keys := read(&pb.RangeRequest{Key: []byte("k1"), KeysOnly: true})
			f.wantExchange(keys, protected)
			withoutValue := exchange{rangeMethod, get("k1").req, keys.resp}
			if got := f.relay(withoutValue); got != unprotected { // m1 stores the value, so nobody disputes
				f.t.Errorf("got %s, want unprotected", got)
			}
		},
		"equality after records": func(f *fixture) {
			f.wantExchange(listRange("k3", "k4"), protected)
			f.damage("a deletion lost", f.m1)
			f.wantExchange(filtered("k3", "k4"), withheld)
		},
		"records after equality": func(f *fixture) {
			// The list is empty, as is the content of a claim of equality.
			f.wantExchange(filtered("k", "l"), protected)
			e := f.invoke(f.m1, listOldKeys())
			e.resp = &pb.RangeResponse{Header: e.resp.(*pb.RangeResponse).Header}
			if got := f.relay(e); got != unprotected {
				f.t.Errorf("got %s, want unprotected", got)
			}
		},
		"contradicted records": func(f *fixture) {
			f.damage("a record changed", f.m1)
			for range 2 {
				f.wantExchange(listOldKeys(), withheld)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulateOldKeys(t, 3, func(f *fixture) {
				f.ClearChecksums() // they would catch the damage too
				run(f)
			})
		})
	}
}

// In each case, a peer confirms a list with k3, which is then deleted. m1 reports the deletion to its watch,
// but loses it afterward, and so returns the confirmed list again.
func TestGate_WithholdsOldRecordOfConfirmedRange(t *testing.T) {
	confirmAndDelete := func(f *fixture) {
		f.write(putOp("k3"))
		f.wantExchange(listOldKeys(), protected)
		f.write(deleteOp("k3"))
	}
	for name, prepare := range map[string]func(*fixture){
		"remembered change": confirmAndDelete,
		"change before the watch": func(f *fixture) {
			beforeDeletion := f.positions()[f.m1.ID].Revision - 1
			f.wantExchange(read(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Revision: beforeDeletion}),
				protected)
		},
		"undelivered change": func(f *fixture) {
			f.write(putOp("k3"))
			f.wantExchange(listOldKeys(), protected)
			f.m2.SetReplicationLag(700 * time.Millisecond)
			f.write(deleteOp("k3"))
		},
		"evicted change": func(f *fixture) {
			confirmAndDelete(f)
			var ops []*pb.RequestOp
			for i := range maxBatchKeys {
				ops = append(ops, putOp(fmt.Sprint("other", i)))
			}
			for range maxChangedKeys / len(ops) {
				f.write(ops...)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulateOldKeys(t, 3, func(f *fixture) {
				prepare(f)
				require.Equal(f.t, "k3", f.damage("a deletion lost", f.m1))
				f.wantExchange(listOldKeys(), withheld)
			})
		})
	}
}

// Without a spare voter, Parallax sends no read, so only an earlier confirmation can protect the list.
func TestGate_ConfirmationEndsWithWatch(t *testing.T) {
	for stopped, want := range map[int]string{1: unprotected, 2: protected} {
		simulateOldKeys(t, 3, func(f *fixture) {
			f.wantReads(listOldKeys(), 1) // from m2
			f.etcd.Members()[stopped].Kill()
			time.Sleep(settleTime)
			f.wantExchange(listOldKeys(), want)
		})
	}
}

func TestGate_ReadsAgainAfterWatchRestarts(t *testing.T) {
	simulateOldKeys(t, 3, func(f *fixture) {
		f.wantReads(listOldKeys(), 1)
		f.m2.DropConnections()
		time.Sleep(settleTime)
		f.wantReads(listOldKeys(), 1)
		f.wantReads(listOldKeys(), 0)
	})
}

func TestGate_CountsNoConfirmationOfAvoidedPeer(t *testing.T) {
	simulateOldKeys(t, 3, func(f *fixture) {
		f.wantReads(listOldKeys(), 1)
		f.cfg.Members.(*cluster.Tracker).SetAvoidedMembers(ids{f.m2.ID})
		time.Sleep(settleTime)
		assert.False(f.t, f.latest.Load().isConfirmedByWatches(f.m1.ID, f.claimOfOldKeys()))

		f.cfg.Members.(*cluster.Tracker).SetAvoidedMembers(nil)
		time.Sleep(settleTime)
		assert.True(f.t, f.latest.Load().isConfirmedByWatches(f.m1.ID, f.claimOfOldKeys()))
	})
}

func (f *fixture) claimOfOldKeys() claim.Claim {
	list := f.invoke(f.m1, listOldKeys()).resp.(*pb.RangeResponse)
	return claim.Claim{
		Key: []byte("k"), End: []byte("l"), Revision: list.Header.Revision,
		Content: claim.ContentOf(false, list.Kvs...),
	}
}

// A verification takes the peer's confirmedClaims before it reads. If the connection ends in between, the
// answer comes from another connection.
func TestConfirmedClaims_IgnoresAnswerAfterConnectionEnds(t *testing.T) {
	simulateOldKeys(t, 3, func(f *fixture) {
		confirmed, c := f.latest.Load().byID[f.m2.ID].confirmed.Load(), f.claimOfOldKeys()
		f.m2.DropConnections()
		confirmed.add(c)
		assert.False(f.t, confirmed.confirms(c), "the answer was added")
	})
}

// A peerModel keeps everything about a peer: its records at each revision, and what it has confirmed.
type peerModel struct {
	states      []map[string]*mvccpb.KeyValue // by revision
	changes     []feed.Change                 // by revision
	changedKeys []string                      // by revision, without the keys that no claim covers
	// The watch has delivered the revisions in (start, reached].
	start, reached int64
	heldAt         map[string]int64
}

// commit adds a revision that changes one of keys. A few revisions also change thousands of other keys.
func (m *peerModel) commit(rng *rand.Rand, keys []string) {
	revision, state := int64(len(m.states)), maps.Clone(m.states[len(m.states)-1])
	key := keys[rng.IntN(len(keys))]
	kv := &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}
	if state[key] = kv; rng.IntN(2) == 0 {
		delete(state, key)
	}

	change := feed.Change{{Kv: kv}}
	if rng.IntN(6) == 0 {
		other := feed.Change{{Kv: &mvccpb.KeyValue{Key: []byte("!"), ModRevision: revision}}}
		before, after := slices.Repeat(other, rng.IntN(100)), slices.Repeat(other, rng.IntN(maxChangedKeys))
		change = slices.Concat(before, change, after)
	}
	m.states, m.changes = append(m.states, state), append(m.changes, change)
	m.changedKeys = append(m.changedKeys, key)
}

func isInRange(k string, c claim.Claim) bool {
	start, end := string(c.Key), string(c.End)
	return (end == "" && k == start) || (k >= start && (end == "\x00" || k < end))
}

func (m *peerModel) contentAt(revision int64, c claim.Claim) claim.Content {
	var kvs []*mvccpb.KeyValue
	for _, key := range slices.Sorted(maps.Keys(m.states[revision])) {
		if isInRange(key, c) {
			kvs = append(kvs, m.states[revision][key])
		}
	}
	return claim.ContentOf(c.KeysOnly, kvs...)
}

// provesUnchanged reports whether the remembered changes show that c's range is the same at both revisions.
func (m *peerModel) provesUnchanged(c claim.Claim, from, to int64) bool {
	if from < m.start || to > m.reached {
		return false
	}
	numKeys := 0
	for _, change := range m.changes[from+1 : m.reached+1] {
		numKeys += len(change)
	}
	isAffected := func(key string) bool { return isInRange(key, c) }
	return numKeys <= maxChangedKeys && !slices.ContainsFunc(m.changedKeys[from+1:to+1], isAffected)
}

// A confirmed claim must be true. With short keys, every claim that the model can prove must be confirmed too.
func TestConfirmedClaims_MatchesModel(t *testing.T) {
	var numConfirmed, numFalse int
	for seed := range uint64(15) {
		rng := rand.New(rand.NewPCG(seed, 0))
		prefix := strings.Repeat("p", []int{0, 0, 126, 127, 200}[seed%5]) // a long key is cut to 128 bytes
		keys := []string{prefix + "a", prefix + "a\x00", prefix + "b", prefix + "c", prefix + "\xff", "z"}
		ends := []string{"", "", "\x00", keys[1], keys[2], keys[4]}

		m := peerModel{states: []map[string]*mvccpb.KeyValue{{}}, changes: []feed.Change{nil}, start: 3, reached: 3}
		m.changedKeys, m.heldAt = []string{""}, map[string]int64{}
		for range m.start {
			m.commit(rng, keys)
		}
		confirmed := newConfirmedClaims(feed.Position{Conn: new(cluster.Conn), Revision: m.start})
		recentRevision := func() int64 { return max(1, int64(len(m.states)-1-rng.IntN(1+rng.IntN(8)))) }

		for step := range 1500 {
			if rng.IntN(40) == 0 {
				m.commit(rng, keys)
			}
			if rng.IntN(20) == 0 && m.reached+1 < int64(len(m.states)) {
				m.reached++
				confirmed.addChange(m.changes[m.reached])
			}

			// The member may return the records of another revision.
			c := claim.Claim{Key: []byte(keys[rng.IntN(4)]), End: []byte(ends[rng.IntN(len(ends))])}
			c.Revision, c.KeysOnly = recentRevision(), rng.IntN(8) == 0
			c.Content = m.contentAt(recentRevision(), c)
			isTrue := c.Content == m.contentAt(c.Revision, c)

			id := fmt.Sprintf("%q %q %t %v", c.Key, c.End, c.KeysOnly, c.Content)
			heldAt, isKnown := m.heldAt[id]
			from, to := min(heldAt, c.Revision), max(heldAt, c.Revision)
			want, got := isKnown && m.provesUnchanged(c, from, to), confirmed.confirms(c)
			if (got && (!want || !isTrue)) || (want && !got && prefix == "") {
				t.Fatalf("seed %d, step %d: got %t for %+v, but the model says %t, and the claim is %t",
					seed, step, got, c, want, isTrue)
			}

			switch {
			case got:
				m.heldAt[id] = to
				numConfirmed++
			case isTrue:
				m.heldAt[id] = c.Revision
				confirmed.add(c)
			case isKnown:
				numFalse++
			}
		}
	}
	assert.Greater(t, numConfirmed, 500, "confirmed claims")
	assert.Greater(t, numFalse, 500, "false claims that were true at another revision")
}

func TestConfirmedClaims_ForgetsLeastRecentlyUsedClaim(t *testing.T) {
	confirmed := newConfirmedClaims(feed.Position{Conn: new(cluster.Conn), Revision: 1})
	absent := func(i int) claim.Claim { return claim.Claim{Key: fmt.Append(nil, i), Revision: 1} }
	for i := range maxConfirmedClaims {
		confirmed.add(absent(i))
	}
	require.True(t, confirmed.confirms(absent(0)))
	confirmed.add(absent(maxConfirmedClaims))
	assert.True(t, confirmed.confirms(absent(0)))
	assert.False(t, confirmed.confirms(absent(1)))
}

func TestConfirmedClaims_ConfirmsNoChangedKeyWhileWatchAdvances(t *testing.T) {
	const changedAt, last = 500, 1000
	confirmed := newConfirmedClaims(feed.Position{Conn: new(cluster.Conn), Revision: 1})
	absentAt := func(revision int64) claim.Claim {
		return claim.Claim{Key: fmt.Append(nil, changedAt), Revision: revision}
	}

	var wg sync.WaitGroup
	defer wg.Wait()
	for range 3 {
		wg.Go(func() {
			for revision := range int64(last) {
				confirmed.add(absentAt(1 + revision%(changedAt-1)))
				assert.False(t, confirmed.confirms(absentAt(changedAt+revision)))
			}
		})
	}
	for revision := int64(2); revision <= last; revision++ {
		confirmed.addChange(feed.Change{{Kv: &mvccpb.KeyValue{Key: fmt.Append(nil, revision), ModRevision: revision}}})
	}
}
