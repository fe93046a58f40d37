package majority

// This file handles suspect records, which fail their checksums. A checksum can be stale, so it is only a
// reason to ask the peers, and then a way to break a tie. See "Checksums" in docs/design/majority.md.

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/majority/checksum"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

const (
	// maxSuspicionTime limits how long a suspect record is withheld while no peer settles the matter. Without
	// a limit, one bad key would keep kube-apiserver from starting.
	maxSuspicionTime = 15 * time.Second
	// A doubt is forgotten once its record has not been seen for doubtLifetime.
	doubtLifetime = 10 * time.Minute
	maxDoubts     = 1 << 12
)

// A doubt is what is known about one suspect record of one member.
type doubt struct {
	firstSeenAt, lastSeenAt time.Time
	// hasBrokenRead is set once a member has disconnected while reading the key. The key is then not read
	// again without a spare voter.
	hasBrokenRead bool
}

type doubtID struct {
	member quorum.MemberID
	claimID
}

// doubts holds the recent doubts. The zero value is empty. It is safe for concurrent use.
type doubts struct {
	mu   sync.Mutex
	byID map[doubtID]*doubt
	// overflow stands for all records that did not fit into byID. Evicting a doubt instead would restart its
	// clock, and a list with many suspect records would be withheld forever.
	overflow doubt
	prunedAt time.Time
}

// see notes that a record has been seen, applies update to its doubt, and returns the result. update may be nil.
func (ds *doubts) see(id doubtID, now time.Time, update func(*doubt)) doubt {
	ds.mu.Lock()
	defer ds.mu.Unlock()
	isExpired := func(d *doubt) bool { return now.Sub(d.lastSeenAt) >= doubtLifetime }
	if now.Sub(ds.prunedAt) >= doubtLifetime {
		maps.DeleteFunc(ds.byID, func(_ doubtID, d *doubt) bool { return isExpired(d) })
		ds.prunedAt = now
	}

	d := ds.byID[id]
	switch {
	case d != nil:
	case len(ds.byID) == maxDoubts:
		d = &ds.overflow
	default:
		if ds.byID == nil {
			ds.byID = map[doubtID]*doubt{}
		}
		d = new(doubt)
		ds.byID[id] = d
	}

	if isExpired(d) {
		*d = doubt{firstSeenAt: now}
	}
	if d.lastSeenAt = now; update != nil {
		update(d)
	}
	return *d
}

// addSuspect queues the claim of a record that fails its checksum. Its message may still be incomplete.
func (r *recordWait) addSuspect(c claim.Claim, msg *message) {
	r.suspects = append(r.suspects, pendingClaim{Claim: c, message: msg})
}

// startSuspectJobs asks the peers about the suspect records, whatever the limits on other verifications say.
// member is nil if it is unknown or belongs to another cluster, to which the checksums don't apply.
func (r *recordWait) startSuspectJobs(s *watchState, member *cluster.Member) {
	suspects := r.suspects
	if r.suspects = nil; member == nil {
		return
	}

	var toRead []pendingClaim
	var unconfirmed objections
	lacksSpareVoter := r.watcher.cfg.Breaker.Status() == compare.NoSpareVoter
	for _, c := range suspects {
		c.message.worsen(reasonChecksum)
		if s.isConfirmedByWatches(member.ID, c.Claim) {
			continue
		}

		d := r.watcher.doubts.see(doubtID{member.ID, idOf(c.Claim)}, time.Now(), nil)
		until := d.firstSeenAt.Add(maxSuspicionTime)
		if d.hasBrokenRead && lacksSpareVoter {
			r.final.extendSuspicion(until)
		} else {
			toRead = append(toRead, c)
			unconfirmed.extendSuspicion(until)
		}
	}

	// After a restore, every record of a list can be suspect. A job reads its batches one after another, so
	// give each batch a job of its own.
	for batch := range slices.Chunk(toRead, maxBatchKeys) {
		for _, j := range r.groupIntoJobs(s, member, batch, func([]claim.Claim) lane { return suspectRecords }) {
			j.suspectUntil = unconfirmed.suspectUntil
			r.await(j)
		}
	}
}

// endSuspectJob draws the consequences of a job about suspect records.
func (w *Watcher) endSuspectJob(j *job) {
	if j.hasBrokenRead.Load() {
		for _, c := range j.claims {
			w.doubts.see(doubtID{j.member.ID, idOf(c)}, time.Now(), func(d *doubt) { d.hasBrokenRead = true })
		}
	} else if j.reason == noReason && !j.sawMismatch.Load() {
		// A majority has the records, so either the checksums are stale, or that majority is a copy. The
		// remaining voters can tell which. One key is enough, because a scan follows.
		c := j.claims[0]
		w.cfg.OnDispute(Dispute{Keys: [][]byte{c.Key}, Revision: c.Revision, FailsChecksum: true})
	}
}

// ReviewChecksum forgets the checksum of a single key if all voters have returned a record that fails it.
func (w *Watcher) ReviewChecksum(res compare.Result) {
	if agreeing := res.AgreeingMembers(); len(agreeing) == 0 || !w.latest.Load().isUnanimous(agreeing) {
		return
	}
	for _, kv := range compare.SuccessfulResponses(res.Responses)[0].KVs {
		if w.checksums.Check(sumOfCompared(&kv), res.Range.Revision) == checksum.Fails {
			w.checksums.Forget(kv.Key)
		}
	}
}

// Remembered returns the members of f whose record matches its checksum, provided that the records of all
// other members fail it. A member whose record is merely newer, or that lacks the key, may have made a later
// write. f must still have its keys and values.
func (w *Watcher) Remembered(f divergence.Finding) (ids []quorum.MemberID) {
	for _, g := range f.Groups {
		if g.KV == nil {
			return nil
		}
		switch w.checksums.Check(sumOfCompared(g.KV), f.Revision) {
		case checksum.Matches:
			ids = slices.Clone(g.Members)
		case checksum.Unknown:
			return nil
		case checksum.Fails:
		}
	}
	return ids
}
