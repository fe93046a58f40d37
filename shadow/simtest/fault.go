package simtest

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A Fault is one way in which a member's state can diverge from the state that
// the log prescribes.
type Fault struct {
	// Name identifies the fault. Tests in other packages select faults by it.
	Name string

	// corruptNow, if not nil, changes the store immediately. It reports false
	// if the store contains nothing that it could change.
	corruptNow func(s *store, rng *rand.Rand) bool
	// onApply, if not nil, applies a later write incorrectly.
	onApply applyFault
}

// An applyFault applies request to s incorrectly and returns true. If the fault
// does not affect that kind of request, it does nothing and returns false.
type applyFault func(s *store, request any) bool

// Faults returns every kind of fault. The first three misapply a future put, the next five corrupt
// a stored key, and the last two affect the leases and the member list. Some tests depend on the
// order.
func Faults() []Fault {
	return []Fault{
		{Name: "an entry skipped", onApply: skipPut},
		{Name: "an entry applied twice", onApply: applyPutTwice},
		{Name: "an entry applied otherwise", onApply: applyPutWithWrongValue},
		{Name: "a record changed", corruptNow: corruptValue},
		{Name: "a record's lease changed", corruptNow: corruptLeaseID},
		{Name: "a key lost", corruptNow: loseKey},
		{Name: "a key added", corruptNow: addPhantomKey},
		{Name: "a deletion lost", corruptNow: loseTombstone},
		{Name: "a lease lost", corruptNow: loseLease},
		{Name: "a member listed that was removed", corruptNow: addZombieMember},
	}
}

// InjectFault applies fault to the given members. They all diverge in the same way, and so still
// agree with each other. It returns false and injects nothing if the fault has nothing to corrupt,
// or if any of the members does not have the correct data to begin with.
func (c *Cluster) InjectFault(fault Fault, members ...*Member) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	for _, m := range members {
		m.advanceTo(now)
		if m.log != c.log || m.store != c.log.correctStore || m.awaitsFirstSnapshot() {
			return false
		}
	}

	faulty := c.log.correctStore.clone()
	if fault.corruptNow != nil && !fault.corruptNow(faulty, c.rng) {
		return false
	}
	faulty.pendingFault = fault.onApply
	c.log.faultyStores = append(c.log.faultyStores, faulty)
	for _, m := range members {
		m.store = faulty
	}
	return true
}

// Repair restarts m with the correct data. The member keeps its ID.
func (c *Cluster) Repair(m *Member) {
	m.Kill()
	c.mu.Lock()
	m.resetToEndOfLog(c.log, time.Now())
	c.mu.Unlock()
	m.Start()
}

// HasInjectedFault reports whether a fault was injected into the member's
// current data. A repair or a snapshot from another member clears it.
func (m *Member) HasInjectedFault() bool {
	var hasFault bool
	m.withCurrentState(func(time.Time) { hasFault = m.store != m.log.correctStore && !m.awaitsFirstSnapshot() })
	return hasFault
}

// Divergences returns sorted descriptions of how the member's state differs
// from the correct state, once both have applied the entire log. A divergent
// key is described as "key NAME". A fault that has yet to affect an entry is
// included. The result is empty if the member is consistent.
func (m *Member) Divergences() []string {
	var divergences []string
	m.withCurrentState(func(time.Time) {
		if m.store != m.log.correctStore {
			divergences = describeDivergences(m.store, m.log.correctStore)
		}
	})
	return divergences
}

func describeDivergences(faulty, correct *store) []string {
	var divergences []string
	if faulty.pendingFault != nil {
		divergences = append(divergences, "an entry, soon")
	}
	got, want := faulty.latestState(), correct.latestState()
	if got.revision != want.revision {
		divergences = append(divergences, fmt.Sprintf("revision %d, not %d", got.revision, want.revision))
	}
	if !slices.Equal(got.leases, want.leases) {
		divergences = append(divergences, "leases")
	}
	if len(got.members) != len(want.members) {
		divergences = append(divergences, "member list")
	}

	names := map[string]bool{}
	for _, k := range slices.Concat(correct.keys, faulty.keys) {
		names[string(k.name)] = true
	}
	for name := range names {
		if !recordsEqual(correct.latestRecord([]byte(name)), faulty.latestRecord([]byte(name))) {
			divergences = append(divergences, "key "+name)
		}
	}
	slices.Sort(divergences)
	return divergences
}

// recordsEqual reports whether two records of the same key, either of which may
// be nil, have the same value and metadata.
func recordsEqual(a, b *mvccpb.KeyValue) bool {
	if a == b {
		return true
	}
	if a == nil || b == nil {
		return false
	}
	return bytes.Equal(a.Value, b.Value) && a.CreateRevision == b.CreateRevision &&
		a.ModRevision == b.ModRevision && a.Version == b.Version && a.Lease == b.Lease
}

// applyWithFault applies the next entry through the pending fault if that fault
// affects it, and normally otherwise.
func (s *store) applyWithFault(request any) {
	if fault := s.pendingFault; fault != nil {
		// Clear the fault before calling it, so that it can set itself again.
		s.pendingFault = nil
		if fault(s, request) {
			return
		}
		s.pendingFault = fault
	}
	s.apply(request)
}

// isUnconditionalPut reports whether request is a put that creates a revision
// regardless of the store's state.
func isUnconditionalPut(request any) bool {
	put, ok := request.(*pb.PutRequest)
	return ok && put.GetLease() == 0 && !put.GetIgnoreValue() && !put.GetIgnoreLease()
}

// skipPut is an applyFault that advances the applied index past a put without
// performing it.
func skipPut(s *store, request any) bool {
	if !isUnconditionalPut(request) {
		return false
	}
	s.states = append(s.states, s.nextEmptyState())
	return true
}

// applyPutTwice is an applyFault that makes one put create two revisions.
func applyPutTwice(s *store, request any) bool {
	if !isUnconditionalPut(request) {
		return false
	}
	n := len(s.states)
	s.apply(request)
	s.apply(request)
	// The store must have exactly one state per log entry.
	s.states = slices.Delete(s.states, n, n+1)
	return true
}

// applyPutWithWrongValue is an applyFault that stores a corrupted value.
func applyPutWithWrongValue(s *store, request any) bool {
	if !isUnconditionalPut(request) {
		return false
	}
	put := request.(*pb.PutRequest)
	s.apply(&pb.PutRequest{Key: put.Key, Value: corruptedValue(put.Value), PrevKv: put.PrevKv})
	return true
}

func corruptedValue(value []byte) []byte { return append([]byte("other "), value...) }

// randomKey returns a random key that matches, or nil if there is none.
func (s *store) randomKey(rng *rand.Rand, match func(*keyHistory) bool) *keyHistory {
	var candidates []*keyHistory
	for _, k := range s.keys {
		if match(k) {
			candidates = append(candidates, k)
		}
	}
	if len(candidates) == 0 {
		return nil
	}
	return candidates[rng.IntN(len(candidates))]
}

// exists reports whether the key's newest record is not a tombstone.
func (k *keyHistory) exists() bool { return k.latest() != nil }

// modifyLatest replaces the key's newest record with a copy that modify has
// changed. The original record may be shared with other stores.
func (k *keyHistory) modifyLatest(modify func(*mvccpb.KeyValue)) {
	kv := copyRecord(k.latest())
	modify(kv)
	k.records[len(k.records)-1] = kv
}

// modifyRandomRecord changes the newest record of a random key. It reports
// false if the store has no keys.
func (s *store) modifyRandomRecord(rng *rand.Rand, modify func(*mvccpb.KeyValue)) bool {
	k := s.randomKey(rng, (*keyHistory).exists)
	if k == nil {
		return false
	}
	k.modifyLatest(modify)
	return true
}

// corruptValue changes the value of a random key without changing its revision.
func corruptValue(s *store, rng *rand.Rand) bool {
	return s.modifyRandomRecord(rng, func(kv *mvccpb.KeyValue) { kv.Value = corruptedValue(kv.Value) })
}

// corruptLeaseID changes the lease ID in the record of a random key.
func corruptLeaseID(s *store, rng *rand.Rand) bool {
	return s.modifyRandomRecord(rng, func(kv *mvccpb.KeyValue) { kv.Lease += 1 << 40 })
}

// loseKey erases a random key, including its history.
func loseKey(s *store, rng *rand.Rand) bool {
	k := s.randomKey(rng, (*keyHistory).exists)
	if k == nil {
		return false
	}
	s.eraseKey(k)
	return true
}

// eraseKey removes all records of k without leaving a tombstone.
func (s *store) eraseKey(k *keyHistory) {
	if kv := k.latest(); kv != nil {
		delete(s.keysByLease[kv.Lease], k)
	}
	delete(s.keysByName, string(k.name))
	s.keys = slices.DeleteFunc(s.keys, func(other *keyHistory) bool { return other == k })
}

// addPhantomKey adds a key that no client wrote. It sorts after a random
// existing key and has that key's modification revision.
func addPhantomKey(s *store, rng *rand.Rand) bool {
	neighbor := s.randomKey(rng, (*keyHistory).exists)
	if neighbor == nil {
		return false
	}
	name := append(slices.Clone(neighbor.name), '~')
	if s.keysByName[string(name)] != nil {
		return false
	}
	revision := neighbor.latest().ModRevision
	kv := &mvccpb.KeyValue{
		Key: name, Value: []byte("ghost"), CreateRevision: revision, ModRevision: revision, Version: 1,
	}
	txn := &writeTxn{store: s, baseRevision: revision - 1}
	txn.addRecord(name, kv, mvccpb.Event_PUT)
	return true
}

// loseTombstone brings a random deleted key back by dropping its tombstone.
func loseTombstone(s *store, rng *rand.Rand) bool {
	k := s.randomKey(rng, func(k *keyHistory) bool {
		n := len(k.records)
		return n > 1 && !k.exists() && k.records[n-2].Version != 0
	})
	if k == nil {
		return false
	}
	k.records = k.records[:len(k.records)-1]
	s.attachLease(k, k.latest().Lease)
	return true
}

// loseLease drops a random lease. When the other members revoke that lease, its
// keys survive in s.
func loseLease(s *store, rng *rand.Rand) bool {
	state := s.latestState()
	if len(state.leases) == 0 {
		return false
	}
	i := rng.IntN(len(state.leases))
	state.leases = slices.Delete(slices.Clone(state.leases), i, i+1)
	return true
}

// addZombieMember adds an entry to the member list that the other members do
// not have, as if the removal of a member had been lost.
func addZombieMember(s *store, _ *rand.Rand) bool {
	state := s.latestState()
	state.members = append(slices.Clone(state.members), &pb.Member{
		ID:         0xdead,
		Name:       "zombie",
		PeerURLs:   []string{"http://zombie.test:2380"},
		ClientURLs: []string{"http://zombie.test:2379"},
	})
	return true
}
