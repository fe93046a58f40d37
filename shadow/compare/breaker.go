package compare

import (
	"cmp"
	"fmt"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const (
	// The pause after a broken read doubles each time, from minPause to maxPause.
	minPause = 5 * time.Second
	maxPause = 10 * time.Minute
	// pauseResetTime is the time without a broken read after which the next pause
	// is minPause again.
	pauseResetTime = time.Hour
)

// A BrokenRead is a read during which the connection to the member broke.
type BrokenRead struct {
	Member *cluster.Member
	// Range is the range that was requested. For a batch, it is the first key.
	Range Range
	At    time.Time
}

// Describe returns a clause that names the member and the range. formatRange
// must redact and escape the keys. It is passed a nil end, and returns an empty
// one, if the range extends to the end of the key space.
func (r BrokenRead) Describe(formatRange func(key, end []byte) (from, to string)) string {
	from, to := formatRange(r.Range.Key, r.Range.ExclusiveEnd())
	keys := fmt.Sprintf("the keys from %s to %s", from, cmp.Or(to, "the end of the key space"))
	if len(r.Range.End) == 0 {
		keys = "the key " + from
	}
	name := cmp.Or(r.Member.Name, r.Member.ID.String())
	return fmt.Sprintf("%s disconnected while reading %s, and may have crashed", name, keys)
}

// A Breaker is a circuit breaker that keeps key reads from costing a cluster
// its quorum.
//
// etcd exits when it reads a key whose record is missing from its backend, and
// all members can have that damage at once (etcd issue 22376). Reads that no
// client asked for are therefore sent only while the cluster can spare a voter,
// and pause after a [BrokenRead].
//
// All readers of a cluster within one process must use the same Breaker. Its
// methods are safe for concurrent use.
type Breaker struct {
	// OnBrokenRead, if not nil, is called after each broken read. It must be set
	// before the Breaker is used.
	OnBrokenRead func(BrokenRead)

	members   *cluster.Tracker
	isOneShot bool

	mu       sync.Mutex
	isForced bool
	// maxVoters is the largest number of voters seen in the cluster clusterID.
	clusterID  uint64
	maxVoters  int
	lastBroken BrokenRead
	pause      time.Duration
}

// NewBreaker returns a Breaker for a long-running process.
func NewBreaker(members *cluster.Tracker) *Breaker { return &Breaker{members: members} }

// NewOneShotBreaker returns a Breaker for a command that runs once. Its pause
// after a broken read never ends.
func NewOneShotBreaker(members *cluster.Tracker) *Breaker {
	return &Breaker{members: members, isOneShot: true}
}

// Force allows reads even while no voter can be spared. They still pause after
// a broken read.
func (b *Breaker) Force() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isForced = true
}

// Status returns [OK] if a read that no client asked for may be sent now, and
// otherwise [NoSpareVoter] or [ReadsSuspended].
func (b *Breaker) Status() ReadStatus {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.isOneShot && b.lastBroken.Member != nil:
		return ReadsSuspended
	case !b.isForced && !b.hasSpareVoter():
		return NoSpareVoter
	case time.Since(b.lastBroken.At) < b.pause:
		return ReadsSuspended
	}
	return OK
}

// statusFor is like Status for a read with the given [Options.SampledAt]. A
// sample is exempt unless a read has broken since it was taken. One client call
// can cause several comparisons, which must not crash one member each.
func (b *Breaker) statusFor(sampledAt time.Time) ReadStatus {
	if last, _ := b.LastBrokenRead(); sampledAt.After(last.At) {
		return OK
	}
	return b.Status()
}

// hasSpareVoter reports whether a quorum would remain if a voter crashed. A
// cluster that has never had more than two voters cannot meet that condition,
// so it is enough that all of them are up. b.mu must be held.
func (b *Breaker) hasSpareVoter() bool {
	view := b.members.View()
	numVoters, numUp := 0, 0
	for _, listed := range view.MemberList() {
		if listed.GetIsLearner() {
			continue
		}
		numVoters++
		if m := view.Member(quorum.MemberID(listed.GetID())); m != nil && m.IsUp() {
			numUp++
		}
	}

	if view.ClusterID != b.clusterID {
		b.clusterID = view.ClusterID
		b.maxVoters = 0
	}
	// An unconfirmed list is not remembered, because it may be one member's damage.
	b.maxVoters = max(b.maxVoters, len(view.VoterIDs))
	return numUp > 0 && numUp >= min(quorum.MajoritySize(numVoters)+1, max(b.maxVoters, numVoters))
}

// LastBrokenRead returns the latest broken read, or false if there was none.
func (b *Breaker) LastBrokenRead() (BrokenRead, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastBroken, b.lastBroken.Member != nil
}

// trip starts a pause because the connection to m broke while m was reading r.
func (b *Breaker) trip(m *cluster.Member, r Range) { b.TripOnce(m, r, time.Now()) }

// TripOnce starts a pause because the connection to m broke during a read of r, unless one has
// started since that was sent. Concurrent reads thus do not double the pause of each other.
func (b *Breaker) TripOnce(m *cluster.Member, r Range, sentAt time.Time) {
	read := BrokenRead{Member: m, Range: r, At: time.Now()}

	b.mu.Lock()
	if b.lastBroken.At.After(sentAt) {
		b.mu.Unlock()
		return
	}
	if read.At.Sub(b.lastBroken.At) > pauseResetTime {
		b.pause = minPause
	} else {
		b.pause = min(2*b.pause, maxPause)
	}
	b.lastBroken = read
	b.mu.Unlock()

	if b.OnBrokenRead != nil {
		b.OnBrokenRead(read)
	}
}
