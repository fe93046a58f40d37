package divergencelog

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

const (
	// minKeysShown is the number of keys that a [Digest] shows before it begins to count them instead.
	minKeysShown = 5
	// countInterval is the minimum time between two updates of that count.
	countInterval = 5 * time.Second
)

// A Digest condenses the log for a human reader. Once a member has skipped a write, its revisions are shifted, so
// it decides conditional writes differently, and hundreds of keys can differ as a consequence. For such a member,
// a Digest puts the keys that differed first at the top, and only counts the others. All other events pass unchanged.
//
// The zero value is ready to use. A Digest is not safe for concurrent use.
type Digest struct {
	pending []pendingEvent
	// sides holds the sides of the latest incident, by the names of their members.
	sides map[string]*side
}

type pendingEvent struct {
	Event
	side *side // nil unless the event is a finding
}

// A side holds the state for the findings of one incident that name the same divergent members.
type side struct {
	isShifted bool
	// numShown keys have been shown, of which the earliest has firstRevision as its WriteRevision.
	numShown      int
	firstRevision int64
	// numCounted findings were not shown. That number was last reported at countedAt.
	numCounted int64
	countedAt  time.Time
}

// Add queues the next event of the log.
func (d *Digest) Add(e Event) {
	if d.sides == nil || e.Type == Opened {
		d.sides = map[string]*side{}
	}
	var s *side
	if e.Type == Divergence {
		name := fmt.Sprintf("%q", e.Divergent)
		s = cmp.Or(d.sides[name], &side{})
		s.isShifted = s.isShifted || e.Kind == divergence.RevisionOffset || e.Kind == divergence.KeyRevisionMismatch
		d.sides[name] = s
	}
	d.pending = append(d.pending, pendingEvent{e, s})
}

// Flush returns the events to print for everything that is queued. Unless isLast is set, it may hold back
// an updated count for a few seconds, so a caller that follows the log must call Flush periodically.
func (d *Digest) Flush(now time.Time, isLast bool) (out []Event) {
	pending := d.pending
	d.pending = nil
	findings := map[*side][]Event{}
	for _, e := range pending {
		if e.side != nil && e.side.isShifted {
			findings[e.side] = append(findings[e.side], e.Event)
		}
	}

	for _, e := range pending {
		s := e.side
		if s == nil || !s.isShifted {
			out = append(out, e.Event)
			continue
		}

		// All findings of the side take the place of its first finding.
		shown, later := s.split(findings[s])
		delete(findings, s)
		out = append(out, shown...)
		if len(later) > 0 && (isLast || now.Sub(s.countedAt) >= countInterval) {
			out = append(out, s.count(later, now))
			continue
		}
		for _, held := range later {
			d.pending = append(d.pending, pendingEvent{held, s})
		}
	}
	return out
}

// split sorts findings, and divides them into the findings to show and the keys that are only counted.
func (s *side) split(findings []Event) (shown, later []Event) {
	var withoutKey []Event
	slices.SortStableFunc(findings, compareByWrite)
	for _, e := range findings {
		switch {
		case !e.Kind.IsSingleKey():
			withoutKey = append(withoutKey, e)
		case s.numShown < minKeysShown || e.WriteRevision <= s.firstRevision:
			shown = append(shown, e)
			s.numShown++
			s.firstRevision = min(cmp.Or(s.firstRevision, e.WriteRevision), e.WriteRevision)
		default:
			later = append(later, e)
		}
	}
	return append(shown, withoutKey...), later
}

// count adds later to the side's total, and returns an event that reports the total.
func (s *side) count(later []Event, now time.Time) Event {
	s.numCounted += int64(len(later))
	s.countedAt = now

	last := slices.MaxFunc(later, func(a, b Event) int { return cmp.Compare(a.Seq, b.Seq) })
	where := "on " + report.JoinWords(last.Divergent)
	if len(last.Divergent) == 0 {
		where = "with no majority"
	}
	return Event{Time: last.Time, Type: Divergence, Summary: fmt.Sprintf(
		"%s %s so far, probably as a consequence (--verbose lists the keys)",
		report.Plural(s.numCounted, "later difference"), where)}
}

// compareByWrite is like [divergence.CompareByWrite]. A member that skips a write gives its revision to the next
// write, so of two keys with the same WriteRevision, the key that the majority has written by then comes first.
func compareByWrite(a, b Event) int {
	rank := func(e Event) int {
		i := slices.IndexFunc(e.Groups, func(g Group) bool {
			return !slices.ContainsFunc(g.Members, func(name string) bool { return slices.Contains(e.Divergent, name) })
		})
		switch {
		case i < 0 || e.Groups[i].ModRevision < e.WriteRevision:
			return 2
		case e.Groups[i].ModRevision > e.WriteRevision:
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(a.WriteRevision, b.WriteRevision), cmp.Compare(rank(a), rank(b)))
}
