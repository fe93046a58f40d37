package incident

import (
	"maps"
	"slices"
	"time"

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

// place in the numbers; member 0 is nobody in particular.
type place struct {
	member uint64
	what   What
}

// unnamed is a number of things that have no name: keys that differ in revisions alone, what found no room, and what
// the line of an earlier run tells of.
type unnamed struct {
	n     int64     // as of the last full round, or of that line
	round int64     // found so far in the scrub's round
	at    time.Time // of the last proof
	equal time.Time // found so since; not of keys
}

// countUnnamed counts what gets no name. Only the scrub knows how many there are: others come by the same key again and
// again. w is of what; whats: as the sides say.
func (i *Incident) countUnnamed(d *difference, w What, scrub bool) {
	d.outside(i.voters, func(member uint64, side What, _ int64) {
		if w != whats {
			side = w
		}
		p := place{member, side}
		u := i.unnamed[p]
		if u == nil {
			u = new(unnamed)
			i.unnamed[p] = u
			i.awaited = later(i.awaited, d.at)
		}
		if u.at = later(u.at, d.at); scrub {
			u.round++
		} else if u.n+u.round == 0 {
			u.n = 1
		}
	})
	i.tell()
}

// takeFromUnnamed takes what has a name now out of what had none, and tells whether it was counted there: most likely
// it is the same.
func (i *Incident) takeFromUnnamed(d *difference) (counted bool) {
	counted = true
	d.outside(i.voters, func(member uint64, w What, _ int64) {
		p := place{member, w}
		switch u := i.unnamed[p]; {
		case u == nil || u.n == 0:
			counted = false
		case w > Revisions && (w == RevisionGap || u.n == 1): // these all get names
			delete(i.unnamed, p)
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
	for p, u := range i.unnamed {
		add(p.member, p.what, u.shown())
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
// closes or a full round that began later found them equal: there may be more than is known. (After a restart of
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
		if last.Before(now) { // only a full round tells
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
	return max(u.n, u.round)
}

// BeginRound takes in that the scrub comes by all keys from now on, once round.
func (i *Incident) BeginRound(at time.Time) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.round = at
	for _, u := range i.unnamed {
		u.n, u.round = u.shown(), 0 // until this round has counted them
	}
}

// EndRound takes in that since a time all keys were compared on these members, or with unread all but some that will be
// when a reason is over. That may be when a round began in the middle of the one of BeginRound: then what was found is
// not counted by it.
func (i *Incident) EndRound(began time.Time, members []uint64, unread bool) {
	i.mu.Lock()
	full, open := containsAll(members, ids(i.members)), i.open
	i.mu.Unlock()
	agreed := open && !full && i.isQuorum(members)
	i.mu.Lock()
	defer i.mu.Unlock()
	if began.Before(i.since) || len(i.members) < 2 {
		return
	}
	enough := full || agreed && !i.differed[0] && containsAll(members, i.named()) // rule 12
	over := i.driftOver.Before(began) && !i.drifts()
	for p, u := range i.unnamed {
		switch {
		case p.what > Revisions || !enough || unread: // what has no name may lie in what is unread
		case over && u.at.Before(began): // rule 9
			delete(i.unnamed, p)
		case began.Equal(i.round) && (u.round > 0 || u.at.Before(began)):
			u.n, u.round = u.round, 0
		case began.Equal(i.round): // a client came by one behind the scrub
			u.n = min(u.n, 1)
		}
	}
	maps.DeleteFunc(i.outside, func(_ uint64, last time.Time) bool { return enough && last.Before(began) })
	if enough && over && len(i.held)+len(i.unnamed) == 0 && i.proved.Before(began) {
		if i.mended, i.absent = began, without(ids(i.members), members); full {
			i.whole = began
		}
	}
	i.tell()
}

// Covered takes in since when all keys of each member were compared, or with unread all but some. Those that were since
// the last proof have come to the end of a round.
func (i *Incident) Covered(since map[uint64]time.Time, unread bool) {
	var began, latest time.Time
	var members []uint64
	i.mu.Lock()
	for id, at := range since {
		latest = later(latest, at)
		if !at.After(i.proved) || !at.After(i.driftOver) {
			continue
		}
		if members = append(members, id); began.IsZero() || at.Before(began) {
			began = at
		}
	}
	next := began.After(i.round)
	i.mu.Unlock()
	if len(members) > 0 {
		i.EndRound(began, members, unread)
	}
	if next {
		i.BeginRound(latest)
	}
}

// NeedsRound tells whether nothing but a full round of the scrub can end what is left: numbers of keys without names,
// whom clients avoid, or the incident itself.
func (i *Incident) NeedsRound() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	for p := range i.unnamed {
		if p.what <= Revisions {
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

// named are the members that were since the incident opened.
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
	for p := range i.unnamed {
		if p.what.rule().Spreads {
			return true
		}
	}
	return false
}
