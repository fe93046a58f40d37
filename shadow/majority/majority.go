// Package majority implements --wait-for-majority: it decides whether a majority of the
// voters has made the same changes as a member, up to the revision of its response, and
// stores the records that the response shows.
//
// A [Watcher] watches all keys on each voter, and compares a digest of each revision. The
// proxy asks a [Gate] whether it may relay the responses of one connection. A Gate reads the
// snapshots that the Watcher publishes, and has the records verified in the background, so it
// never blocks.
//
// The package reports no divergence: a difference only directs the other checks to a key.
// The rules and their proof are in docs/design/majority.md.
package majority

import (
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/guard"
)

// Config holds the dependencies of a [Watcher]. All are required.
type Config struct {
	Members *cluster.Tracker
	Guard   *guard.Guard
	Breaker *compare.Breaker
	Logger  *slog.Logger
	// OnDispute is called when two members begin to differ, with the events of one of them,
	// if there are any. It must not block.
	OnDispute func([]*mvccpb.Event)
	// OnRecordsDiffer is called with the first keys at which two members' reads differ, which
	// are none if only their counts do. It must not block.
	OnRecordsDiffer func(keys [][]byte, revision int64)
}

// A Watcher tracks up to which revision the voters agree. It is safe for concurrent use,
// and only [Watcher.Run] blocks.
type Watcher struct {
	cfg    Config
	latest atomic.Pointer[snapshot]
	// nonVoters stands for all members that are not known as voters.
	nonVoters *voter

	// These count the responses. Those in unprotected lack a majority for their changes, and
	// those in unverified only for their records.
	protected, unprotected, withheld atomic.Int64
	unverified                       [numGaps]atomic.Int64
	unprotectedWriteAt               atomic.Pointer[time.Time]

	// bufferedBytes is what the decoders of all connections hold.
	bufferedBytes atomic.Int64
	// peersLateAt is when a wait for records last expired, or nil if the peers have recovered.
	peersLateAt    atomic.Pointer[time.Time]
	isProbingPeers atomic.Bool

	// tie holds the argument of SetTie, which the next snapshot adopts.
	tie atomic.Int32

	// mu guards comparator, and orders the snapshots. Clients never wait for it.
	mu         sync.Mutex
	comparator *comparator
}

// A snapshot is immutable, apart from the atomic fields of its voters.
type snapshot struct {
	tally
	clusterID uint64
	byID      map[quorum.MemberID]*voter
	replaced  chan struct{} // closed when the next snapshot is published
}

// A voter holds the state of a voting member that outlives its watches.
type voter struct {
	// conn is that of its latest watch, or nil before the first.
	conn     atomic.Pointer[cluster.Conn]
	isDenied atomic.Bool
	// unprotectedUpTo is zero while its responses wait. Once one has waited in vain, the others do
	// not, and unprotectedUpTo is the revision of the latest.
	unprotectedUpTo atomic.Int64
	// catchUpTo is the value of unprotectedUpTo at the last tick. It is guarded by Watcher.mu.
	catchUpTo int64

	// recent is nil unless it is being watched.
	recent atomic.Pointer[recentKeys]
	// readSlots has an element for each read that verifies records.
	readSlots chan struct{}
	// slowAt is when such a read last needed a hedge, or nil.
	slowAt atomic.Pointer[time.Time]
}

func newVoter() *voter { return &voter{readSlots: make(chan struct{}, maxReadsInFlight)} }

// New returns a Watcher. It does no I/O.
func New(cfg Config) *Watcher {
	w := &Watcher{cfg: cfg, comparator: newComparator(), nonVoters: newVoter()}
	w.latest.Store(&snapshot{replaced: make(chan struct{})})
	w.unprotectedWriteAt.Store(new(time.Time))
	return w
}

var responsesDesc = prometheus.NewDesc("parallax_majority_responses_total",
	"Total number of gRPC responses that were subject to --wait-for-majority, by result.",
	[]string{"result", "reason"}, nil)

// Describe implements [prometheus.Collector].
func (*Watcher) Describe(out chan<- *prometheus.Desc) { out <- responsesDesc }

// Collect implements [prometheus.Collector].
func (w *Watcher) Collect(out chan<- prometheus.Metric) {
	collect := func(count *atomic.Int64, result, reason string) {
		value := float64(count.Load())
		out <- prometheus.MustNewConstMetric(responsesDesc, prometheus.CounterValue, value, result, reason)
	}
	collect(&w.protected, "protected", "none")
	collect(&w.withheld, "withheld", "dispute")
	collect(&w.unprotected, "unprotected", "silence")
	for reason := noGap + 1; reason < numGaps; reason++ {
		collect(&w.unverified[reason], "unprotected", gapLabels[reason])
	}
}

// SetTie records whether the open incident has a difference on which no majority agrees.
func (w *Watcher) SetTie(tie Tie) { w.tie.Store(int32(tie)) }

// update calls change with w.mu held, and then publishes next with the comparator's pairs.
func (w *Watcher) update(change func(next *snapshot)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	next := *w.latest.Load()
	change(&next)
	next.pairs = slices.Clone(w.comparator.pairs)
	next.replaced = make(chan struct{})
	close(w.latest.Swap(&next).replaced)
}

// A Status describes the protection at one moment.
type Status struct {
	// IsPaused is set while the operator has paused the checks, so that no response waits.
	IsPaused bool
	// These lists hold the voters that are up and not avoided, by what would become of
	// their next response.
	ProtectedIDs, UnprotectedIDs, WithheldIDs []quorum.MemberID
	// DeniedIDs lists the voters that do not permit the watch.
	DeniedIDs []quorum.MemberID
	// Tie is the last argument of [Watcher.SetTie].
	Tie Tie
	// LacksSpareVoter is set while records are not verified, because a read could cost the quorum.
	LacksSpareVoter bool
	// These count the responses since the start.
	Protected, Unprotected, Withheld int64
	// UnprotectedWriteAt is when the response to a write was last unprotected, or zero.
	UnprotectedWriteAt time.Time
}

// Status returns the current state. It does not wait for [Watcher.Run].
func (w *Watcher) Status() Status {
	status := Status{
		IsPaused:  w.cfg.Guard.IsPaused(),
		Protected: w.protected.Load(), Unprotected: w.unprotected.Load(), Withheld: w.withheld.Load(),
		UnprotectedWriteAt: *w.unprotectedWriteAt.Load(),
	}
	for i := range w.unverified {
		status.Unprotected += w.unverified[i].Load()
	}
	s := w.latest.Load()
	status.Tie = s.tie
	status.LacksSpareVoter = w.cfg.Breaker.Status() != compare.OK
	view := w.cfg.Members.View()
	for _, id := range slices.Sorted(maps.Keys(s.byID)) {
		if s.byID[id].isDenied.Load() {
			status.DeniedIDs = append(status.DeniedIDs, id)
		}
		if m := view.Member(id); m == nil || !m.IsUp() || !s.hasVote(id) {
			continue
		}
		// Every pair that is being compared covers this span.
		switch v := s.decide(id, span{after: math.MaxInt64}, time.Now()); {
		case v == disputed:
			status.WithheldIDs = append(status.WithheldIDs, id)
		case v == agreed && s.byID[id].unprotectedUpTo.Load() == 0:
			status.ProtectedIDs = append(status.ProtectedIDs, id)
		default:
			status.UnprotectedIDs = append(status.UnprotectedIDs, id)
		}
	}
	return status
}
