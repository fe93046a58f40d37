package majority

// This file keeps the checksums up to date with what a majority agrees on.

import (
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/feed"
	"github.com/etcd-parallax/parallax/shadow/majority/checksum"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

func sumOf(kv *mvccpb.KeyValue) checksum.Sum {
	return checksum.Of(kv.GetKey(), kv.GetModRevision(), claim.RecordDigest(kv, false))
}

func sumOfCompared(kv *divergence.KV) checksum.Sum {
	return sumOf(&mvccpb.KeyValue{
		Key: kv.Key, Value: kv.Value, Lease: kv.Lease,
		CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version,
	})
}

// completesMajority reports whether the change that the member's watch has just delivered is now known from
// a majority, and was not before. w.mu must be held.
func (w *Watcher) completesMajority(s *watchState, member quorum.MemberID) bool {
	return s.hasVote(member) && s.countVotes(w.comparator.sharersOfLast(member)) == quorum.MajoritySize(len(s.voters))
}

func (t tally) countVotes(ids []quorum.MemberID) (n int) {
	for _, id := range ids {
		if t.hasVote(id) {
			n++
		}
	}
	return n
}

// followedBy returns a, extended by the next revision on which a majority has agreed. It starts over after a
// gap.
func (a agreement) followedBy(revision int64) agreement {
	if revision > a.reached+1 {
		a.after = revision - 1
	}
	return agreement{a.after, max(a.reached, revision)}
}

// maxEventsUnderLock is the size of the largest change that goes into the checksums before its responses are released.
// A deletion of 100,000 keys would otherwise hold up all clients for tens of milliseconds.
const maxEventsUnderLock = 1000

// rememberChange records a change that a majority has made.
func (w *Watcher) rememberChange(change feed.Change) {
	for _, event := range change {
		if event.GetType() == mvccpb.PUT {
			w.checksums.Put(sumOf(event.GetKv()))
		} else {
			w.checksums.Delete(event.GetKv().GetKey(), change.Revision())
		}
	}
}

// skipUnremembered starts the remembered revisions over if no majority's watches cover the next one, as when they
// have just started. An idle cluster would otherwise have none. w.mu must be held.
func (w *Watcher) skipUnremembered(next *watchState) {
	covering := w.comparator.startedBy(next.remembered.reached)
	delivered := next.majorityRevision(w.comparator.lastOf)
	if delivered > next.remembered.reached && !quorum.IsMajority(next.countVotes(covering), len(next.voters)) {
		next.remembered = agreement{delivered, delivered}
	}
}

// hasCurrentChecksums reports whether the checksums show that a majority had all records of c at c's revision. See
// "Confirming reads" in docs/design/majority.md.
func (w *Watcher) hasCurrentChecksums(s *watchState, c pendingClaim) bool {
	// A single key without a record is left to a read, which can be batched.
	hasAllSums := c.Kind == claim.Records && int64(len(c.sums)) == c.Count && (c.Count > 0 || len(c.End) > 0)
	if !hasAllSums || c.Revision > s.remembered.reached || w.numUnremembered.Load() > 0 || !s.lineage.isUnbroken() {
		return false
	}
	return !slices.ContainsFunc(c.sums, func(sum checksum.Sum) bool {
		return !w.checksums.Confirms(sum, c.Revision, s.remembered.after)
	})
}

// RememberPage records the records of a page of the scan on which a majority agrees.
func (w *Watcher) RememberPage(page compare.Result, requestedAt time.Time) {
	returnedBy := map[checksum.Sum][]quorum.MemberID{}
	for _, resp := range compare.SuccessfulResponses(page.Responses) {
		for i := range resp.KVs {
			sum := sumOfCompared(&resp.KVs[i])
			returnedBy[sum] = append(returnedBy[sum], resp.MemberID)
		}
	}

	// The first pages can arrive before the first tick has published the voters.
	s := w.latest.Load().tally
	if voters := w.cfg.Members.View().VoterIDs; len(voters) > 0 {
		s.voters = voters
	}

	records := make(map[checksum.Sum]checksum.Agreement, len(returnedBy))
	for sum, ids := range returnedBy {
		switch {
		case page.KeysOnly || !quorum.IsMajority(s.countVotes(ids), len(s.voters)):
			records[sum] = checksum.Minority
		case s.isUnanimous(ids):
			records[sum] = checksum.Unanimous
		default:
			records[sum] = checksum.Majority
		}
	}
	// A revision that is too high would let the page's records pass for newer than a later change.
	revision := page.Range.Revision
	for id, read := range page.MemberRevisions {
		if s.hasVote(id) {
			revision = min(revision, read.Revision)
		}
	}
	w.checksums.AddPage(checksum.Page{RequestedAt: requestedAt, Revision: revision, Records: records})
}

func (t tally) isUnanimous(ids []quorum.MemberID) bool {
	return !slices.ContainsFunc(t.voters, func(id quorum.MemberID) bool { return !slices.Contains(ids, id) })
}

// EndScan is called after the last page of a scan. See [checksum.Table.EndScan].
func (w *Watcher) EndScan(startedAt time.Time, isComplete bool) {
	w.checksums.EndScan(startedAt, isComplete)
	if isComplete {
		w.update(func(next *watchState) { next.lineage.scannedAt = startedAt })
	}
}

// A lineage says whether the checksums can describe a lost history. A restore restarts every member, and is not
// noticed as a rollback if the cluster soon regains its old revision.
type lineage struct {
	// conns holds the voters' live connections at the last tick.
	conns []*cluster.Conn
	// brokenAt is when all of them last ended together, and scannedAt is the start of the last complete scan.
	brokenAt, scannedAt time.Time
}

// next returns l after a tick.
func (l lineage) next(view *cluster.View, now time.Time) lineage {
	if len(l.conns) > 0 && !slices.ContainsFunc(l.conns, (*cluster.Conn).Alive) {
		l.brokenAt = now
	}
	l.conns = nil
	for _, m := range view.Members {
		if conn := m.Conn(); !m.IsLearner && conn.Alive() {
			l.conns = append(l.conns, conn)
		}
	}
	return l
}

func (l lineage) isInDoubt() bool { return l.brokenAt.After(l.scannedAt) }

// isUnbroken is like the opposite of isInDoubt, but does not wait for the next tick to notice a break.
func (l lineage) isUnbroken() bool {
	return !l.isInDoubt() && slices.ContainsFunc(l.conns, (*cluster.Conn).Alive)
}

// ClearChecksums drops all checksums, because the cluster has another history now.
func (w *Watcher) ClearChecksums() {
	w.checksums.Clear(time.Now())
	w.update(func(next *watchState) { next.remembered = agreement{} })
}

// A Coverage says whether every key has a checksum.
type Coverage int

const (
	// AllKeys means that a scan has seen every key, and the watches every change since.
	AllKeys Coverage = iota
	// AwaitsScan means that no scan has finished, or that the watches may have missed changes since.
	AwaitsScan
	// TooManyKeys means that there are more keys than [checksum.MaxKeys].
	TooManyKeys
)

// coverage returns the current Coverage. isWatched says whether a majority's watches are running.
func (w *Watcher) coverage(s *watchState, isWatched bool) Coverage {
	switch scannedAt := w.checksums.ScannedAt(); {
	case w.checksums.IsFull():
		return TooManyKeys
	case scannedAt == 0 || !isWatched || s.remembered.after > scannedAt:
		return AwaitsScan
	}
	return AllKeys
}
