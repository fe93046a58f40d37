package majority

import (
	"hash/maphash"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// recentKeys holds the last two records of the keys that one watch has delivered, so that most
// claims about changing keys need no read. A key evicts any other that has the same slot. One
// goroutine may add to it while others read. The nil value is empty.
type recentKeys struct {
	revision atomic.Int64 // up to which all events have been added
	slots    [1 << 16]atomic.Pointer[recentKey]
}

type recentKey struct {
	hash             uint64
	latest, previous version
}

// A version has the digest zero if the key was deleted, and the revision zero if it is unknown.
type version struct {
	revision int64
	digest   uint64
}

func (r *recentKeys) reached() int64 {
	if r == nil {
		return 0
	}
	return r.revision.Load()
}

func (r *recentKeys) slotOf(key []byte) (slot *atomic.Pointer[recentKey], hash uint64) {
	hash = maphash.Bytes(digestSeed, key)
	return &r.slots[hash%uint64(len(r.slots))], hash
}

// add records the events of the next revision.
func (r *recentKeys) add(events []*mvccpb.Event) {
	revision := events[0].GetKv().GetModRevision()
	for _, event := range events {
		slot, hash := r.slotOf(event.GetKv().GetKey())
		next := &recentKey{hash: hash, latest: version{revision: revision}}
		if event.GetType() == mvccpb.PUT {
			next.latest.digest = recordDigest(event.GetKv(), false)
		}
		if old := slot.Load(); old != nil && old.hash == hash {
			next.previous = old.latest
		}
		slot.Store(next)
	}
	r.revision.Store(revision)
}

// confirms reports whether the watch shows that a claim about a single record is true.
func (r *recentKeys) confirms(c claim) bool {
	if r == nil || r.reached() < c.revision {
		return false
	}
	slot, hash := r.slotOf(c.key)
	key := slot.Load()
	if key == nil || key.hash != hash {
		return false
	}
	for _, v := range [...]version{key.latest, key.previous} {
		if v.revision > 0 && v.revision <= c.revision {
			return v.digest == c.digest
		}
	}
	return false
}

// numPeersNeeded returns how many peers make a majority together with a member.
func (t tally) numPeersNeeded(member quorum.MemberID) int {
	if t.hasVote(member) {
		return quorum.MajoritySize(len(t.voters)) - 1
	}
	return quorum.MajoritySize(len(t.voters))
}

// isKnown reports whether the watches of enough peers confirm a claim.
func (s *snapshot) isKnown(member quorum.MemberID, c claim) bool {
	needed := s.numPeersNeeded(member)
	for _, id := range s.voters {
		if id != member && s.hasVote(id) && c.isSingleRecord() && s.byID[id].recent.Load().confirms(c) {
			needed--
		}
	}
	return needed <= 0
}
