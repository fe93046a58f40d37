package simtest

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// A membershipChange is a log entry that changes the member list. It receives a shallow copy of the
// current list and returns the new list. It must not modify the pb.Member values, which earlier
// states share.
type membershipChange func([]*pb.Member) []*pb.Member

// An authChange is a log entry that stands for a change of users or roles. It
// has no effect on the store.
type authChange struct{}

// minLeaseTTL is the minimum TTL in seconds that etcd grants with its default
// election timeout.
const minLeaseTTL = 2

// apply applies the next log entry and appends the resulting state. The request
// must have passed validateRequest.
func (s *store) apply(request any) {
	state := s.nextEmptyState()
	w := &writeTxn{store: s, baseRevision: state.revision, leases: state.leases}
	switch r := request.(type) {
	case *pb.PutRequest:
		state.err = w.checkPut(r)
		if state.err == nil {
			state.response = w.put(r)
		}
	case *pb.DeleteRangeRequest:
		state.response = w.deleteRange(r)
	case *pb.TxnRequest:
		path := w.compareToPath(r)
		_, state.err = w.checkTxn(r, path, state.compactRevision)
		if state.err == nil {
			resp, _ := w.executeTxn(r, path)
			resp.Header = &pb.ResponseHeader{Revision: w.revision()}
			state.response = resp
		}
	case *pb.CompactionRequest:
		switch {
		case r.GetRevision() <= state.compactRevision:
			state.err = rpctypes.ErrGRPCCompacted
		case r.GetRevision() > state.revision:
			state.err = rpctypes.ErrGRPCFutureRev
		default:
			state.compactRevision = r.GetRevision()
			state.response = &pb.CompactionResponse{Header: &pb.ResponseHeader{Revision: state.revision}}
		}
	case *pb.LeaseGrantRequest:
		if i, found := slices.BinarySearch(state.leases, r.GetID()); found {
			state.err = rpctypes.ErrGRPCLeaseExist
		} else {
			state.leases = slices.Insert(slices.Clone(state.leases), i, r.GetID())
			state.response = &pb.LeaseGrantResponse{
				Header: &pb.ResponseHeader{}, ID: r.GetID(), TTL: max(r.GetTTL(), minLeaseTTL),
			}
		}
	case *pb.LeaseRevokeRequest:
		if i, found := slices.BinarySearch(state.leases, r.GetID()); found {
			state.leases = slices.Delete(slices.Clone(state.leases), i, i+1)
			w.deleteLeasedKeys(r.GetID())
			state.response = &pb.LeaseRevokeResponse{Header: &pb.ResponseHeader{}}
		} else {
			state.err = rpctypes.ErrGRPCLeaseNotFound
		}
	case membershipChange:
		state.members = r(slices.Clone(state.members))
	}

	state.revision = w.revision()
	state.events = w.events
	s.states = append(s.states, state)
}

// nextEmptyState returns the state that follows an entry without any effect or
// response.
func (s *store) nextEmptyState() appliedState {
	state := *s.latestState()
	state.events = nil
	state.response = nil
	state.err = nil
	return state
}

// A writeTxn holds the changes that a log entry makes to the keys of a store.
// All of them get the same revision.
type writeTxn struct {
	store *store
	// baseRevision is the store's revision before the entry.
	baseRevision int64
	// leases holds the sorted IDs of the leases that exist before the entry.
	leases []int64
	// events holds one watch event for each change made so far.
	events []*mvccpb.Event
}

// revision returns the store's revision including the changes made so far.
func (w *writeTxn) revision() int64 {
	if len(w.events) > 0 {
		return w.baseRevision + 1
	}
	return w.baseRevision
}

// addRecord makes kv the newest record of the named key.
func (w *writeTxn) addRecord(name []byte, kv *mvccpb.KeyValue, eventType mvccpb.Event_EventType) {
	s := w.store
	k := s.keysByName[string(name)]
	if k == nil {
		k = &keyHistory{name: bytes.Clone(name)}
		s.keysByName[string(name)] = k
		i, _ := slices.BinarySearchFunc(s.keys, name, compareKeyName)
		s.keys = slices.Insert(s.keys, i, k)
	}
	if prev := k.latest(); prev != nil && prev.Lease != 0 {
		delete(s.keysByLease[prev.Lease], k)
	}
	s.attachLease(k, kv.Lease)

	// If an entry changes a key more than once, only the last change is
	// readable.
	if n := len(k.records); n > 0 && k.records[n-1].ModRevision == kv.ModRevision {
		k.records[n-1] = kv
	} else {
		k.records = append(k.records, kv)
	}
	w.events = append(w.events, &mvccpb.Event{Type: eventType, Kv: kv})
}

// checkPut returns the error with which etcd would reject r, or nil.
func (w *writeTxn) checkPut(r *pb.PutRequest) error {
	if (r.GetIgnoreValue() || r.GetIgnoreLease()) && w.store.latestRecord(r.GetKey()) == nil {
		return rpctypes.ErrGRPCKeyNotFound
	}
	if _, found := slices.BinarySearch(w.leases, r.GetLease()); r.GetLease() != 0 && !found {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	return nil
}

func (w *writeTxn) put(r *pb.PutRequest) *pb.PutResponse {
	revision := w.baseRevision + 1
	kv := &mvccpb.KeyValue{
		Key: r.GetKey(), Value: r.GetValue(), Lease: r.GetLease(),
		CreateRevision: revision, ModRevision: revision, Version: 1,
	}
	resp := &pb.PutResponse{Header: &pb.ResponseHeader{Revision: revision}}
	if prev := w.store.latestRecord(r.GetKey()); prev != nil {
		kv.CreateRevision = prev.CreateRevision
		kv.Version = prev.Version + 1
		if r.GetIgnoreValue() {
			kv.Value = prev.Value
		}
		if r.GetIgnoreLease() {
			kv.Lease = prev.Lease
		}
		if r.GetPrevKv() {
			resp.PrevKv = prev
		}
	}
	w.addRecord(r.GetKey(), kv, mvccpb.Event_PUT)
	return resp
}

func (w *writeTxn) deleteRange(r *pb.DeleteRangeRequest) *pb.DeleteRangeResponse {
	resp := &pb.DeleteRangeResponse{}
	for _, k := range slices.Clone(w.store.keysInRange(r.GetKey(), r.GetRangeEnd())) {
		prev := k.latest()
		if prev == nil {
			continue
		}
		resp.Deleted++
		if r.GetPrevKv() {
			resp.PrevKvs = append(resp.PrevKvs, prev)
		}
		w.addTombstone(k)
	}
	resp.Header = &pb.ResponseHeader{Revision: w.revision()}
	return resp
}

func (w *writeTxn) addTombstone(k *keyHistory) {
	w.addRecord(k.name, &mvccpb.KeyValue{Key: k.name, ModRevision: w.baseRevision + 1}, mvccpb.Event_DELETE)
}

// deleteLeasedKeys deletes the keys that are attached to lease, in key order.
func (w *writeTxn) deleteLeasedKeys(lease int64) {
	var keys []*keyHistory
	for k := range w.store.keysByLease[lease] {
		keys = append(keys, k)
	}
	slices.SortFunc(keys, func(a, b *keyHistory) int { return bytes.Compare(a.name, b.name) })
	for _, k := range keys {
		w.addTombstone(k)
	}
	delete(w.store.keysByLease, lease)
}

// compareToPath evaluates the comparisons of r and of the transactions nested
// in the chosen branches, and returns whether each succeeded, in preorder. Like
// etcd, it evaluates all of them against the state before the entry.
func (w *writeTxn) compareToPath(r *pb.TxnRequest) []bool {
	succeeded := !slices.ContainsFunc(r.GetCompare(), func(c *pb.Compare) bool { return !w.evaluateCompare(c) })
	path := []bool{succeeded}
	for _, op := range txnBranch(r, succeeded) {
		if op.GetRequestTxn() != nil {
			path = append(path, w.compareToPath(op.GetRequestTxn())...)
		}
	}
	return path
}

// txnBranch returns the success or the failure operations of r.
func txnBranch(r *pb.TxnRequest, succeeded bool) []*pb.RequestOp {
	if succeeded {
		return r.GetSuccess()
	}
	return r.GetFailure()
}

// evaluateCompare reports whether every key in the range of c satisfies c. If
// the range is empty, a value comparison fails, and any other comparison is
// made against zero.
func (w *writeTxn) evaluateCompare(c *pb.Compare) bool {
	foundKey := false
	for _, k := range w.store.keysInRange(c.GetKey(), c.GetRangeEnd()) {
		kv := k.atRevision(w.baseRevision)
		if kv == nil {
			continue
		}
		if !satisfiesCompare(c, kv) {
			return false
		}
		foundKey = true
	}
	return foundKey || (c.GetTarget() != pb.Compare_VALUE && satisfiesCompare(c, &mvccpb.KeyValue{}))
}

func satisfiesCompare(c *pb.Compare, kv *mvccpb.KeyValue) bool {
	order := 0
	switch c.GetTarget() {
	case pb.Compare_VALUE:
		order = bytes.Compare(kv.Value, c.GetValue())
	case pb.Compare_CREATE:
		order = cmp.Compare(kv.CreateRevision, c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(kv.ModRevision, c.GetModRevision())
	case pb.Compare_VERSION:
		order = cmp.Compare(kv.Version, c.GetVersion())
	case pb.Compare_LEASE:
		order = cmp.Compare(kv.Lease, c.GetLease())
	}
	switch c.GetResult() {
	case pb.Compare_EQUAL:
		return order == 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	case pb.Compare_GREATER:
		return order > 0
	}
	return order < 0
}

// checkTxn returns an error if any operation along path would fail, in which
// case the entire transaction is rejected. numTxns is the number of elements of
// path that belong to r and its nested transactions.
func (w *writeTxn) checkTxn(r *pb.TxnRequest, path []bool, compactRevision int64) (numTxns int, err error) {
	numTxns = 1
	for _, op := range txnBranch(r, path[0]) {
		switch {
		case op.GetRequestRange() != nil:
			switch revision := op.GetRequestRange().GetRevision(); {
			case revision > w.baseRevision:
				err = rpctypes.ErrGRPCFutureRev
			case revision != 0 && revision < compactRevision:
				err = rpctypes.ErrGRPCCompacted
			}
		case op.GetRequestPut() != nil:
			err = w.checkPut(op.GetRequestPut())
		case op.GetRequestTxn() != nil:
			var numNested int
			numNested, err = w.checkTxn(op.GetRequestTxn(), path[numTxns:], compactRevision)
			numTxns += numNested
		}
		if err != nil {
			return numTxns, err
		}
	}
	return numTxns, nil
}

// executeTxn performs the operations along path, which checkTxn must have
// accepted. numTxns is the number of elements of path that it consumed.
func (w *writeTxn) executeTxn(r *pb.TxnRequest, path []bool) (resp *pb.TxnResponse, numTxns int) {
	resp = &pb.TxnResponse{Succeeded: path[0]}
	numTxns = 1
	for _, op := range txnBranch(r, path[0]) {
		result := &pb.ResponseOp{}
		switch {
		case op.GetRequestRange() != nil:
			rangeResp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: w.revision()}}
			// checkTxn has already validated the revision.
			_ = w.store.readRange(w.revision(), noCompaction, op.GetRequestRange(), rangeResp)
			result.Response = &pb.ResponseOp_ResponseRange{ResponseRange: rangeResp}
		case op.GetRequestPut() != nil:
			result.Response = &pb.ResponseOp_ResponsePut{ResponsePut: w.put(op.GetRequestPut())}
		case op.GetRequestDeleteRange() != nil:
			deleteResp := w.deleteRange(op.GetRequestDeleteRange())
			result.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: deleteResp}
		case op.GetRequestTxn() != nil:
			nestedResp, numNested := w.executeTxn(op.GetRequestTxn(), path[numTxns:])
			numTxns += numNested
			nestedResp.Header = &pb.ResponseHeader{}
			result.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: nestedResp}
		}
		resp.Responses = append(resp.Responses, result)
	}
	return resp, numTxns
}
