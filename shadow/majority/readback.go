package majority

// This file asks a peer whether it has made the same writes as the member. It runs in background goroutines,
// as part of a verification. See "Reading a write back" in docs/design/majority.md.

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

// errBehind means that a member has applied everything that is committed, and still lacks a revision.
var errBehind = errors.New("the member lacks a committed revision")

// askAboutWrites returns peer's vote on claims of the kinds Put and Deletion.
func (v *verification) askAboutWrites(ctx context.Context, peer *cluster.Member) vote {
	theirs, err := v.readWrites(ctx, peer)
	isBehind := errors.Is(err, errBehind)
	if err != nil && !isBehind {
		return voteForError(ctx, err)
	}

	// The member answers last. It has thus made these writes in the history that the peer has answered
	// from, and no restore can explain a peer that is behind.
	ours, err := v.readWrites(ctx, v.member)
	switch isMissing := func(e effect) bool { return !e.isChange }; {
	case err != nil && (isBehind || slices.ContainsFunc(theirs, isMissing)):
		// The member has acknowledged a write that the peer lacks, and can no longer explain it.
		v.sawMismatch.Store(true)
		return voteDiffers
	case err != nil || slices.ContainsFunc(ours, isMissing):
		return voteFailed
	case !isBehind && slices.Equal(ours, theirs):
		return voteConfirms
	}

	// A count doesn't say which key differs, and neither does a missing revision. The monitor takes over then.
	dispute := Dispute{IsAboutChanges: true}
	for i, c := range v.claims {
		if !isBehind && c.Kind == claim.Put && ours[i] != theirs[i] {
			dispute.Keys, dispute.Revision = [][]byte{c.Key}, c.Revision
			break
		}
	}
	v.sawMismatch.Store(true)
	v.watcher.cfg.OnDispute(dispute)
	return voteDiffers
}

// An effect is what one member stores where a claim says that a write was made.
type effect struct {
	// isChange reports whether the member has made such a change at the claim's revision.
	isChange bool
	// record is set for a Put. numBefore and numAfter count the keys in the range of a Deletion.
	record              claim.Content
	numBefore, numAfter int64
}

// readWrites returns the effect of each claim on m. It reads in batches, because the responses that arrive during one
// wait share the next. With a round trip for each, the waits of a busy connection would grow until they expire.
func (v *verification) readWrites(ctx context.Context, m *cluster.Member) ([]effect, error) {
	pages, err := v.readInBatches(ctx, m)
	if err != nil {
		return nil, err
	}
	counts, err := v.countDeletedRanges(ctx, m)
	if err != nil {
		return nil, err
	}

	effects := make([]effect, len(v.claims))
	for i, c := range v.claims {
		if c.Kind == claim.Deletion {
			effects[i] = effect{isChange: counts[0] > counts[1], numBefore: counts[0], numAfter: counts[1]}
			counts = counts[2:]
		} else if effects[i], err = v.readPut(ctx, m, c, pages[i]); err != nil {
			return nil, err
		}
	}
	return effects, nil
}

// readPut reads from m only if page is nil.
func (v *verification) readPut(
	ctx context.Context, m *cluster.Member, c claim.Claim, page *pb.RangeResponse,
) (effect, error) {
	if page == nil {
		resp := v.read(ctx, m, c)
		if resp.Err != nil {
			return effect{}, resp.Err
		}
		page = resp.Body
	}
	return effect{isChange: c.IsPutIn(page), record: claim.ContentOf(false, page.GetKvs()...)}, nil
}

// countDeletedRanges returns two counts for each Deletion: the keys in its range before it, and after it. Reading the
// deleted records, which can be old, could crash a voter that cannot be spared.
func (v *verification) countDeletedRanges(ctx context.Context, m *cluster.Member) (counts []int64, err error) {
	var ranges []compare.Range
	for _, c := range v.claims {
		if c.Kind == claim.Deletion {
			ranges = append(ranges, compare.Range{Key: c.Key, End: c.End, Revision: c.Revision - 1}, c.KeyRange())
		}
	}

	for batch := range slices.Chunk(ranges, maxBatchKeys) {
		more, err := v.countBatch(ctx, m, batch)
		if err != nil {
			return nil, err
		}
		counts = append(counts, more...)
	}
	return counts, nil
}

// countBatch counts the keys in each range, in one transaction if m accepts that.
func (v *verification) countBatch(ctx context.Context, m *cluster.Member, ranges []compare.Range) ([]int64, error) {
	reads := make([]cluster.RangeAtRevision, len(ranges))
	for i, r := range ranges {
		reads[i] = cluster.RangeAtRevision(r)
	}
	batch := send(ctx, v, m, ranges, func() cluster.Response[*pb.TxnResponse] { return m.CountBatch(ctx, reads) })
	if errors.Is(batch.Err, errBehind) {
		return nil, batch.Err
	}

	counts, results := make([]int64, len(ranges)), batch.Body.GetResponses()
	for i, r := range ranges {
		if len(results) == len(ranges) {
			counts[i] = results[i].GetResponseRange().GetCount()
			continue
		}
		resp := send(ctx, v, m, ranges[i:i+1], func() cluster.Response[*pb.RangeResponse] {
			return m.CountKeys(ctx, r.Key, r.End, r.Revision)
		})
		if resp.Err != nil {
			return nil, resp.Err
		}
		counts[i] = resp.Body.GetCount()
	}
	return counts, nil
}

// awaitCommitted waits until m has applied the writes that are being read back. It returns errBehind if m
// then lacks one of the ranges' revisions. A peer that has skipped a write would otherwise just seem to lag.
func awaitCommitted(ctx context.Context, m *cluster.Member, ranges []compare.Range) error {
	resp := m.LinearizableRevision(ctx)
	isAhead := func(r compare.Range) bool { return r.Revision > resp.Body.GetHeader().GetRevision() }
	if resp.Err == nil && slices.ContainsFunc(ranges, isAhead) {
		return errBehind
	}
	return resp.Err
}

// endReadBack draws the consequences of a job that has read writes back. It began at startedAt.
func (w *Watcher) endReadBack(j *job, startedAt time.Time) {
	v, now := j.watchState.byID[j.member.ID], time.Now()
	switch isAnswered := j.reason == noReason || j.sawMismatch.Load(); {
	case now.Sub(startedAt) >= maxReadBackTime, !isAnswered && v.isDenied.Load():
		v.readBackBypass[j.lane].open(startedAt, now)
	case isAnswered:
		v.readBackBypass[j.lane].close(now)
	}

	// Like a difference between the watches, this applies to the member's other responses too.
	if j.reason != noReason && len(j.dissenters) > 0 {
		w.update(func(next *watchState) { w.disputeWrites(next, j.member.ID, j.dissenters, now) })
	}
}

// disputeWrites records that the dissenters have not made a write of member. w.mu must be held.
func (w *Watcher) disputeWrites(next *watchState, member quorum.MemberID, dissenters []quorum.MemberID, now time.Time) {
	if !quorum.HasMajority(dissenters, next.voters) {
		for _, peer := range dissenters {
			w.comparator.dispute(member, peer, now)
		}
		return
	}

	// A dispute is mutual. Without watches to show that the dissenters agree, it would withhold their
	// responses too.
	outvotedAt := map[quorum.MemberID]time.Time{member: now}
	for id, at := range next.outvotedAt {
		if id != member && now.Sub(at) < disputeTime {
			outvotedAt[id] = at
		}
	}
	next.outvotedAt = outvotedAt
}
