package majority

import (
	"hash/maphash"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// numDigests is the largest lag, in revisions, at which members are compared.
const numDigests = 1 << 14

// A history holds the digests of the latest revisions that one watch has delivered.
type history struct {
	watched span
	digests [numDigests]uint64
}

// A comparator compares the members' watches, revision by revision. It does no I/O, reads no
// clock, and is not safe for concurrent use.
type comparator struct {
	histories map[quorum.MemberID]*history // of the running watches
	pairs     []comparison
}

func newComparator() *comparator { return &comparator{histories: map[quorum.MemberID]*history{}} }

// pairOf returns the pair of two members, which it adds if necessary. The pointer is valid
// until the next call.
func (l *comparator) pairOf(a, b quorum.MemberID) *comparison {
	members := [2]quorum.MemberID{min(a, b), max(a, b)}
	i := slices.IndexFunc(l.pairs, func(p comparison) bool { return p.members == members })
	if i < 0 {
		i = len(l.pairs)
		l.pairs = append(l.pairs, comparison{members: members})
	}
	return &l.pairs[i]
}

// start records that a member's watch will deliver every revision after the given one.
// Any earlier watch must have been passed to end.
func (l *comparator) start(id quorum.MemberID, revision int64) {
	for peer, theirs := range l.histories {
		l.pairOf(id, peer).equal = span{max(revision, theirs.watched.after), min(revision, theirs.watched.last)}
	}
	l.histories[id] = &history{watched: span{revision, revision}}
}

// end discards what a member's watch has shown, because the next may follow a restore. Its
// disputes remain until they expire.
func (l *comparator) end(id quorum.MemberID) {
	delete(l.histories, id)
	for peer := range l.histories {
		p := l.pairOf(id, peer)
		p.equal, p.differs = span{}, false
	}
}

// record adds the next revision of a member's watch, and compares it with the members that
// have reached it. It reports whether that has begun a dispute.
func (l *comparator) record(id quorum.MemberID, digest uint64, now time.Time) (isNewDispute bool) {
	ours := l.histories[id]
	ours.watched.last++
	revision := ours.watched.last
	slot := uint64(revision) % numDigests
	ours.digests[slot] = digest

	for peer, theirs := range l.histories {
		if peer == id || theirs.watched.last < revision {
			continue
		}
		p := l.pairOf(id, peer)
		isKnown := revision > max(theirs.watched.after, theirs.watched.last-numDigests)
		p.equal.last = revision
		p.differs = isKnown && theirs.digests[slot] != digest
		switch {
		case !isKnown:
			p.equal.after = max(p.equal.after, revision)
		case p.differs:
			p.equal.after = revision + 1 // not even a read at this revision is vouched for
			isNewDispute = l.dispute(id, peer, now) || isNewDispute
		}
	}
	return isNewDispute
}

// dispute records that two members differ, and reports whether that is new.
func (l *comparator) dispute(a, b quorum.MemberID, now time.Time) (isNew bool) {
	p := l.pairOf(a, b)
	isNew = !p.isDisputed(now)
	p.disputedAt = now
	return isNew
}

// age renews the disputes that no later revision has overtaken, and forgets the pairs
// that no longer say anything.
func (l *comparator) age(now time.Time) {
	for i, p := range l.pairs {
		if p.differs {
			l.pairs[i].disputedAt = now
		}
	}
	l.pairs = slices.DeleteFunc(l.pairs, func(p comparison) bool { return p.equal == span{} && !p.isDisputed(now) })
}

// digestSeed is random, so that no client can construct a collision.
var digestSeed = maphash.MakeSeed()

// digestOf returns the digest of the events of one revision, whatever their order.
func digestOf(events []*mvccpb.Event) (digest uint64) {
	for _, event := range events {
		kv := event.GetKv()
		digest += maphash.Comparable(digestSeed, [...]uint64{
			uint64(event.GetType()), maphash.Bytes(digestSeed, kv.GetKey()), maphash.Bytes(digestSeed, kv.GetValue()),
			uint64(kv.GetCreateRevision()), uint64(kv.GetVersion()), uint64(kv.GetLease()),
		})
	}
	return digest
}
