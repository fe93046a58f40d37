package majority

// This file verifies claims by reading from the peers. It runs in goroutines of its own.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/backoff"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

const (
	// hedgeDelay is the time after which another peer is queried too. The first is then the
	// last choice for slowPeerTime.
	hedgeDelay   = 200 * time.Millisecond
	slowPeerTime = 5 * time.Second
	// maxReadsInFlight limits the reads of all verifications, for each member.
	maxReadsInFlight = 8
	// maxBatchKeys is etcd's default for --max-txn-ops.
	maxBatchKeys = 128
	// maxEqualKeys is the size of the largest range that is compared as a whole.
	maxEqualKeys = 1000
)

var (
	errDiffers      = errors.New("the member and its peer return different records")
	errUnconfirmed  = errors.New("the peer neither confirms the claim nor differs from the member")
	errReconnected  = errors.New("a member has reconnected between two reads")
	errBroken       = errors.New("a connection broke during the read")
	errNoSpareVoter = errors.New("no voter can be spared")
)

// A verification queries the peers of a member about some of its claims.
type verification struct {
	watcher  *Watcher
	snapshot *snapshot
	member   *cluster.Member
	claims   []claim
	// isDisputed is set while a peer differs from the member, and no majority agrees with it.
	isDisputed atomic.Bool
}

// run queries peers until enough have agreed for a majority, or none is left.
func (v *verification) run(ctx context.Context) gap {
	peers := v.rankPeers()
	needed := v.snapshot.numPeersNeeded(v.member.ID)
	answers := make(chan error, len(peers))
	hedge := time.NewTimer(hedgeDelay)
	defer hedge.Stop()

	// These are the results without and with a majority.
	result, resultIfAgreed := gapUnverifiable, noGap
	unasked := peers
	for numRunning, numHedges := 0, 0; needed > 0; {
		for len(unasked) > 0 && numRunning < needed+numHedges {
			v.startAsking(ctx, unasked[0], answers)
			unasked = unasked[1:]
			numRunning++
		}
		if numRunning == 0 {
			return result
		}
		select {
		case <-hedge.C:
			numHedges++
			v.snapshot.byID[peers[0].ID].slowAt.Store(new(time.Now()))
		case err := <-answers:
			numRunning--
			switch {
			case err == nil:
				needed--
			case errors.Is(err, errUnconfirmed): // this protects nothing, but can end a dispute
				needed--
				resultIfAgreed = gapUnverifiable
			case errors.Is(err, errDiffers):
				v.isDisputed.Store(true)
			case errors.Is(err, errBroken), errors.Is(err, errNoSpareVoter):
				unasked = nil // the read may be fatal, and must not crash a second member
				result = gapNoSpareVoter
			case ctx.Err() != nil:
				result = gapSlow
			}
		}
	}
	v.isDisputed.Store(false)
	return resultIfAgreed
}

// rankPeers returns the voters that can be queried. Each member has another first choice, unless
// that has been slow, or has not reached the revision.
func (v *verification) rankPeers() (peers []*cluster.Member) {
	var revision int64
	for _, c := range v.claims {
		revision = max(revision, c.revision)
	}
	ranks := map[*cluster.Member]int{}
	for _, m := range v.watcher.cfg.Members.View().Members {
		if m.ID == v.member.ID || !v.snapshot.hasVote(m.ID) || !m.IsConnected() {
			continue
		}
		peers = append(peers, m)
		state := v.snapshot.byID[m.ID]
		if slowAt := state.slowAt.Load(); slowAt != nil && time.Since(*slowAt) < slowPeerTime {
			ranks[m] += 2
		}
		if state.recent.Load().reached() < revision {
			ranks[m]++
		}
	}
	slices.SortFunc(peers, func(a, b *cluster.Member) int {
		// The differences wrap around.
		return cmp.Or(cmp.Compare(ranks[a], ranks[b]), cmp.Compare(a.ID-v.member.ID, b.ID-v.member.ID))
	})
	return peers
}

func (v *verification) startAsking(ctx context.Context, peer *cluster.Member, answers chan<- error) {
	go func() {
		err := errBroken // in case of a panic
		v.watcher.cfg.Guard.RunWithRecover(func() { err = v.ask(ctx, peer) })
		answers <- err
	}()
}

// ask returns nil if peer confirms all claims.
func (v *verification) ask(ctx context.Context, peer *cluster.Member) (result error) {
	remaining, err := v.confirmInBatches(ctx, peer)
	if err != nil {
		return err
	}
	for _, c := range remaining {
		switch err := v.askAbout(ctx, peer, c); {
		case errors.Is(err, errUnconfirmed), errors.Is(err, rpctypes.ErrCompacted):
			result = err // the other claims may still be contradicted
		case err != nil:
			return err
		}
	}
	return result
}

// confirmInBatches reads the single records in transactions, and returns the claims that
// those have not confirmed.
func (v *verification) confirmInBatches(ctx context.Context, peer *cluster.Member) (remaining []claim, err error) {
	var singles []claim
	for _, c := range v.claims {
		if c.isSingleRecord() && len(c.key) > 0 && c.revision > 0 {
			singles = append(singles, c)
		} else {
			remaining = append(remaining, c)
		}
	}
	if len(singles) < 2 {
		return v.claims, nil
	}
	for batch := range slices.Chunk(singles, maxBatchKeys) {
		reads := make([]cluster.KeyAtRevision, len(batch))
		for i, c := range batch {
			reads[i] = cluster.KeyAtRevision{Key: c.key, Revision: c.revision}
		}
		resp := send(ctx, v, peer, batch[0], func() cluster.Response[*pb.TxnResponse] {
			return peer.PinnedBatch(ctx, reads)
		})
		if errors.Is(resp.Err, errBroken) {
			return nil, resp.Err
		}
		results := resp.Body.GetResponses()
		for i, c := range batch {
			if i >= len(results) || !c.isConfirmedBy(results[i].GetResponseRange()) {
				remaining = append(remaining, c)
			}
		}
	}
	return remaining, nil
}

func (c claim) isConfirmedBy(resp *pb.RangeResponse) bool {
	if c.kind == claimCount {
		return resp.GetCount() == c.count
	}
	return contentOf(c.keysOnly, resp.GetKvs()...) == c.content
}

// askAbout returns nil if peer confirms c.
func (v *verification) askAbout(ctx context.Context, peer *cluster.Member, c claim) error {
	if c.kind == claimEquality {
		page, err := v.comparePage(ctx, peer, c, maxEqualKeys)
		if page.GetMore() {
			return errUnconfirmed
		}
		return err
	}
	limit := c.count + 1 // one more reveals an omission
	resp := v.read(ctx, peer, c, limit)
	if resp.Err != nil || c.isConfirmedBy(resp.Body) {
		return resp.Err
	}
	// A claim comes from a client's bytes, so it is no evidence against the member.
	c.end = c.requestEnd
	_, err := v.comparePage(ctx, peer, c, limit)
	return cmp.Or(err, errUnconfirmed)
}

// comparePage reads the start of a range from the member and from peer, and returns it if
// they agree. It returns errDiffers only for a confirmed mismatch: each side has responded
// once more on the same connection, so that no restore lies in between.
func (v *verification) comparePage(
	ctx context.Context, peer *cluster.Member, c claim, limit int64,
) (*pb.RangeResponse, error) {
	var conns [2]*cluster.Conn
	var keys [][]byte
	for round := range 2 {
		var pages [2]*pb.RangeResponse
		for i, m := range [...]*cluster.Member{v.member, peer} {
			resp := v.read(ctx, m, c, limit)
			if resp.Err != nil {
				return nil, resp.Err
			}
			if round > 0 && resp.Conn != conns[i] {
				return nil, errReconnected
			}
			conns[i] = resp.Conn
			pages[i] = resp.Body
		}
		keys = firstDifferingKeys(pages[0].GetKvs(), pages[1].GetKvs(), c.keysOnly)
		differsInCount := c.kind == claimCount && pages[0].GetCount() != pages[1].GetCount()
		if keys == nil && !differsInCount {
			pages[0].More = pages[0].GetMore() || pages[1].GetMore()
			return pages[0], nil
		}
	}
	v.watcher.cfg.OnRecordsDiffer(keys, c.revision)
	return nil, errDiffers
}

// firstDifferingKeys returns the keys at the first position at which two lists differ, or nil.
func firstDifferingKeys(a, b []*mvccpb.KeyValue, keysOnly bool) (keys [][]byte) {
	i := 0
	for i < min(len(a), len(b)) && recordDigest(a[i], keysOnly) == recordDigest(b[i], keysOnly) {
		i++
	}
	for _, kvs := range [...][]*mvccpb.KeyValue{a, b} {
		if i < len(kvs) {
			keys = append(keys, kvs[i].GetKey())
		}
	}
	return slices.CompactFunc(keys, bytes.Equal)
}

func (v *verification) read(
	ctx context.Context, m *cluster.Member, c claim, limit int64,
) cluster.Response[*pb.RangeResponse] {
	return send(ctx, v, m, c, func() cluster.Response[*pb.RangeResponse] {
		switch {
		case c.revision <= 0: // each member would read another revision
			return cluster.Response[*pb.RangeResponse]{Err: errUnconfirmed}
		case c.kind == claimCount:
			return m.CountKeys(ctx, c.key, c.end, c.revision)
		case c.keysOnly:
			return m.PinnedRangeKeysOnly(ctx, c.key, c.end, c.revision, limit)
		}
		return m.PinnedRange(ctx, c.key, c.end, c.revision, limit)
	})
}

// send calls request, which reads the range of c, until m has reached the revision.
func send[T any](
	ctx context.Context, v *verification, m *cluster.Member, c claim, request func() cluster.Response[T],
) cluster.Response[T] {
	breaker := v.watcher.cfg.Breaker
	slots := cmp.Or(v.snapshot.byID[m.ID], v.watcher.nonVoters).readSlots
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return cluster.Response[T]{Err: ctx.Err()}
	}
	for delay := time.Millisecond; ; delay = min(2*delay, tickInterval) {
		sentAt := time.Now()
		if breaker.Status() != compare.OK {
			return cluster.Response[T]{Err: errNoSpareVoter}
		}
		resp := request()
		if resp.ConnLost {
			breaker.TripOnce(m, compare.Range{Key: c.key, End: c.end, Revision: c.revision}, sentAt)
			return cluster.Response[T]{Err: errBroken}
		}
		resp.Err = rpctypes.Error(resp.Err)
		if !errors.Is(resp.Err, rpctypes.ErrFutureRev) || ctx.Err() != nil {
			return resp
		}
		backoff.Sleep(ctx, delay)
	}
}
