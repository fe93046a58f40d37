// Package feed delivers the members' changes to the shadow. It runs at most one watch of all keys on each
// member, for as long as any subscriber wants it. The wait for a majority subscribes to every voter, and
// the completeness rule to one.
//
// A watch always starts at the member's current revision, and ends if it skips or repeats one. Each
// subscriber decides when to ask for another. A watch that cannot keep up with its member ends too, and
// the next one may have to wait (pace.go).
package feed

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/guard"
)

// A Change holds the events of one revision. It is never empty, and must not be modified.
type Change []*mvccpb.Event

// Revision returns the revision of the change.
func (c Change) Revision() int64 { return c[0].GetKv().GetModRevision() }

// A Position says how far a watch has got.
type Position struct {
	// Conn identifies the etcd process that is being watched.
	Conn     *cluster.Conn
	Revision int64
}

// A Subscriber receives the changes of the members that it has passed to [Feed.Want]. The calls for one
// member never overlap. They must neither block nor call the Feed.
type Subscriber interface {
	// WatchStarted announces that every revision after start will be delivered, in order.
	WatchStarted(m *cluster.Member, start Position)
	// WatchAdvanced delivers the next revisions.
	WatchAdvanced(m *cluster.Member, changes []Change)
	// WatchEnded says why the watch has ended, or could not be started. err is nil if the subscriber no
	// longer wants the watch.
	WatchEnded(m *cluster.Member, err error)
}

// startTimeout limits the creation of a watch, which can take a TLS handshake and a login. No probe would
// notice if the watch's connection hung.
const startTimeout = 10 * time.Second

var (
	errStartTimeout    = errors.New("the member has not confirmed the watch in time")
	errLate            = errors.New("the watch cannot keep up with its member")
	errRevisionSkipped = errors.New("the watch has skipped or repeated a revision")
	errPanicked        = errors.New("the watch has panicked")
)

// A Feed runs the watches. It is safe for concurrent use.
type Feed struct {
	members cluster.Reader
	guard   *guard.Guard
	running sync.WaitGroup

	mu      sync.Mutex
	watches map[quorum.MemberID]*watch
	pauses  map[quorum.MemberID]pause
}

// New returns a Feed without any watches. g may be nil.
func New(members cluster.Reader, g *guard.Guard) *Feed {
	return &Feed{
		members: members, guard: g, watches: map[quorum.MemberID]*watch{}, pauses: map[quorum.MemberID]pause{},
	}
}

// Want makes s a subscriber of exactly the given members, and starts or ends their watches as needed. A
// watch is started only on a member that is up and not paused, and is not restarted, so s must call Want
// regularly. It must call Want without members when it stops. Want does no I/O.
func (f *Feed) Want(s Subscriber, ids ...quorum.MemberID) {
	f.mu.Lock()
	defer f.mu.Unlock()

	view, now := f.members.View(), time.Now()
	for id, w := range f.watches {
		if hasEnded := w.review(s, slices.Contains(ids, id), view, now); !hasEnded {
			continue
		}
		delete(f.watches, id)
		if w.lateness.isLate {
			f.pauses[id] = f.pauses[id].next(w.lateness.firstSlowAt.Sub(w.requestedAt), now)
		}
	}

	for _, id := range ids {
		m := view.Member(id)
		if m != nil && m.Liveness() == cluster.Up && f.watches[id] == nil && !f.pauses[id].isActive(now) {
			f.watches[id] = f.start(m, s, now)
		}
	}
}

// start begins to watch m for s in the background.
func (f *Feed) start(m *cluster.Member, s Subscriber, now time.Time) *watch {
	ctx, cancel := context.WithCancelCause(context.Background())
	w := &watch{member: m, cancel: cancel, requestedAt: now, subscribers: []Subscriber{s}}
	f.running.Go(func() {
		err := errPanicked
		f.guard.RunWithRecover(func() { err = w.run(ctx) })
		w.end(cmp.Or(context.Cause(ctx), err), f.guard)
	})
	return w
}

// Paused returns the members whose next watch has to wait, because their last watches could not keep up.
// The IDs are in ascending order.
func (f *Feed) Paused() (ids []quorum.MemberID) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for id, p := range f.pauses {
		if p.isActive(time.Now()) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// Wait waits for the watches to end. No subscriber may want a member anymore.
func (f *Feed) Wait() { f.running.Wait() }

// A watch is one attempt to watch a member.
type watch struct {
	member      *cluster.Member
	cancel      context.CancelCauseFunc
	requestedAt time.Time
	lateness    lateness // guarded by Feed.mu

	// mu guards the fields below, and is held while a subscriber is called.
	mu          sync.Mutex
	subscribers []Subscriber
	position    Position // zero until the member has confirmed the watch
	hasEnded    bool
}

// review adds or removes s as a subscriber, and cancels the watch if it is of no more use.
func (w *watch) review(s Subscriber, isWanted bool, view *cluster.View, now time.Time) (hasEnded bool) {
	w.mu.Lock()
	defer w.mu.Unlock()

	isRunning := w.position.Conn != nil
	switch i := slices.Index(w.subscribers, s); {
	case w.hasEnded:
		return true
	case i < 0 && isWanted:
		w.subscribers = append(w.subscribers, s)
		if isRunning {
			s.WatchStarted(w.member, w.position)
		}
	case i >= 0 && !isWanted:
		w.subscribers = slices.Delete(w.subscribers, i, i+1)
		if isRunning {
			s.WatchEnded(w.member, nil)
		}
	}

	switch {
	case len(w.subscribers) == 0:
		w.cancel(nil)
	case !isRunning:
		if now.Sub(w.requestedAt) >= startTimeout {
			w.cancel(errStartTimeout)
		}
	case !view.HasConn(w.member.ID, w.position.Conn):
		// An open stream would delay the shutdown of a member whose connection has ended.
		w.cancel(cluster.ErrConnEnded)
	default:
		w.lateness.observe(w.position.Revision, w.member.LastProbe().Status.GetHeader().GetRevision(), now)
		if w.lateness.isLate {
			w.cancel(errLate)
		}
	}
	return false
}

// run delivers the member's changes until the watch fails or ctx is canceled, and returns the cause.
func (w *watch) run(ctx context.Context) error {
	stream, err := w.member.Watch(ctx)
	if err != nil {
		return err
	}
	position := Position{stream.Conn, stream.CreatedRevision}
	w.deliver(position, func(s Subscriber) { s.WatchStarted(w.member, position) })

	for {
		events, err := stream.Next()
		if err != nil {
			return err
		}

		// etcd may read CreatedRevision after the watch has started, so the first events can be at or
		// below it.
		events = slices.DeleteFunc(events, func(e *mvccpb.Event) bool {
			return e.GetKv().GetModRevision() <= stream.CreatedRevision
		})
		changes, ok := splitByRevision(events, position.Revision)
		if !ok {
			return errRevisionSkipped
		}
		if len(changes) > 0 {
			position.Revision += int64(len(changes))
			w.deliver(position, func(s Subscriber) { s.WatchAdvanced(w.member, changes) })
		}
	}
}

// deliver moves the watch to next, and notifies each subscriber.
func (w *watch) deliver(next Position, notify func(Subscriber)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.position = next
	for _, s := range w.subscribers {
		notify(s)
	}
}

// end notifies every subscriber, even if one of them panics.
func (w *watch) end(err error, g *guard.Guard) {
	w.cancel(err)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hasEnded = true
	for _, s := range w.subscribers {
		g.RunWithRecover(func() { s.WatchEnded(w.member, err) })
	}
}

// splitByRevision groups events by revision. ok is false unless the revisions are consecutive,
// starting at last+1.
func splitByRevision(events []*mvccpb.Event, last int64) (changes []Change, ok bool) {
	for len(events) > 0 {
		last++
		n := 0
		for n < len(events) && events[n].GetKv().GetModRevision() == last {
			n++
		}
		if n == 0 {
			return nil, false
		}
		changes = append(changes, events[:n])
		events = events[n:]
	}
	return changes, true
}
