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
	// readPollInterval is the time between two polls, each of which updates the
	// watermarks and examines the suspected stale reads.
	readPollInterval = time.Second

	// maxSuspectedReads limits both the queue of new suspected stale reads and
	// the number that are held for confirmation.
	maxSuspectedReads = 256

	// maxConfirmationPolls is the number of polls for which a suspected stale read
	// is held. A member that served a stale read has typically just been
	// unresponsive, so the monitor may not query it again for a while.
	maxConfirmationPolls = 64

	confirmationRequestTimeout = time.Second
)

// A RevisionComparer compares the revisions of members. It distinguishes a
// stale read from a member whose revision has diverged.
type RevisionComparer interface {
	// HasRevisionSkew reports whether the members' revisions are known to have
	// diverged. It does no I/O.
	HasRevisionSkew() bool

	// RevisionsAtIndex queries members, and returns their revisions after one and
	// the same log entry. It returns nil if it cannot determine them.
	RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex
}

// A revisionHighWatermark is the highest revision that a member has returned,
// to clients or to probes, in one connection epoch. Only responses to requests
// that were sent after createdAt may raise it, because an earlier request may
// have been served by an earlier process.
type revisionHighWatermark struct {
	clusterID uint64
	memberID  quorum.MemberID
	epoch     uint64
	createdAt time.Time
	revision  atomic.Int64 // zero until the first response
}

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
	// watermarks holds one watermark for each connected member. The slice is
	// replaced instead of modified, so that each call can keep the slice that was
	// current when it started.
	watermarks  atomic.Pointer[[]*revisionHighWatermark]
	ackedWrites acknowledgedWrites
	suspects    chan suspectedRead
	freeCalls   sync.Pool // of *kvCall

	// unconfirmedReads holds the suspected stale reads that await confirmation.
	// Only the goroutine that polls accesses it.
	unconfirmedReads []unconfirmedStaleRead
}

type unconfirmedStaleRead struct {
	suspectedRead
	numPolls uint // the number of polls that have examined it
}

func newLinearizableReadState() *linearizableReadState {
	s := &linearizableReadState{suspects: make(chan suspectedRead, maxSuspectedReads)}
	s.watermarks.Store(new([]*revisionHighWatermark))
	s.freeCalls.New = func() any { return new(kvCall) }
	return s
}

// runReadRule maintains the watermarks and confirms suspected stale reads until
// ctx is canceled.
func (c *Checker) runReadRule(ctx context.Context) error {
	ticker := time.NewTicker(readPollInterval)
	defer ticker.Stop()
	select {
	case <-ctx.Done():
		return nil
	case <-c.cfg.Members.Ready():
	}
	for {
		c.readRule.updateWatermarks(c.cfg.Members.View())
		c.confirmSuspectedReads(ctx)
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// updateWatermarks replaces the watermarks of the members whose connection
// epoch has changed, and raises the others to the result of the latest probe.
func (s *linearizableReadState) updateWatermarks(view *cluster.View) {
	previous := *s.watermarks.Load()
	var next []*revisionHighWatermark
	for _, member := range view.Members {
		epoch := member.Epoch()
		if epoch == 0 {
			continue
		}
		i := indexOfWatermark(previous, view.ClusterID, member.ID)
		if i < 0 || previous[i].epoch != epoch {
			next = append(next,
				&revisionHighWatermark{clusterID: view.ClusterID, memberID: member.ID, epoch: epoch,
					createdAt: time.Now()})
			continue
		}
		mark := previous[i]
		if probe := member.LastProbe(); probe.RequestedAt.After(mark.createdAt) {
			mark.raise(probe.Status.GetHeader().GetRevision())
		}
		next = append(next, mark)
	}
	s.watermarks.Store(&next)
}

// indexOfWatermark returns the index of a member's watermark, or -1.
func indexOfWatermark(marks []*revisionHighWatermark, clusterID uint64, memberID quorum.MemberID) int {
	return slices.IndexFunc(marks, func(w *revisionHighWatermark) bool {
		return w.memberID == memberID && w.clusterID == clusterID
	})
}

// confirmSuspectedReads reports or discards the suspected stale reads that can
// be decided, and holds the others for a later poll.
func (c *Checker) confirmSuspectedReads(ctx context.Context) {
	s := c.readRule
	for range len(s.suspects) {
		suspect := <-s.suspects
		if len(s.unconfirmedReads) == maxSuspectedReads {
			c.recordSkipped(LinearizableRead, SkipUnconfirmedRead)
			continue
		}
		s.unconfirmedReads = append(s.unconfirmedReads, unconfirmedStaleRead{suspectedRead: suspect})
	}
	if len(s.unconfirmedReads) == 0 {
		return
	}

	// Back off exponentially: query the members only in the first, second, fourth
	// and so on of the polls that examine a read.
	isQueryDue := false
	for i := range s.unconfirmedReads {
		s.unconfirmedReads[i].numPolls++
		isQueryDue = isQueryDue || bits.OnesCount(s.unconfirmedReads[i].numPolls) == 1
	}
	evidence := c.collectReadEvidence(ctx, isQueryDue)

	s.unconfirmedReads = slices.DeleteFunc(s.unconfirmedReads, func(read unconfirmedStaleRead) bool {
		isConfirmed, skipReason := confirmStaleRead(read.suspectedRead, evidence)
		switch {
		case isConfirmed:
			c.reportViolation(read.violation())
		case skipReason != "":
			c.recordSkipped(LinearizableRead, skipReason)
		case read.numPolls >= maxConfirmationPolls:
			c.recordSkipped(LinearizableRead, SkipUnconfirmedRead)
		default:
			return false
		}
		return true
	})
}

// collectReadEvidence returns what is known about the members that the held
// reads involve. It sends requests only if isQueryDue is true.
func (c *Checker) collectReadEvidence(ctx context.Context, isQueryDue bool) staleReadEvidence {
	evidence := staleReadEvidence{
		hasRevisionSkew:  c.cfg.RevisionComparer.HasRevisionSkew(),
		connectionEpochs: map[quorum.MemberID]uint64{},
		statusRevisions:  map[quorum.MemberID]cluster.EpochRevision{},
	}

	var responded []*cluster.Member
	for _, member := range c.cfg.Members.View().Members {
		isInvolved := slices.ContainsFunc(c.readRule.unconfirmedReads, func(read unconfirmedStaleRead) bool {
			return read.earlierResponse.memberID == member.ID || read.readResponse.memberID == member.ID
		})
		if !isInvolved || !isQueryDue || evidence.hasRevisionSkew {
			continue
		}
		if status, ok := c.requestCurrentRevision(ctx, member); ok {
			evidence.statusRevisions[member.ID] = status
			responded = append(responded, member)
		}
	}
	if len(responded) >= 2 && !c.cfg.PanicGuard.IsPaused() {
		evidence.revisionsAtIndex = c.cfg.RevisionComparer.RevisionsAtIndex(ctx, responded)
	}

	// The epochs are read last, because the requests may have revealed a restart.
	for _, member := range c.cfg.Members.View().Members {
		evidence.connectionEpochs[member.ID] = member.Epoch()
	}
	return evidence
}

// requestCurrentRevision sends a Status request to member, unless the shadow is
// paused. It reports whether a response can be attributed to the member and to
// one connection epoch.
func (c *Checker) requestCurrentRevision(ctx context.Context, member *cluster.Member) (cluster.EpochRevision, bool) {
	ctx, cancel := context.WithTimeout(ctx, confirmationRequestTimeout)
	defer cancel()
	release, err := member.AcquireRequestSlot(ctx)
	if err != nil {
		return cluster.EpochRevision{}, false
	}
	defer release()
	if c.cfg.PanicGuard.IsPaused() {
		return cluster.EpochRevision{}, false
	}

	resp := member.Status(ctx)
	if resp.Err != nil || resp.EpochChanged || resp.IDMismatch {
		return cluster.EpochRevision{}, false
	}
	return cluster.EpochRevision{Epoch: resp.Epoch, Revision: resp.Body.GetHeader().GetRevision()}, true
}
