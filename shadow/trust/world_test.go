package trust_test

// This file models an etcd cluster for model_test.go. It uses nothing from package trust.

import (
	"fmt"
	"math/bits"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

const maxVoters = 5

// A subject is something in which members can differ.
type subject int

const (
	revision  subject = iota
	firstKey          // the key that the first fault damages
	secondKey         // a key that only a second fault damages
	busyKey           // a key that clients keep writing, so that its mod revision follows the store's
	numSubjects
)

var keyNames = [numSubjects]string{firstKey: "first", secondKey: "second", busyKey: "busy"}

// The states of firstKey and secondKey.
const (
	intact = iota
	missing
	corrupt
	corruptOtherwise
	rewritten // by a write that no other member has applied
)

// A store holds a member's state for each subject. For revision and busyKey, that is the offset from a healthy
// member's revision. The zero value is healthy.
type store [numSubjects]int8

// A fault is a change to the store of one member.
type fault struct {
	name   string
	key    subject
	state  int8
	offset int8
}

func (f fault) apply(s store) store {
	s[f.key] = f.state
	s[revision] += f.offset
	s[busyKey] = s[revision]
	return s
}

var (
	corruptValue    = fault{"has a corrupt value", firstKey, corrupt, 0}
	skippedWrite    = fault{"skips a write", firstKey, missing, -1}
	tracelessSkip   = fault{"skips a write that is then overwritten", firstKey, intact, -1}
	sameKeyCorrupt  = fault{"has another corrupt value for the first key", firstKey, corruptOtherwise, 0}
	otherKeyCorrupt = fault{"has a corrupt value for the second key", secondKey, corrupt, 0}
	otherSkip       = fault{"skips another write", secondKey, missing, -1}
	loneWrite       = fault{"applies a write alone", secondKey, rewritten, 1}
)

// A set holds members by their index in a [cluster].
type set uint8

func only(i int) set            { return 1 << i }
func (s set) has(i int) bool    { return s&only(i) != 0 }
func (s set) size() int         { return bits.OnesCount8(uint8(s)) }
func (s set) within(o set) bool { return s&^o == 0 }

// all yields the indexes in s.
func (s set) all(yield func(int) bool) {
	for i := range maxVoters {
		if s.has(i) && !yield(i) {
			return
		}
	}
}

// A cluster holds all that a proxy can observe. The member at index 0 is m1, with the ID 1. Its replacement
// takes the same index, and has the ID 11.
type cluster struct {
	voters, up set
	ids        [maxVoters]uint8
	stores     [maxVoters]store
}

func (c cluster) isMajority(s set) bool { return 2*(s&c.voters).size() > c.voters.size() }
func (c cluster) hasQuorum() bool       { return c.isMajority(c.up) }

// isInRepair reports whether a member has been removed, and its replacement not yet added.
func (c cluster) isInRepair() bool { return c.voters.size()%2 == 0 }

// like returns the running members that agree with member i on a subject.
func (c cluster) like(i int, on subject) (s set) {
	for j := range c.up.all {
		if c.stores[j][on] == c.stores[i][on] {
			s |= only(j)
		}
	}
	return s
}

// twins returns the running members that agree with member i on everything.
func (c cluster) twins(i int) set {
	return c.like(i, revision) & c.like(i, firstKey) & c.like(i, secondKey)
}

func (c cluster) idsOf(s set) (ids []quorum.MemberID) {
	for i := range s.all {
		ids = append(ids, quorum.MemberID(c.ids[i]))
	}
	slices.Sort(ids)
	return ids
}

func (c cluster) setOf(ids []quorum.MemberID) (s set) {
	for i := range c.voters.all {
		if slices.Contains(ids, quorum.MemberID(c.ids[i])) {
			s |= only(i)
		}
	}
	return s
}

// compare returns what a comparison of the running members reports. It is a difference only if it has several groups.
func (c cluster) compare(on subject) divergence.Finding {
	var groups []divergence.Group
	var grouped set
	for i := range c.up.all {
		if !grouped.has(i) {
			grouped |= c.like(i, on)
			state := stateOf(on, c.stores[i][on])
			groups = append(groups, divergence.Group{Members: c.idsOf(c.like(i, on)), State: state})
		}
	}
	if on == revision {
		slices.SortFunc(groups, func(a, b divergence.Group) int { return int(b.Revision - a.Revision) })
		return divergence.Finding{Rule: divergence.RuleRevision, Groups: groups}
	}

	slices.SortStableFunc(groups, func(a, b divergence.Group) int { return len(b.Members) - len(a.Members) })
	f := divergence.Finding{Rule: divergence.RuleKey, Key: []byte(keyNames[on]), Groups: groups}
	for _, g := range groups {
		f.Fields |= divergence.DifferingFields(groups[0].KV, g.KV)
	}
	return f
}

func stateOf(on subject, state int8) divergence.State {
	kv := &divergence.KV{CreateRevision: 5, ModRevision: 5, Version: 1}
	switch {
	case on == revision:
		return divergence.State{Revision: 100 + int64(state)}
	case on == busyKey:
		kv.ModRevision = 100 + int64(state)
	case state == missing:
		return divergence.State{}
	case state == rewritten:
		kv.ModRevision, kv.Version = 50, 2
	default:
		kv.Value = []byte{byte(state)}
	}
	return divergence.State{KV: kv}
}

// passChecksum returns the running members that pass the checksum of a key, if all others fail it. A checksum
// says nothing about a missing or a newer record.
func (c cluster) passChecksum(on subject) (passing set) {
	for i := range c.up.all {
		switch state := c.stores[i][on]; {
		case on == revision, on == busyKey, state == missing, state == rewritten:
			return 0
		case state == intact:
			passing |= only(i)
		}
	}
	return passing
}

// A world is a cluster, and the facts about it that no proxy can observe.
type world struct {
	cluster
	leader int8
	// spotless holds the members that have never had any damage.
	spotless set
	// numNamed counts the members, from m1 on, that an event has named. The others are interchangeable.
	numNamed                  int8
	hasSecondFault, hasRepair bool
}

func newWorld(numVoters, leader int, first fault) world {
	all := only(numVoters) - 1
	w := world{cluster: cluster{voters: all, up: all}, leader: int8(leader), spotless: all, numNamed: int8(leader) + 1}
	for i := range all.all {
		w.ids[i] = uint8(i + 1)
	}
	return w.with(0, first.apply(store{}))
}

// with returns w with member i running on the given store.
func (w world) with(i int, s store) world {
	w.up |= only(i)
	w.stores[i] = s
	if s != (store{}) {
		w.spotless &^= only(i)
	}
	return w
}

// A change is an event in the cluster.
type change struct {
	id   uint8
	verb string
	// steps holds the worlds that the proxies see, in order. Only a repair has more than one.
	steps []world
	// weight is the number of interchangeable members for which the change stands.
	weight int
}

func (c change) String() string { return fmt.Sprintf("m%d %s", c.id, c.verb) }

// changes returns all that can happen next. There is at most one second fault, and one repair of a suspect.
func (w world) changes(secondFaults []fault, suspects set) (changes []change) {
	for i := range min(int(w.numNamed)+1, w.voters.size()) {
		next, weight := w, 1
		if i == int(w.numNamed) {
			next.numNamed, weight = w.numNamed+1, w.voters.size()-i
		}
		next.changesOf(i, secondFaults, suspects.has(i), func(verb string, steps ...world) {
			changes = append(changes, change{w.ids[i], verb, steps, weight})
		})
	}
	return changes
}

func (w world) changesOf(i int, secondFaults []fault, isSuspect bool, add func(verb string, steps ...world)) {
	toggled := w
	toggled.up ^= only(i)
	if w.up.has(i) {
		add("stops", toggled)
	} else {
		add("starts", toggled)
	}

	isActive := w.up.has(i) && w.hasQuorum()
	if isActive && !w.hasSecondFault {
		for _, f := range secondFaults {
			next := w.with(i, f.apply(w.stores[i]))
			next.hasSecondFault = true
			add(f.name, next)
		}
	}

	if i == int(w.leader) {
		return
	}
	if isActive {
		next := w
		next.leader = int8(i)
		add("becomes the leader", next)
	}

	if !w.up.has(int(w.leader)) {
		return
	}
	// A stopped member starts with the snapshot, so that no proxy sees its old store again.
	if next := w.with(i, w.stores[w.leader]); next.hasQuorum() {
		add("gets a snapshot from the leader", next)
	}

	// A repair removes the member, and adds a new member that copies the leader.
	removed := w
	removed.voters &^= only(i)
	removed.up &^= only(i)
	if isSuspect && !w.hasRepair && w.hasQuorum() && removed.hasQuorum() {
		next := w
		next.ids[i], next.hasRepair = w.ids[i]+10, true
		next.spotless |= only(i)
		add("is replaced", removed, next.with(i, w.stores[w.leader]))
	}
}
