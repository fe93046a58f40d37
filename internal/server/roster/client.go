package roster

// This file holds what is known about one client, and decides its standing.

import (
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// A Standing says whether the proxy protects a client. The higher ones need more attention.
type Standing int

const (
	// Idle means that the client has not used keys through the proxy lately.
	Idle Standing = iota
	// Protected means that a majority confirms the client's responses, though perhaps not every one.
	Protected
	// Unprotected means that the client has used keys, but that no recent response was protected, or that the
	// proxy cannot decode some of its traffic.
	Unprotected
	// Bypassing means that the client has asked for the members and for no key, so it probably talks to the
	// members directly.
	Bypassing
)

// A habit is something that a client has been seen to do.
type habit int

const (
	// asksOtherThings stands for requests that say nothing about keys, such as health checks.
	asksOtherThings habit = iota
	listsMembers
	usesKeys
	// evadesDecoding stands for traffic that can touch keys, but that the proxy relays unseen.
	evadesDecoding
	getsProtectedResponses
	numHabits
)

// A sighting says whether a habit is current. A client with a quiet watch can keep its connection for hours
// without a request.
type sighting struct {
	numOpen int // the open connections that have shown the habit
	lastAt  time.Time
}

func (s sighting) isCurrent(now time.Time) bool { return s.numOpen > 0 || now.Sub(s.lastAt) < Window }

// Counts holds the number of responses with each outcome.
type Counts struct{ Protected, Unprotected, Withheld int64 }

// recentCounts is a ring of the counts in the minutes of the last Window, and in the current one.
type recentCounts [Window/time.Minute + 1]struct {
	minute int64
	Counts
}

func minuteOf(t time.Time) int64 { return t.Unix() / 60 }

func (r *recentCounts) add(o majority.Outcome, n int64, now time.Time) {
	minute := minuteOf(now)
	slot := &r[minute%int64(len(r))]
	if slot.minute != minute {
		slot.minute, slot.Counts = minute, Counts{}
	}

	switch o {
	case majority.Protected:
		slot.Protected += n
	case majority.Unprotected:
		slot.Unprotected += n
	case majority.Withheld:
		slot.Withheld += n
	}
}

func (r *recentCounts) sum(now time.Time) (total Counts) {
	for _, slot := range r {
		if minuteOf(now)-slot.minute < int64(len(r)) {
			total.Protected += slot.Protected
			total.Unprotected += slot.Unprotected
			total.Withheld += slot.Withheld
		}
	}
	return total
}

// A client is the mutable form of a [Client].
type client struct {
	id ID
	// isGated is false if responses do not wait for a majority, and so have no outcome.
	isGated bool
	conns   map[endpoint.Endpoint]int // guarded by the Roster's lock

	mu            sync.Mutex
	lastRequestAt time.Time
	habits        [numHabits]sighting
	responses     recentCounts
}

// isActive reports whether the client has done anything within the Window.
func (c *client) isActive(now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.habits[:], func(s sighting) bool { return s.isCurrent(now) })
}

// describe leaves out the connections.
func (c *client) describe(now time.Time) Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	has := func(h habit) bool { return c.habits[h].isCurrent(now) }
	d := Client{
		ID: c.id, LastRequestAt: c.lastRequestAt, Responses: c.responses.sum(now),
		HasProtectedResponse: has(getsProtectedResponses),
	}

	switch {
	case has(evadesDecoding), d.Responses.Unprotected > 0 && d.Responses.Protected == 0:
		d.Standing = Unprotected
	case d.HasProtectedResponse, d.Responses.Withheld > 0:
		d.Standing = Protected
	case has(listsMembers) && !has(usesKeys):
		d.Standing = Bypassing
	case has(usesKeys) && !c.isGated:
		d.Standing = Unprotected
	}
	return d
}
