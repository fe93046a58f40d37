package monitor

import (
	"math/rand/v2"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// This file models etcd's replicated state machine for the property tests: a
// log of entries, and the state that results from applying them. The model is
// deliberately naive and shares no logic with the monitor.

// The model has a fixed number of keys, lease IDs and member list entries.
const (
	numModelKeys          = 3
	numModelLeases        = 3
	numModelListedMembers = 3
)

// An entryKind is the type of a raft log entry in the model.
type entryKind uint8

const (
	entryPut entryKind = iota
	entryDelete
	entryTxn // puts the key and the next one if the key has the given mod revision
	entryLeaseGrant
	entryLeaseRevoke
	entryConfChange
	entryCompact
	entryNoop // an entry without effect, such as a leader change or lease checkpoint
)

type logEntry struct {
	kind     entryKind
	key      int
	value    int
	leaseID  int   // zero means no lease
	revision int64 // the revision to compare with, or to compact at

	// A configuration change applies to the member list entry at memberIndex.
	// If newRoleOrURL is greater than roleRemoved, it is the member's new peer
	// URL. Otherwise it is the member's new role.
	memberIndex  int
	newRoleOrURL uint8
}

// A keyVersion is one revision of a key in the model's MVCC store.
type keyVersion struct {
	modRevision, createRevision, version int64
	value, leaseID                       int
	deleted                              bool
}

// A storeState is the state of a member's key-value store and leases.
type storeState struct {
	consistentIndex           uint64
	revision, compactRevision int64
	keys                      [numModelKeys][]keyVersion
	leases                    [numModelLeases]bool
}

// A membershipState holds the role and peer URL of each member list entry.
// Roles only advance, whereas peer URLs can change back and forth.
type membershipState struct {
	roles, peerURLs [numModelListedMembers]uint8
}

// These are the roles of a member, in the order in which it passes through them.
const (
	roleNotAdded uint8 = iota
	roleLearner
	roleVoter
	roleRemoved
)

func (s *storeState) clone() storeState {
	c := *s
	for i := range c.keys {
		// Histories are only appended to or replaced, so clipping is enough to
		// keep the two copies independent.
		c.keys[i] = slices.Clip(c.keys[i])
	}
	return c
}

// latestVersion returns the current version of a key, or nil if the key does
// not exist.
func (s *storeState) latestVersion(key int) *keyVersion {
	history := s.keys[key]
	if len(history) == 0 || history[len(history)-1].deleted {
		return nil
	}
	return &history[len(history)-1]
}

// appendVersion adds a version of a key at the store's current revision.
func (s *storeState) appendVersion(key int, v keyVersion) {
	v.modRevision, v.createRevision, v.version = s.revision, s.revision, 1
	if previous := s.latestVersion(key); previous != nil {
		v.createRevision, v.version = previous.createRevision, previous.version+1
	}
	s.keys[key] = append(s.keys[key], v)
}

func (s *storeState) apply(e logEntry) {
	switch e.kind {
	case entryPut:
		if e.leaseID == 0 || s.leases[e.leaseID-1] {
			s.revision++
			s.appendVersion(e.key, keyVersion{value: e.value, leaseID: e.leaseID})
		}
	case entryDelete:
		if s.latestVersion(e.key) != nil {
			s.revision++
			s.appendVersion(e.key, keyVersion{deleted: true})
		}
	case entryTxn:
		if v := s.latestVersion(e.key); v != nil && v.modRevision == e.revision {
			s.revision++
			s.appendVersion(e.key, keyVersion{value: e.value})
			s.appendVersion((e.key+1)%numModelKeys, keyVersion{value: e.value})
		}
	case entryLeaseGrant:
		s.leases[e.leaseID-1] = true
	case entryLeaseRevoke:
		s.revokeLease(e.leaseID)
	case entryCompact:
		s.compact(e.revision)
	}
}

// revokeLease removes a lease and deletes all of its keys in one revision.
func (s *storeState) revokeLease(leaseID int) {
	if !s.leases[leaseID-1] {
		return
	}
	s.leases[leaseID-1] = false

	deleteRevision := s.revision + 1
	for key := range s.keys {
		if v := s.latestVersion(key); v != nil && v.leaseID == leaseID {
			s.revision = deleteRevision
			s.appendVersion(key, keyVersion{deleted: true})
		}
	}
}

func (s *storeState) compact(revision int64) {
	if revision <= s.compactRevision || revision > s.revision {
		return
	}
	s.compactRevision = revision

	for key, history := range s.keys {
		var kept []keyVersion
		for i, v := range history {
			superseded := i+1 < len(history) && history[i+1].modRevision <= revision
			if v.modRevision > revision || (!superseded && !v.deleted) {
				kept = append(kept, v)
			}
		}
		s.keys[key] = kept
	}
}

func (m *membershipState) apply(e logEntry) {
	if e.kind != entryConfChange {
		return
	}
	if e.newRoleOrURL > roleRemoved {
		m.peerURLs[e.memberIndex] = e.newRoleOrURL
	} else if e.newRoleOrURL > m.roles[e.memberIndex] {
		m.roles[e.memberIndex] = e.newRoleOrURL
	}
}

// memberList returns what a MemberList request would return.
func (m membershipState) memberList() []memberInfo {
	var members []memberInfo
	for i, role := range m.roles {
		if role == roleLearner || role == roleVoter {
			members = append(members, memberInfo{
				ID:        quorum.MemberID(i + 1),
				IsLearner: role == roleLearner,
				PeerURLs:  []string{strconv.Itoa(int(m.peerURLs[i]))},
			})
		}
	}
	return members
}

// leaseIDs returns what a LeaseLeases request would return.
func (s *storeState) leaseIDs() []uint64 {
	var ids []uint64
	for i, granted := range s.leases {
		if granted {
			ids = append(ids, uint64(i+1))
		}
	}
	return ids
}

// rangeAt returns the response to a read of all keys at the given revision.
func (s *storeState) rangeAt(revision int64) compare.Response {
	switch {
	case revision > s.revision:
		return compare.Response{Status: compare.FutureRevision}
	case revision < s.compactRevision:
		return compare.Response{Status: compare.Compacted}
	}

	resp := compare.Response{Status: compare.OK}
	for key, history := range s.keys {
		var visible *keyVersion
		for i := range history {
			if history[i].modRevision <= revision {
				visible = &history[i]
			}
		}
		if visible != nil && !visible.deleted {
			resp.KVs = append(resp.KVs, compare.KV{
				Key:            []byte{byte('a' + key)},
				Value:          []byte(strconv.Itoa(visible.value)),
				Lease:          int64(visible.leaseID),
				CreateRevision: visible.createRevision,
				ModRevision:    visible.modRevision,
				Version:        visible.version,
			})
		}
	}
	return resp
}

// A randomizer makes the random choices of one property test run. The weights
// of the choices are themselves random, so that runs differ in character: one
// may have many restarts, and another no writes at all.
type randomizer struct {
	*rand.Rand
	actionWeights  []int // indexed by the action constants
	requestWeights []int // indexed by the request constants
	entryWeights   []int // indexed by entryKind
	replicaSpeeds  []int // how often each replica gets to make progress
}

func newRandomizer(seed uint64) *randomizer {
	r := &randomizer{Rand: rand.New(rand.NewPCG(seed, 0))}
	r.actionWeights = r.randomizeWeights(8, 6, 20, 6, 40, 20, 3, 1, 3, 1, 1, 1, 6, 3)
	r.replicaSpeeds = r.randomizeWeights(4, 4, 4, 4)
	r.requestWeights = r.randomizeWeights(1, 1, 1, 1, 1)
	r.entryWeights = r.randomizeWeights(4, 1, 1, 3, 2, 2, 1, 1, 1)

	// Half of all runs send only one type of request.
	if only := r.IntN(2 * len(r.requestWeights)); only < len(r.requestWeights) {
		r.requestWeights = make([]int, len(r.requestWeights))
		r.requestWeights[only] = 1
	}
	// One run in eight has only puts and membership changes.
	if r.IntN(8) == 0 {
		r.entryWeights = make([]int, len(r.entryWeights))
		r.entryWeights[entryPut], r.entryWeights[entryConfChange] = 1, 1
	}
	return r
}

// randomizeWeights multiplies each weight by a random factor, which may be zero.
func (r *randomizer) randomizeWeights(base ...int) []int {
	var weights []int
	for _, w := range base {
		weights = append(weights, w*[]int{0, 1, 4, 4, 16}[r.IntN(5)])
	}
	weights[0]++ // ensures that the sum is positive
	return weights
}

// pickWeighted returns a random index into weights, with a probability that is
// proportional to its weight.
func (r *randomizer) pickWeighted(weights []int) int {
	sum := 0
	for _, w := range weights {
		sum += w
	}
	n := r.IntN(sum)
	for i, w := range weights {
		n -= w
		if n < 0 {
			return i
		}
	}
	return 0
}

// randomEntry returns a log entry whose arguments are likely to have an effect
// when it is applied to the given state.
func (r *randomizer) randomEntry(state *storeState) logEntry {
	n := r.IntN(16)
	e := logEntry{
		value:       r.IntN(1 << 16),
		key:         r.IntN(numModelKeys),
		memberIndex: r.IntN(numModelListedMembers),
		kind:        entryKind(r.pickWeighted(r.entryWeights)),
	}
	switch e.kind {
	case entryPut:
		e.leaseID = max(0, n-12)
	case entryTxn:
		if v := state.latestVersion(e.key); v != nil {
			e.revision = v.modRevision - int64(n&1)
		}
	case entryLeaseGrant, entryLeaseRevoke:
		e.leaseID = 1 + n%numModelLeases
	case entryConfChange:
		const urlA, urlB = 10, 11
		e.newRoleOrURL = []uint8{roleLearner, roleVoter, roleRemoved, urlA, urlB, urlA, urlB, urlA}[n%8]
	case entryCompact:
		e.revision = state.revision - int64(n)
	}
	return e
}
