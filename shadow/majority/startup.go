package majority

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
)

// A Phase says whether the wait has ever worked in this process. Some installations never let it work,
// and must not pay for it with stalls and warnings. Losing the protection later is a different matter.
type Phase int

const (
	// Starting means that the watches of a majority have yet to start. Responses wait for them.
	Starting Phase = iota
	// Unavailable means that those watches could not be started, because etcd denies them, or because
	// Parallax cannot reach the other voters. Responses do not wait, and Parallax keeps trying.
	Unavailable
	// Established means that the watches of a majority have run. This phase never ends.
	Established
)

// maxStartupTime is how long the phase Starting lasts once a member can serve clients. That member's
// peers are then up, and a few rounds of probes have had the chance to find them.
const maxStartupTime = 3 * time.Second

// AwaitStartup blocks until the phase is no longer Starting, or ctx is canceled.
func (w *Watcher) AwaitStartup(ctx context.Context) {
	for s := w.latest.Load(); s.startup.phase == Starting; s = w.latest.Load() {
		select {
		case <-s.replaced:
		case <-ctx.Done():
			return
		}
	}
}

// A startup tracks the [Phase]. The zero value is Starting.
type startup struct {
	phase Phase
	// servingSince is since when some endpoint has been in rotation, or zero if none is.
	servingSince time.Time
}

// next returns the startup after a tick at which the Watcher has the state s.
func (st startup) next(s *watchState, routes routing.Decision, now time.Time) startup {
	if st.phase == Established {
		return st
	}

	if !slices.ContainsFunc(slices.Concat(routes.Priority...), routes.IsInRotation) {
		st.servingSince = time.Time{}
	} else if st.servingSince.IsZero() {
		st.servingSince = now
	}

	var numAllowed int
	var isWatched bool
	for id, v := range s.byID {
		isWatched = isWatched || s.currentVerdict(id, now) != silent
		if !v.isDenied.Load() {
			numAllowed++
		}
	}
	isDenied := routes.IsBlind || (len(s.voters) > 0 && !quorum.IsMajority(numAllowed, len(s.voters)))
	isOverdue := !st.servingSince.IsZero() && now.Sub(st.servingSince) >= maxStartupTime

	switch {
	case isWatched:
		st.phase = Established
	case isDenied, isOverdue:
		st.phase = Unavailable
	}
	return st
}
