package incident

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/quorum"
)

// What differs.
type What uint8

// What differs of keys, the worst first. Then comes one for each of [monitor.Background], REV first.
const (
	Missing     What = iota // keys that a member lacks
	Different               // … whose value, version or lease is another
	Extra                   // … that it has, and the quorum has not
	Revisions               // keys that differ in revisions alone
	RevisionGap             // its revision minus the quorum's, after the same log index
)

// whats is how many there are.
var whats = What(len(words))

// Numbers of a member: one field for each What.
type Numbers struct {
	Missing     int64 `json:"missing"`
	Extra       int64 `json:"extra"`
	Different   int64 `json:"different"`
	Revisions   int64 `json:"revisions"`
	RevisionGap int64 `json:"revision_gap"`
	Leases      int64 `json:"leases"`
	MemberList  int64 `json:"member_list"`
}

// Of is one of them.
func (n *Numbers) Of(w What) *int64 {
	return [...]*int64{&n.Missing, &n.Different, &n.Extra, &n.Revisions, &n.RevisionGap, &n.Leases,
		&n.MemberList}[w]
}

// WhatOf a background rule.
func WhatOf(r monitor.Rule) What { return What(slices.Index(words, r.Definition().Number)) }

// rule that proves it.
func (w What) rule() monitor.Definition {
	if w <= Revisions {
		return monitor.RulePIN.Definition()
	}
	return monitor.Background[w-RevisionGap]
}

// counter is one of the Numbers of a member; member 0 is nobody in particular.
type counter struct {
	member uint64
	what   What
}

// unnamed is a number of things that have no name: keys that differ in revisions alone, what found no room, and what
// the line of an earlier run tells of.
type unnamed struct {
	n     int64     // at least, until the scrub has come by all keys
	pages []page    // of the scrub in which there are some, ascending
	at    time.Time // of the last proof
	equal time.Time // found so since; not of keys
}

// page of the scrub, and how many of its keys have no name.
type page struct {
	from string
	n    int64
	seen int64 // revision
	at   time.Time
}

// startOf a range, as much of it as tells pages apart. GUARANTEE G7.
func startOf(r compare.Range) string { return string(r.Key[:min(len(r.Key), 1<<10)]) }

func (u *unnamed) find(from string) int {
	n, _ := slices.BinarySearchFunc(u.pages, from, func(p page, from string) int { return cmp.Compare(p.from, from) })
	return n
}

// countAnew forgets what the scrub had counted in a range before it was asked for.
func (i *Incident) countAnew(r compare.Result, asked time.Time) {
	for c, u := range i.unnamed {
		if r.Outcome == compare.Inconclusive || c.member != 0 && !slices.Contains(answered(r), c.member) {
			continue
		}
		from := u.find(startOf(r.Range))
		to := from
		for to < len(u.pages) && (u.pages[to].from == startOf(r.Range) || r.Range.Covers([]byte(u.pages[to].from))) {
			to++
		}
		newer := slices.DeleteFunc(slices.Clone(u.pages[from:to]), func(p page) bool {
			return p.seen <= r.Range.Revision && !asked.Before(p.at)
		})
		u.pages = slices.Replace(u.pages, from, to, newer...)
	}
}

// countUnnamed counts what gets no name. Only the scrub knows how many there are, by the page in which it found one:
// others come by the same key again and again. w is of what; whats: as the sides say.
func (i *Incident) countUnnamed(d *difference, w What, scrubbed *compare.Range) {
	i.noteSides(d)
	d.outside(i.voters, func(member uint64, side What, _ int64) {
		if w != whats {
			side = w
		}
		c := counter{member, side}
		u := i.unnamed[c]
		if u == nil {
			u = new(unnamed)
			i.unnamed[c] = u
			i.awaited = later(i.awaited, d.at)
		}
		if u.at = later(u.at, d.at); scrubbed == nil {
			u.n = cmp.Or(u.n, 1)
			return
		}
		from := startOf(*scrubbed)
		n := u.find(from)
		if n == len(u.pages) || u.pages[n].from != from {
			u.pages = slices.Insert(u.pages, n, page{})
		}
		if !u.pages[n].at.Equal(d.at) { // the first of this comparison
			u.pages[n] = page{from: from, seen: scrubbed.Revision, at: d.at}
		}
		u.pages[n].n++
	})
	i.tell()
}

// takeFromUnnamed takes what has a name now out of what had none, and tells whether it was counted there: most likely
// it is the same.
func (i *Incident) takeFromUnnamed(d *difference) (counted bool) {
	counted = true
	d.outside(i.voters, func(member uint64, w What, _ int64) {
		c := counter{member, w}
		switch u := i.unnamed[c]; {
		case u == nil || u.n == 0:
			counted = false
		case w > Revisions && (w == RevisionGap || u.n == 1): // these all get names
			delete(i.unnamed, c)
		default:
			u.n--
		}
	})
	return counted
}

// total numbers of each member that has some.
func (i *Incident) total() map[uint64]Numbers {
	all := map[uint64]*Numbers{}
	add := func(member uint64, w What, n int64) {
		if all[member] == nil {
			all[member] = new(Numbers)
		}
		*all[member].Of(w) += n
	}
	for _, d := range i.held {
		d.outside(i.voters, add)
	}
	for c, u := range i.unnamed {
		add(c.member, c.what, u.shown())
	}
	total := map[uint64]Numbers{}
	for member, n := range all {
		if *n != (Numbers{}) {
			total[member] = *n
		}
	}
	return total
}

// OutsideQuorum are the members from which clients read other keys or revisions than from a quorum, until the incident
// closes or all their keys were found equal since: there may be more than is known. (After a restart of
// Parallax that is forgotten of those who are mended.) There are none where those who are left are no quorum: nobody
// can tell who agrees with one in all. But who was named stays so when voters go, as while another member is replaced:
// its clients would come back for a moment.
func (i *Incident) OutsideQuorum(now time.Time) []uint64 {
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.open {
		return nil
	}
	for id, n := range i.total() {
		if id != 0 && n.readOtherwise() {
			i.outside[id] = now
		}
	}
	for _, last := range i.outside {
		if last.Before(now) { // only the scrub tells
			i.awaited = later(i.awaited, last)
		}
	}
	members := slices.Sorted(maps.Keys(i.outside))
	if !quorum.Majority(without(i.voters, members), i.voters) && !containsAll(i.avoided, members) {
		members = nil
	}
	i.avoided = members
	return members
}

func (u *unnamed) shown() int64 {
	if u.n < 0 { // a gap
		return u.n
	}
	counted := int64(0)
	for _, p := range u.pages {
		counted += p.n
	}
	return max(u.n, counted)
}

// Holds tells whether a key of a range is known to differ, or suspected to.
func (i *Incident) Holds(r compare.Range) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return len(i.heldIn(r)) > 0 ||
		slices.ContainsFunc(i.suspects, func(s suspect) bool { return r.Covers([]byte(s.key)) })
}

// Covered takes in since when all keys of each member were compared, or with unread all but some that will be when a
// reason is over.
func (i *Incident) Covered(since map[uint64]time.Time, unread bool) {
	ofQuorum := i.quorumSince(since)
	i.mu.Lock()
	defer i.mu.Unlock()
	if len(i.members) < 2 {
		return
	}
	// with is since when a quorum was compared, and these members with it.
	with := func(members ...uint64) (began time.Time, enough bool) {
		began = ofQuorum
		for _, id := range members {
			began = earlier(began, since[id])
		}
		return began, !began.IsZero() && !began.Before(i.since)
	}
	// equal is the same for one that differed from nobody meanwhile: two that are all who answer are compared, too.
	equal := func(member uint64) (began time.Time, enough bool) {
		began, enough = with(member)
		return began, enough && i.disputed[member].Before(began)
	}
	over := func(began time.Time) bool { return i.driftOver.Before(began) && !i.drifts() }
	for c, u := range i.unnamed {
		began, enough := equal(c.member)
		if c.member == 0 { // nobody could be named: it takes all who stood on a side of a key
			elsewhere := func(id uint64) bool { return i.disputed[id].IsZero() }
			began, enough = with(slices.DeleteFunc(i.named(), elsewhere)...)
		}
		if !enough || c.what > Revisions || unread { // what has no name may lie in what is unread
			continue
		}
		u.pages = slices.DeleteFunc(u.pages, func(p page) bool { return p.at.Before(began) })
		switch {
		case over(began) && u.at.Before(began): // rule 9
			delete(i.unnamed, c)
		case len(u.pages) > 0 || u.at.Before(began):
			u.n = 0
		default: // a client came by one behind the scrub
			u.n = min(u.n, 1)
		}
	}
	maps.DeleteFunc(i.outside, func(id uint64, last time.Time) bool {
		began, enough := equal(id)
		return enough && last.Before(began)
	})
	began, enough := with(i.named()...) // rule 12
	if enough && over(began) && len(i.held)+len(i.unnamed) == 0 && i.proved.Before(began) {
		i.mended, i.absent = began, nil
		whole := began
		for _, m := range i.members {
			if whole = earlier(whole, since[m.ID]); !since[m.ID].After(later(i.proved, i.driftOver)) {
				i.absent = append(i.absent, m.ID)
			}
		}
		if i.absent == nil {
			i.whole = later(i.whole, whole)
		}
	}
	i.tell()
}

// quorumSince is the latest time since which a quorum was compared; zero: there is none. It takes all members while no
// incident is open, or it is not known who differed.
func (i *Incident) quorumSince(since map[uint64]time.Time) time.Time {
	i.mu.Lock()
	all, some := ids(i.members), i.open && !i.differed[0]
	i.mu.Unlock()
	slices.SortFunc(all, func(a, b uint64) int { return since[b].Compare(since[a]) })
	for n, id := range all {
		if n == len(all)-1 || some && i.isQuorum(all[:n+1]) {
			return since[id]
		}
	}
	return time.Time{}
}

// NeedsScrub tells whether nothing but a comparison of all keys can end what is left: numbers of keys without names,
// whom clients avoid, or the incident itself.
func (i *Incident) NeedsScrub() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	for c := range i.unnamed {
		if c.what <= Revisions {
			return true
		}
	}
	now := i.total()
	for id := range i.outside {
		if n := now[id]; !n.readOtherwise() {
			return true
		}
	}
	return i.open && len(i.held)+len(i.unnamed) == 0 && !i.mended.After(i.proved)
}

// noteSides notes all members of a difference in which nobody could be named: any of them may be the one that differs.
func (i *Incident) noteSides(d *difference) {
	if len(d.sides) > 1 && d.quorum(i.voters) == nil {
		for _, id := range d.members() {
			i.differed[id] = true
		}
	}
}

// named are the members that may differ, see Incident.differed.
func (i *Incident) named() []uint64 {
	return slices.DeleteFunc(ids(i.members), func(id uint64) bool { return !i.differed[id] })
}

// readOtherwise tells whether clients read other keys or revisions. Leases and member lists do not count: an entry
// that is left over may stay for months, and when it comes to matter keys or revisions differ, too.
func (n Numbers) readOtherwise() bool {
	for w := range whats {
		if *n.Of(w) != 0 && w.rule().Visible {
			return true
		}
	}
	return false
}

// drifts tells whether something is open that spreads, as a gap between revisions or a lease does.
func (i *Incident) drifts() bool {
	for _, d := range monitor.Background {
		if d.Spreads && i.perGroup[string(d.Rule)] > 0 {
			return true
		}
	}
	for c := range i.unnamed {
		if c.what.rule().Spreads {
			return true
		}
	}
	return false
}
