// Package reset makes clients reload caches that may be wrong, after a divergent member has been drained or
// the cluster has been rolled back.
//
// Closing their connections is not enough. A client such as kube-apiserver resumes its watch on another member,
// and keeps whatever wrong data it has cached. It does list again if the watch fails with a compaction error, so
// a reset has the proxy abort the watch with that error.
//
// A [Selector] says which watches a reset applies to (selectors.go). Each connection's [Conn] consumes its decoded
// watches and reads (conn.go, watch.go), and spares a watch that continues a new list (reads.go). See "Resetting
// watches" in docs/design/guarantees.md.
package reset

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	// Window is how long a reset lasts. It covers gRPC's longest pause between two attempts to
	// connect, which is 120 seconds plus a fifth of jitter.
	Window = 3 * time.Minute

	// Delay is how long a reset waits before it ends the first watch. A busy cluster passes the
	// drained member's revision in that time, which saves kube-apiserver a second reset.
	Delay = 2 * time.Second

	// reconnectTime is how long most clients take to come back.
	reconnectTime = 10 * time.Second

	// maxResets limits the resets that last at the same time. One more ends the oldest.
	maxResets = 16

	// maxClients limits the clients that are remembered beyond one connection. A client's list directly
	// precedes its watch, so only the most recent clients matter.
	maxClients = 256
)

// A reset is one call of [Resetter.Begin].
type reset struct {
	beganAt time.Time
	selects Selector
	// resumesUpTo is the highest revision from which a drained client is thought to resume its watch. It is zero if
	// the reset follows no drain. The Resetter's lock guards it.
	resumesUpTo int64
}

// A Resetter carries out the resets of one proxy. It is safe for concurrent use.
type Resetter struct {
	onFailure func(inspect.Client)

	// isLasting reports whether there are resets. It keeps ordinary reads from taking mu.
	isLasting atomic.Bool

	hasSeenKubernetes atomic.Bool

	// mu guards the fields below, and those of every Conn.
	mu      sync.Mutex
	resets  []*reset // those whose window is open, oldest first
	conns   map[*Conn]bool
	clients *simplelru.LRU[inspect.Client, *clientLog]
}

// New returns a Resetter. onFailure is called, possibly several times, for a client whose traffic cannot be
// decoded, or that keeps resuming without listing. It can be called concurrently.
func New(onFailure func(inspect.Client)) *Resetter {
	clients, _ := simplelru.NewLRU[inspect.Client, *clientLog](maxClients, nil) // fails only for an invalid size
	return &Resetter{onFailure: onFailure, conns: map[*Conn]bool{}, clients: clients}
}

// Begin ends each open stream that is selected, taking all the watches of a stream as one. For [Window], it
// then ends the stream of each new watch that is selected and continues from a revision, unless the
// client has listed all keys of that watch since. One error would not be enough, because Go's client
// drops the error if the application is busy.
func (r *Resetter) Begin(selects Selector) { r.begin(&reset{selects: selects}) }

// BeginAfterDrain is like [Resetter.Begin], for the drain of a member. The reset applies to every connection, because
// a client may have left that member earlier. Its own connections must be fenced by now, so that no read from it
// counts. revision returns the highest revision of any member. Neither function blocks.
func (r *Resetter) BeginAfterDrain(selects Selector, revision func() int64) {
	// While the drained clients return, their watches advance until they get the error.
	latest := &reset{selects: selects, resumesUpTo: math.MaxInt64}
	r.begin(latest)
	time.AfterFunc(reconnectTime, func() {
		reached := revision()
		r.mu.Lock()
		defer r.mu.Unlock()
		latest.resumesUpTo = reached + 1
	})
}

func (r *Resetter) begin(latest *reset) {
	r.mu.Lock()
	defer r.mu.Unlock()

	latest.beganAt = time.Now()
	r.resets = append(r.resets[max(0, len(r.resets)+1-maxResets):], latest)
	r.isLasting.Store(true)
	time.AfterFunc(Window, func() { r.end(latest) })

	for c := range r.conns {
		c.begin(latest)
	}
}

// end closes the window of a reset.
func (r *Resetter) end(over *reset) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.resets = slices.DeleteFunc(r.resets, func(other *reset) bool { return other == over }); len(r.resets) > 0 {
		return
	}

	r.isLasting.Store(false)
	r.clients.Purge()
	for c := range r.conns {
		c.reads = nil
	}
}

// IsResetting reports whether a reset has yet to end a watch, or is giving clients time to reconnect. After
// that, it still applies to clients that come late.
func (r *Resetter) IsResetting() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for c := range r.conns {
		if c.numEnding > 0 {
			return true // a watch can't be ended while the member is in the middle of a message
		}
	}
	return r.awaitsReconnects()
}

// HasSeenKubernetes reports whether any client has ever created a watch for which [Watch.IsInRegistry] is set.
func (r *Resetter) HasSeenKubernetes() bool { return r.hasSeenKubernetes.Load() }

// awaitsReconnects reports whether most clients of the latest reset may have yet to come back. r.mu must be held.
func (r *Resetter) awaitsReconnects() bool {
	return len(r.resets) > 0 && time.Since(r.resets[len(r.resets)-1].beganAt) < reconnectTime
}
