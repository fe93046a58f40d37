package simtest

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

// A store is the state machine that results from applying the log. It retains past states for as
// long as a member may still read them, so a member that has applied the log up to some index reads
// the store as of that index. All healthy members therefore share one store, and only members with
// an injected fault have a separate one. Cluster.mu guards all stores.
type store struct {
	// keys is sorted by name.
	keys       []*keyHistory
	keysByName map[string]*keyHistory
	// keysByLease maps a lease ID to the keys that are attached to it in the
	// latest state.
	keysByLease map[int64]map[*keyHistory]bool

	// firstIndex is the raft index of states[0].
	firstIndex uint64
	// states holds the state after each entry from firstIndex on.
	states []appliedState

	// pendingFault, if not nil, applies one future entry incorrectly.
	pendingFault applyFault
}

// A keyHistory holds the MVCC records of one key.
type keyHistory struct {
	name []byte
	// records is sorted by ModRevision. A record with Version 0 is a tombstone.
	records []*mvccpb.KeyValue
}

// An appliedState is the state of a store, apart from its keys, after one log
// entry, together with the result of that entry.
type appliedState struct {
	revision        int64
	compactRevision int64
	// leases holds the sorted lease IDs. The slice is shared between states and
	// must not be modified.
	leases []int64
	// members is the member list, sorted by ID. The slice is shared between
	// states and must not be modified.
	members []*pb.Member

	// events holds the watch events that the entry caused.
	events []*mvccpb.Event
	// response and err are returned to the client that proposed the entry.
	response proto.Message
	err      error
}

// noCompaction is the compact revision of a store that was never compacted.
const noCompaction = -1

func newStore(members []*pb.Member) *store {
	return &store{
		keysByName:  map[string]*keyHistory{},
		keysByLease: map[int64]map[*keyHistory]bool{},
		states:      []appliedState{{revision: 1, compactRevision: noCompaction, members: members}},
	}
}

// lastIndex returns the raft index of the last entry applied to the store.
func (s *store) lastIndex() uint64 { return s.firstIndex + uint64(len(s.states)) - 1 }

// stateAt returns the state after the entry at index, which must not have been
// discarded.
func (s *store) stateAt(index uint64) *appliedState { return &s.states[index-s.firstIndex] }

func (s *store) latestState() *appliedState { return &s.states[len(s.states)-1] }

// clone returns a copy of s with all of its past states, and without a pending
// fault.
func (s *store) clone() *store {
	c := newStore(nil)
	c.firstIndex = s.firstIndex
	c.states = slices.Clone(s.states)
	for _, k := range s.keys {
		c.appendKey(k.name, k.records)
	}
	return c
}

// cloneAt returns a copy of s that ends with the entry at index, so that a
// different history can follow. It contains no earlier states.
func (s *store) cloneAt(index uint64) *store {
	state := *s.stateAt(index)
	c := newStore(nil)
	c.firstIndex = index
	c.states[0] = state
	for _, k := range s.keys {
		if n := k.numRecordsUpTo(state.revision); n > 0 {
			c.appendKey(k.name, k.records[:n])
		}
	}
	return c
}

// appendKey adds a key with a copy of records. The name must sort after all
// existing keys.
func (s *store) appendKey(name []byte, records []*mvccpb.KeyValue) {
	k := &keyHistory{name: name, records: slices.Clone(records)}
	s.keys = append(s.keys, k)
	s.keysByName[string(name)] = k
	if kv := k.latest(); kv != nil {
		s.attachLease(k, kv.Lease)
	}
}

// numRecordsUpTo returns how many records were written at or before revision.
func (k *keyHistory) numRecordsUpTo(revision int64) int {
	n, _ := slices.BinarySearchFunc(k.records, revision+1, func(kv *mvccpb.KeyValue, target int64) int {
		return cmp.Compare(kv.ModRevision, target)
	})
	return n
}

// discardStatesBefore frees the states of the entries before index.
func (s *store) discardStatesBefore(index uint64) {
	if index > s.firstIndex {
		s.states = slices.Clone(s.states[index-s.firstIndex:])
		s.firstIndex = index
	}
}

// compact frees the records that no read at or after revision can return.
func (s *store) compact(revision int64) {
	s.keys = slices.DeleteFunc(s.keys, func(k *keyHistory) bool {
		numObsolete := k.numRecordsUpTo(revision)
		if numObsolete > 0 && k.records[numObsolete-1].Version != 0 {
			numObsolete-- // This record is still visible at revision.
		}
		k.records = slices.Delete(k.records, 0, numObsolete)
		if len(k.records) > 0 {
			return false
		}
		delete(s.keysByName, string(k.name))
		return true
	})
}

// latest returns the key's newest record, or nil if the key has been deleted.
func (k *keyHistory) latest() *mvccpb.KeyValue {
	if n := len(k.records); n > 0 && k.records[n-1].Version != 0 {
		return k.records[n-1]
	}
	return nil
}

// atRevision returns the record that is visible at revision, or nil if the key
// did not exist then.
func (k *keyHistory) atRevision(revision int64) *mvccpb.KeyValue {
	n := len(k.records)
	for n > 0 && k.records[n-1].ModRevision > revision {
		n--
	}
	if n == 0 || k.records[n-1].Version == 0 {
		return nil
	}
	return k.records[n-1]
}

// latestRecord returns the newest record of the named key, or nil if the key
// does not exist.
func (s *store) latestRecord(name []byte) *mvccpb.KeyValue {
	if k := s.keysByName[string(name)]; k != nil {
		return k.latest()
	}
	return nil
}

// attachLease records that k is attached to lease, unless lease is zero.
func (s *store) attachLease(k *keyHistory, lease int64) {
	if lease == 0 {
		return
	}
	if s.keysByLease[lease] == nil {
		s.keysByLease[lease] = map[*keyHistory]bool{}
	}
	s.keysByLease[lease][k] = true
}

// keysInRange returns the keys in [start, end), including deleted ones. As in
// etcd, an empty end selects only start, and "\x00" means no upper bound.
func (s *store) keysInRange(start, end []byte) []*keyHistory {
	if len(end) == 0 {
		if k := s.keysByName[string(start)]; k != nil {
			return []*keyHistory{k}
		}
		return nil
	}
	from, _ := slices.BinarySearchFunc(s.keys, start, compareKeyName)
	to := len(s.keys)
	if !bytes.Equal(end, []byte{0}) {
		to, _ = slices.BinarySearchFunc(s.keys, end, compareKeyName)
	}
	return s.keys[from:max(from, to)]
}

func compareKeyName(k *keyHistory, name []byte) int { return bytes.Compare(k.name, name) }

// readRange serves req for a member with the given current and compact
// revisions. It fills in all of resp except for the header.
func (s *store) readRange(currentRevision, compactRevision int64, req *pb.RangeRequest, resp *pb.RangeResponse) error {
	revision := req.GetRevision()
	if revision > currentRevision {
		return rpctypes.ErrGRPCFutureRev
	}
	if revision <= 0 {
		revision = currentRevision
	}
	if revision < compactRevision {
		return rpctypes.ErrGRPCCompacted
	}

	keys := s.keysInRange(req.GetKey(), req.GetRangeEnd())
	resp.Kvs = nil
	if !req.GetCountOnly() && len(keys) > 0 {
		resp.Kvs = make([]*mvccpb.KeyValue, 0, min(len(keys), 256))
	}
	limit := req.GetLimit()
	limitAppliesLast := hasSortOrderOrFilter(req)
	for _, k := range keys {
		kv := k.atRevision(revision)
		if kv == nil {
			continue
		}
		resp.Count++
		// Collect one record more than the limit, in order to set More.
		if !req.GetCountOnly() && (limitAppliesLast || limit <= 0 || int64(len(resp.Kvs)) <= limit) {
			resp.Kvs = append(resp.Kvs, kv)
		}
	}

	if limitAppliesLast || req.GetSortTarget() != pb.RangeRequest_KEY {
		filterAndSort(req, resp)
	}
	if limit > 0 && int64(len(resp.Kvs)) > limit {
		resp.Kvs = resp.Kvs[:limit]
		resp.More = true
	}
	if req.GetKeysOnly() {
		for i, kv := range resp.Kvs {
			resp.Kvs[i] = copyRecord(kv)
			resp.Kvs[i].Value = nil
		}
	}
	return nil
}

// copyRecord returns a copy of kv that shares its key and value bytes.
func copyRecord(kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key: kv.Key, Value: kv.Value, Lease: kv.Lease,
		CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version,
	}
}

func hasSortOrderOrFilter(req *pb.RangeRequest) bool {
	return req.GetSortOrder() != pb.RangeRequest_NONE ||
		req.GetMinModRevision() != 0 || req.GetMaxModRevision() != 0 ||
		req.GetMinCreateRevision() != 0 || req.GetMaxCreateRevision() != 0
}

// filterAndSort applies the revision filters and the sort order of req to
// resp.Kvs.
func filterAndSort(req *pb.RangeRequest, resp *pb.RangeResponse) {
	isOutside := func(revision, lower, upper int64) bool {
		return (lower != 0 && revision < lower) || (upper != 0 && revision > upper)
	}
	resp.Kvs = slices.DeleteFunc(resp.Kvs, func(kv *mvccpb.KeyValue) bool {
		return isOutside(kv.ModRevision, req.GetMinModRevision(), req.GetMaxModRevision()) ||
			isOutside(kv.CreateRevision, req.GetMinCreateRevision(), req.GetMaxCreateRevision())
	})
	if req.GetSortTarget() == pb.RangeRequest_KEY && req.GetSortOrder() != pb.RangeRequest_DESCEND {
		return
	}

	slices.SortStableFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int {
		if req.GetSortOrder() == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		switch req.GetSortTarget() {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.ModRevision, b.ModRevision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.Value, b.Value)
		}
		return bytes.Compare(a.Key, b.Key)
	})
}
