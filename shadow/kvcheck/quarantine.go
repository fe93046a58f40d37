package kvcheck

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const (
	// minHealthyTime is how long all voters must have been healthy before a
	// quarantined range is read again.
	minHealthyTime = 5 * time.Minute
	// probationTime is how much longer than minHealthyTime all voters must stay
	// healthy before a range that was quarantined only once is forgotten. With the
	// default limits, the scrub reads the range again well within this time.
	probationTime = time.Hour
	// maxInterruptions limits how many interruptions a [Quarantine] stores. An
	// interruption is a read during which the connection to the member broke,
	// possibly because the read crashed it. A batch of reads counts as one.
	maxInterruptions = 1000
)

// Interruption records that the connection to a member broke while the member
// was reading a range.
type Interruption struct {
	// FailedReadRange is the entire range that was requested, regardless of any
	// limit. For a batch, it is the lowest key.
	FailedReadRange Range
	// NumOtherKeysInBatch is the number of further reads in the batch, whose keys
	// are quarantined too. It is 0 if the request was not a batch.
	NumOtherKeysInBatch    int
	DisconnectedMemberID   quorum.MemberID
	DisconnectedMemberName string
	// Repeated is true if an overlapping range had caused an interruption before.
	// The range then stays quarantined until [Quarantine.ReleaseAll] is called.
	Repeated bool
}

// Describe returns a clause that names the member and the range. formatRange
// must redact and escape the keys. It is passed a nil end, and returns an empty
// one, if the range extends to the end of the key space.
func (in Interruption) Describe(formatRange func(key, end []byte) (from, to string)) string {
	from, to := formatRange(in.FailedReadRange.Key, in.FailedReadRange.ExclusiveEnd())
	keys := fmt.Sprintf("the keys from %s to %s", from, cmp.Or(to, "the end of the key space"))
	if len(in.FailedReadRange.End) == 0 {
		keys = "the key " + from
	}
	if in.NumOtherKeysInBatch > 0 {
		keys = fmt.Sprintf("a batch of %d keys that starts with %s", in.NumOtherKeysInBatch+1, from)
	}
	name := cmp.Or(in.DisconnectedMemberName, in.DisconnectedMemberID.String())
	return fmt.Sprintf("%s disconnected while reading %s, and may have crashed", name, keys)
}

// A Quarantine blocks reads that may crash etcd, so that they do not cause the
// cluster to lose its quorum.
//
// etcd exits when it reads a key whose index entry refers to a record that is
// missing from the backend. All members can have that damage simultaneously,
// for any number of keys (etcd issue 22376). The only visible symptom is a
// connection that breaks during a read, which is called an interruption.
//
// Overlapping ranges are never read on two members at the same time. What
// happens after an interruption depends on the constructor: see [NewQuarantine]
// and [NewOneShotQuarantine].
//
// The state is not shared with other processes. All readers of a cluster within
// one process must use the same Quarantine, which is safe for concurrent use.
type Quarantine struct {
	members     *cluster.Tracker // nil for a one-shot quarantine
	logger      *slog.Logger
	describeKey func(key []byte) string

	mu             sync.Mutex
	suspectedReads []*readSuspectedOfCrash // oldest first
	pendingReads   []*pendingMemberRead    // in flight or waiting, oldest first
}

// A readSuspectedOfCrash is a read that may have crashed the member that served
// it, because the connection broke before the response arrived.
type readSuspectedOfCrash struct {
	Interruption
	keysBeingRead        keySet
	interruptedAt        time.Time
	votersAtInterruption int

	// The remaining fields are set by refresh.

	// hasSpareVoter is true while the cluster can tolerate another failure. While
	// it is false, the entry suspends all reads.
	hasSpareVoter bool
	// isReadable is true while the range may be read.
	isReadable bool
}

// A pendingMemberRead registers a read of a range on one member. Later reads
// of overlapping ranges on other members wait until it is released.
type pendingMemberRead struct {
	keys     keySet
	memberID quorum.MemberID
	released chan struct{}
}

// NewQuarantine returns a Quarantine for a long-running process that monitors
// the cluster tracked by members. It enforces these rules after an
// interruption:
//
//   - No keys are read while the failure of another voter would cost the
//     quorum.
//   - The range itself is not read on any member until all voters have been
//     healthy for five minutes.
//   - After a repeated interruption, the range is not read until an operator
//     releases it.
//
// Most interruptions have a harmless cause, such as a restart. A single
// interruption is therefore forgotten once all voters have been healthy for
// another hour, and any interruption is forgotten if its member is removed and
// a voter can be spared.
func NewQuarantine(members *cluster.Tracker) *Quarantine {
	return &Quarantine{members: members}
}

// NewOneShotQuarantine returns a Quarantine for a command that runs once. The
// first interruption suspends all reads for good, so that a single run crashes
// at most one member.
func NewOneShotQuarantine() *Quarantine { return &Quarantine{} }

// SetLogger makes q log each interruption, unless logger is nil. describeKey
// must redact the key. SetLogger must be called before q is used.
func (q *Quarantine) SetLogger(logger *slog.Logger, describeKey func(key []byte) string) {
	q.logger, q.describeKey = logger, describeKey
}

// awaitTurnToRead waits until all earlier reads of overlapping
// ranges on other members have finished. The caller must record an interruption
// before it calls release, so that the next reader sees it.
func (q *Quarantine) awaitTurnToRead(ctx context.Context, memberID quorum.MemberID,
	keys ...Range) (release func(), err error) {
	// Later readers may still inspect this entry after it has been released,
	// when the caller is free to modify keys.
	own := &pendingMemberRead{keys: slices.Clone(keys), memberID: memberID, released: make(chan struct{})}
	q.mu.Lock()
	earlier := slices.Clone(q.pendingReads)
	q.pendingReads = append(q.pendingReads, own)
	q.mu.Unlock()

	release = func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.pendingReads = slices.DeleteFunc(q.pendingReads, func(other *pendingMemberRead) bool { return other == own })
		close(own.released)
	}
	for _, other := range earlier {
		if other.memberID == memberID || !other.keys.overlaps(keys) {
			continue
		}
		select {
		case <-other.released:
		case <-ctx.Done():
			release()
			return nil, ctx.Err()
		}
	}
	return release, nil
}

// blockKeysAfterDisconnect quarantines keys, which form a keySet, after the
// connection to m broke while m was reading them.
func (q *Quarantine) blockKeysAfterDisconnect(m *cluster.Member, keys ...Range) {
	r := keys[0]
	entry := &readSuspectedOfCrash{
		Interruption: Interruption{FailedReadRange: r, NumOtherKeysInBatch: len(keys) - 1, DisconnectedMemberID: m.ID,
			DisconnectedMemberName: m.Name},
		keysBeingRead: slices.Clone(keys),
		interruptedAt: time.Now(),
	}
	if q.members != nil {
		entry.votersAtInterruption = assessClusterHealth(q.members.View()).voters
	}

	q.mu.Lock()
	entry.Repeated = slices.ContainsFunc(q.suspectedReads, func(e *readSuspectedOfCrash) bool {
		return e.keysBeingRead.overlaps(keys)
	})
	q.suspectedReads = slices.DeleteFunc(q.suspectedReads, func(e *readSuspectedOfCrash) bool {
		return r.containsRange(e.keysBeingRead[0]) &&
			r.containsRange(e.keysBeingRead[len(e.keysBeingRead)-1])
	})
	if len(q.suspectedReads) >= maxInterruptions {
		// Evict the oldest single interruption, or the oldest interruption if all are
		// repeated.
		i := max(0, slices.IndexFunc(q.suspectedReads, func(e *readSuspectedOfCrash) bool { return !e.Repeated }))
		q.suspectedReads = slices.Delete(q.suspectedReads, i, i+1)
	}
	q.suspectedReads = append(q.suspectedReads, entry)
	q.mu.Unlock()

	if q.logger != nil {
		q.logger.Warn("quarantined a key range because a member disconnected while reading it",
			"member", m.Name, "member_id", m.ID.String(), "endpoint", m.URL, "first_key", q.describeKey(r.Key),
			"other_keys", entry.NumOtherKeysInBatch, "revision", r.Revision, "repeated", entry.Repeated,
			"hint", "check the member's etcd log for a crash, and see 'parallax runbook member-lost'")
	}
}

// Refresh applies the current health of the cluster to all entries, and drops
// the entries that are no longer needed. Every query does this too. A
// long-running process should call Refresh every few seconds, so that
// interruptions expire and removals are noticed while nothing is being read.
func (q *Quarantine) Refresh() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.refresh()
}

// refresh implements Refresh. q.mu must be held.
func (q *Quarantine) refresh() {
	if len(q.suspectedReads) == 0 || q.members == nil {
		return
	}
	view := q.members.View()
	health := assessClusterHealth(view)
	var remaining []*readSuspectedOfCrash
	for _, e := range q.suspectedReads {
		// A cluster of one or two voters can never tolerate a failure, so for it the
		// best that can be required is that all voters are healthy. A cluster that
		// shrank to two after the interruption has to grow again first.
		e.hasSpareVoter = health.healthyVoters >= min(quorum.MajoritySize(health.voters)+1, e.votersAtInterruption)
		stableFor := min(health.allHealthyFor, time.Since(e.interruptedAt))
		e.isReadable = !e.Repeated && e.hasSpareVoter && stableFor >= minHealthyTime

		// VoterIDs is empty unless a quorum has confirmed the member list.
		isRemoved := len(view.VoterIDs) > 0 && !slices.Contains(view.MemberIDs, e.DisconnectedMemberID)
		isExpired := e.isReadable && stableFor >= minHealthyTime+probationTime
		if isExpired || (isRemoved && e.hasSpareVoter) {
			continue
		}
		remaining = append(remaining, e)
	}
	q.suspectedReads = remaining
}

// clusterHealth summarizes the state of the voters, as seen by the probes.
type clusterHealth struct {
	voters, healthyVoters int
	// allHealthyFor is zero unless all voters are healthy.
	allHealthyFor time.Duration
}

// assessClusterHealth summarizes the latest probes of the voters in view.
func assessClusterHealth(view *cluster.View) clusterHealth {
	var health clusterHealth
	voters := slices.DeleteFunc(slices.Clone(view.MemberList()), (*pb.Member).GetIsLearner)
	for i, voter := range voters {
		d := healthyFor(view.Member(quorum.MemberID(voter.GetID())))
		if d > 0 {
			health.healthyVoters++
		}
		if i == 0 || d < health.allHealthyFor {
			health.allHealthyFor = d
		}
	}
	health.voters = len(voters)
	return health
}

// healthyFor returns the age of the connection to m if m is healthy, and zero
// otherwise. A member is healthy if it responds to probes, and the latest
// status that it returned on the current connection names a leader. m is nil if
// the member has never started.
func healthyFor(m *cluster.Member) time.Duration {
	if m == nil {
		return 0
	}
	probe := m.LastProbe()
	probeAge := time.Since(probe.RequestedAt)
	connectedFor := m.ConnectedFor()
	if probe.Status.GetLeader() == 0 || probeAge > connectedFor {
		return 0
	}
	return connectedFor
}

// refusalReason returns OK if keys may be read now, and otherwise Quarantined
// or ReadsSuspended.
func (q *Quarantine) refusalReason(keys ...Range) ReadStatus {
	switch {
	case slices.ContainsFunc(q.keysThatMayCrashEtcd(), keySet(keys).overlaps):
		return Quarantined
	case q.IsSuspended():
		return ReadsSuspended
	}
	return OK
}

// keysThatMayCrashEtcd returns the keys that must not be read now because
// reading them may have crashed a member. It returns one set for each request
// during which the connection broke.
func (q *Quarantine) keysThatMayCrashEtcd() (blockedFromReading []keySet) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.refresh()
	for _, e := range q.suspectedReads {
		if !e.isReadable {
			blockedFromReading = append(blockedFromReading, e.keysBeingRead)
		}
	}
	return blockedFromReading
}

// OverlapsSuspectedCrash reports whether r overlaps an interruption that has
// not been forgotten yet, even if r may be read again. Another interruption of
// a read of r would count as repeated.
func (q *Quarantine) OverlapsSuspectedCrash(r Range) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.ContainsFunc(q.suspectedReads, func(e *readSuspectedOfCrash) bool {
		return e.keysBeingRead.overlaps(keySet{r})
	})
}

// IsSuspended reports whether all key reads are suspended because of an
// interruption.
func (q *Quarantine) IsSuspended() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.refresh()
	return slices.ContainsFunc(q.suspectedReads, func(e *readSuspectedOfCrash) bool { return !e.hasSpareVoter })
}

// Interruptions returns the interruptions whose ranges are quarantined now,
// oldest first.
func (q *Quarantine) Interruptions() []Interruption {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.refresh()
	var interruptions []Interruption
	for _, e := range q.suspectedReads {
		if !e.isReadable {
			interruptions = append(interruptions, e.Interruption)
		}
	}
	return interruptions
}

// Describe returns the result of [Interruption.Describe] for each quarantined
// range.
func (q *Quarantine) Describe(formatRange func(key, end []byte) (from, to string)) []string {
	var descriptions []string
	for _, interruption := range q.Interruptions() {
		descriptions = append(descriptions, interruption.Describe(formatRange))
	}
	return descriptions
}

// Len returns the number of ranges that must not be read now because reading
// them may have crashed a member. The keys of one batch count as one range.
func (q *Quarantine) Len() int { return len(q.Interruptions()) }

// Overlaps reports whether r overlaps a quarantined range.
func (q *Quarantine) Overlaps(r Range) bool {
	_, _, found := q.FirstOverlap(r)
	return found
}

// FirstOverlap returns the lowest quarantined range [from, to) that overlaps r,
// so that a scan can read around it. to is nil if the range extends to the end
// of the key space.
func (q *Quarantine) FirstOverlap(r Range) (from, to []byte, found bool) {
	for _, keys := range q.keysThatMayCrashEtcd() {
		if overlap, ok := keys.firstOverlap(r); ok && (!found || slices.Compare(overlap.Key, from) < 0) {
			from, to, found = overlap.Key, overlap.ExclusiveEnd(), true
		}
	}
	return from, to, found
}

// ReleaseAll forgets all interruptions. It is called on behalf of an operator.
func (q *Quarantine) ReleaseAll() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.suspectedReads = nil
}
