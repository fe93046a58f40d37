package feed

// This file keeps the watches from filling a link. A watch that is far behind its own member confirms
// nothing in time, but its backlog still delays the probes and the clients.

import "time"

const (
	// maxLateness is how long a watch may take to deliver a revision that its member has reported. No
	// response waits for longer.
	maxLateness = time.Second
	// A watch that has delivered every revision within slowLateness for its first provingTime fits the link.
	slowLateness = 300 * time.Millisecond
	provingTime  = 3 * time.Second
	// The pauses between late watches grow by pauseFactor, from minPause to maxPause. They grow quickly,
	// because each attempt fills the link again for a few seconds.
	minPause    = 4 * time.Second
	maxPause    = time.Minute
	pauseFactor = 4
)

// A lateness tracks whether one watch keeps up with its member. The zero value owes no revision.
type lateness struct {
	// The watch has owed the revision target since owedSince. The target stays fixed until the watch gets
	// there, because on a busy cluster, a healthy watch is always slightly behind the newest revision.
	target    int64
	owedSince time.Time
	// firstSlowAt is when the watch first began to owe a revision for slowLateness, or zero.
	firstSlowAt time.Time
	isLate      bool // stays set
}

// observe notes that the watch has delivered one revision, and that the member has reported another.
func (l *lateness) observe(delivered, reported int64, now time.Time) {
	if delivered >= l.target {
		l.target, l.owedSince = reported, now
		return
	}

	owedFor := now.Sub(l.owedSince)
	if owedFor >= slowLateness && l.firstSlowAt.IsZero() {
		l.firstSlowAt = l.owedSince
	}
	l.isLate = l.isLate || owedFor >= maxLateness
}

// A pause is the time between a late watch of a member and the next one. The zero value has long ended.
type pause struct {
	length time.Duration
	endsAt time.Time
}

func (p pause) isActive(now time.Time) bool { return now.Before(p.endsAt) }

// next returns the pause after another late watch, which had kept up well for keptUpFor. If it did so for a
// while, the cause is a burst of writes rather than a link that is too slow, and restarting at once is enough
// to skip the backlog. Regular bursts would otherwise keep the watches paused nearly all the time.
func (p pause) next(keptUpFor time.Duration, now time.Time) pause {
	if keptUpFor >= provingTime || now.Sub(p.endsAt) > maxPause {
		return pause{endsAt: now}
	}
	length := min(max(pauseFactor*p.length, minPause), maxPause)
	return pause{length, now.Add(length)}
}
