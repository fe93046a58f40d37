package guarantee

import (
	"context"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const (
	// readPollInterval is how often the watermarks are updated from the probes, and the suspected
	// stale reads are examined.
	readPollInterval = time.Second

	// maxSuspectedReads limits both the queue of new suspected stale reads and the number that are
	// held for confirmation.
	maxSuspectedReads = 256

	// maxConfirmationAttempts is the number of attempts, one per poll, to confirm a suspected stale
	// read before it is counted as skipped. A member that served a stale read has typically just
	// been unresponsive, so the monitor, which implements [RevisionSkewDetector], may not query it
	// again for a while.
	maxConfirmationAttempts = 64

	// confirmationRequestTimeout limits each Status request that is sent to confirm a suspected
	// stale read, including the wait for a request slot.
	confirmationRequestTimeout = time.Second
)

// A RevisionSkewDetector compares the revisions of members. It distinguishes a stale read from a
// member whose revision has diverged.
type RevisionSkewDetector interface {
	// HasRevisionSkew reports whether the members' revisions are known to have diverged. It does no
	// I/O.
	HasRevisionSkew() bool

	// RevisionsAtIndex queries members, and returns the revision that each had after applying the
	// same raft log entry. These revisions are equal unless the members have diverged. It returns
	// nil if it cannot determine them.
	RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex
}

// A revisionHighWatermark is the highest revision that a member has returned, to clients or to
// probes, during the lifetime of one [cluster.Conn]. If another member returns a lower revision to
// a later linearizable read, the read is suspected to be stale.
//
// Only responses to requests that were sent after createdAt may raise the watermark, because an
// earlier request may have been served by an earlier etcd process. All fields but revision are
// immutable.
type revisionHighWatermark struct {
	clusterID uint64
	memberID  quorum.MemberID
	conn      *cluster.Conn
	createdAt time.Time
	// revision is the highest header revision in the member's responses to clients and probes, or 0
	// if none has been observed since createdAt.
	revision atomic.Int64
}

// raise sets the watermark to revision, unless it is higher already. It is safe for concurrent use.
func (w *revisionHighWatermark) raise(revision int64) {
	for {
		current := w.revision.Load()
		if revision <= current || w.revision.CompareAndSwap(current, revision) {
			return
		}
	}
}

// linearizableReadState is the state of the [LinearizableRead] rule.
type linearizableReadState struct {
	*recorder
	cfg *Config

	// liveRevisionWatermarks holds the highest revision that each connected member has returned.
	// The slice is replaced instead of modified, so that each client call can keep the slice that
	// was current when it started.
	liveRevisionWatermarks atomic.Pointer[[]*revisionHighWatermark]
	// ackedWrites passes the revisions of clients' writes to the [durabilityChecker].
	ackedWrites acknowledgedWrites
	// suspects passes reads that appear to be stale from the goroutines that relay client traffic
	// to confirmSuspectedReads.
	suspects  chan suspectedRead
	freeCalls sync.Pool // of *kvCall

	// unconfirmedReads holds the suspected stale reads that await confirmation. Only the goroutine
	// that runs runStaleReadDetection accesses it.
	unconfirmedReads []pendingSuspect
}

// A pendingSuspect is a linearizable read that appeared to be stale, and that has been neither
// confirmed nor dismissed yet.
type pendingSuspect struct {
	suspectedRead
	// numConfirmationAttempts is the number of times that confirmSuspectedReads has tried
	// to confirm the read.
	numConfirmationAttempts uint
}

func newLinearizableReadState(cfg *Config, rec *recorder) *linearizableReadState {
	s := &linearizableReadState{recorder: rec, cfg: cfg, suspects: make(chan suspectedRead, maxSuspectedReads)}
	s.liveRevisionWatermarks.Store(new([]*revisionHighWatermark))
	s.freeCalls.New = func() any { return new(kvCall) }
	return s
}

// runStaleReadDetection updates the watermarks, and confirms or dismisses suspected stale reads,
// until ctx is canceled.
func (s *linearizableReadState) runStaleReadDetection(ctx context.Context) {
	ticker := time.NewTicker(readPollInterval)
	defer ticker.Stop()

	select {
	case <-ctx.Done():
		return
	case <-s.cfg.Members.Ready():
	}

	for {
		s.updateRevisionWatermarks(s.cfg.Members.View())
		s.confirmSuspectedReads(ctx)
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// updateRevisionWatermarks raises each connected member's watermark to the revision in its latest
// probe, and drops the watermarks of disconnected members.
func (s *linearizableReadState) updateRevisionWatermarks(view *cluster.View) {
	previous := *s.liveRevisionWatermarks.Load()
	var next []*revisionHighWatermark
	for _, member := range view.Members {
		conn := member.Conn()
		if conn == nil {
			continue
		}

		i := indexOfWatermark(previous, view.ClusterID, member.ID)
		if i < 0 || previous[i].conn != conn {
			// On a new connection, start from zero, because the member may have been restored to a
			// lower revision. Calls in flight hold the previous slice, so they cannot raise the new
			// watermark.
			next = append(next,
				&revisionHighWatermark{clusterID: view.ClusterID, memberID: member.ID, conn: conn,
					createdAt: time.Now()})
			continue
		}

		mark := previous[i]
		if probe := member.LastProbe(); probe.RequestedAt.After(mark.createdAt) {
			mark.raise(probe.Status.GetHeader().GetRevision())
		}
		next = append(next, mark)
	}
	s.liveRevisionWatermarks.Store(&next)
}

// indexOfWatermark returns the index of a member's watermark, or -1.
func indexOfWatermark(marks []*revisionHighWatermark, clusterID uint64, memberID quorum.MemberID) int {
	return slices.IndexFunc(marks, func(w *revisionHighWatermark) bool {
		return w.memberID == memberID && w.clusterID == clusterID
	})
}

// confirmSuspectedReads examines the linearizable reads that appeared to be stale. It reports those
// that are confirmed as violations, counts those that may have another explanation or have waited
// too long as skipped, and holds the others for its next call.
func (s *linearizableReadState) confirmSuspectedReads(ctx context.Context) {
	// Take only the reads that are queued now, so that clients cannot keep this loop running. This
	// goroutine is the only receiver, so the receive cannot block.
	for range len(s.suspects) {
		suspect := <-s.suspects
		if len(s.unconfirmedReads) == maxSuspectedReads {
			s.recordSkipped(LinearizableRead, SkipOverloaded)
			continue
		}
		s.unconfirmedReads = append(s.unconfirmedReads, pendingSuspect{suspectedRead: suspect})
	}
	if len(s.unconfirmedReads) == 0 {
		return
	}

	// Back off exponentially: query the members only on a read's attempts 1, 2, 4, 8 and so on. All
	// waiting reads share the resulting evidence.
	isQueryDue := false
	for i := range s.unconfirmedReads {
		s.unconfirmedReads[i].numConfirmationAttempts++
		isQueryDue = isQueryDue || bits.OnesCount(s.unconfirmedReads[i].numConfirmationAttempts) == 1
	}
	evidence := s.collectReadEvidence(ctx, isQueryDue)

	s.unconfirmedReads = slices.DeleteFunc(s.unconfirmedReads, func(read pendingSuspect) bool {
		isConfirmed, skipReason := confirmStaleRead(read.suspectedRead, evidence)
		switch {
		case isConfirmed:
			s.reportViolation(read.violation())
		case skipReason != "":
			s.recordSkipped(LinearizableRead, skipReason)
		case read.numConfirmationAttempts >= maxConfirmationAttempts:
			s.recordSkipped(LinearizableRead, SkipNotCovered)
		default:
			return false
		}
		return true
	})
}

// collectReadEvidence returns what is known about the members that are involved in the suspected
// stale reads that await confirmation. It sends requests to those members only if
// shouldQueryMembers is true.
func (s *linearizableReadState) collectReadEvidence(ctx context.Context, shouldQueryMembers bool) staleReadEvidence {
	evidence := staleReadEvidence{
		hasRevisionSkew: s.cfg.RevisionSkewDetector.HasRevisionSkew(),
		conns:           map[quorum.MemberID]*cluster.Conn{},
		statusRevisions: map[quorum.MemberID]cluster.ConnRevision{},
	}

	var responded []*cluster.Member
	for _, member := range s.cfg.Members.View().Members {
		isInvolved := slices.ContainsFunc(s.unconfirmedReads, func(read pendingSuspect) bool {
			return read.earlierResponse.memberID == member.ID || read.readResponse.memberID == member.ID
		})
		// Known skew dismisses every suspected read, so no further evidence is needed.
		if !isInvolved || !shouldQueryMembers || evidence.hasRevisionSkew {
			continue
		}
		if status, ok := s.requestCurrentRevision(ctx, member); ok {
			evidence.statusRevisions[member.ID] = status
			responded = append(responded, member)
		}
	}

	// Confirmation compares two members: the member that served the read, and the member that was
	// ahead of it.
	if len(responded) >= 2 && !s.cfg.Pause.IsPaused() {
		evidence.revisionsAtIndex = s.cfg.RevisionSkewDetector.RevisionsAtIndex(ctx, responded)
	}

	// The connections are read last, because the requests above may have revealed that a member has
	// restarted.
	for _, member := range s.cfg.Members.View().Members {
		evidence.conns[member.ID] = member.Conn()
	}
	return evidence
}

// requestCurrentRevision returns the member's revision from a Status request. It returns false if
// the comparisons are paused or the request fails.
func (s *linearizableReadState) requestCurrentRevision(
	ctx context.Context, member *cluster.Member,
) (revision cluster.ConnRevision, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, confirmationRequestTimeout)
	defer cancel()
	release, err := member.AcquireRequestSlot(ctx)
	if err != nil {
		return cluster.ConnRevision{}, false
	}
	defer release()

	// Check for a pause last, because it may have begun during the wait for the slot.
	if s.cfg.Pause.IsPaused() {
		return cluster.ConnRevision{}, false
	}

	resp := member.Status(ctx)
	if resp.Err != nil {
		return cluster.ConnRevision{}, false
	}
	return cluster.ConnRevision{Conn: resp.Conn, Revision: resp.Body.GetHeader().GetRevision()}, true
}
