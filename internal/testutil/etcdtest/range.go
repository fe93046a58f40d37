package etcdtest

import (
	"bytes"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// ServeKVs returns a [Member.RangeFunc] that serves the same key-value pairs at
// every revision. kvs must be sorted by key.
func ServeKVs(kvs ...*mvccpb.KeyValue) func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
		resp := &pb.RangeResponse{}
		for _, kv := range kvs {
			if !rangeContains(req, kv.Key) {
				continue
			}
			resp.Count++
			if req.GetLimit() > 0 && resp.Count > req.GetLimit() {
				continue
			}
			if req.GetKeysOnly() {
				kv = &mvccpb.KeyValue{Key: kv.Key, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision,
					Version: kv.Version}
			}
			resp.Kvs = append(resp.Kvs, kv)
		}
		return resp, nil
	}
}

// rangeContains reports whether key is in the range that req selects.
func rangeContains(req *pb.RangeRequest, key []byte) bool {
	start, end := req.GetKey(), req.GetRangeEnd()
	if len(end) == 0 {
		return bytes.Equal(key, start)
	}
	return bytes.Compare(key, start) >= 0 && (string(end) == "\x00" || bytes.Compare(key, end) < 0)
}

// SetKeys replaces the contents of m with the given keys, each set to value. The keys must be
// sorted. SetKeys locks m, so don't call it from [Member.Update].
func (m *Member) SetKeys(value string, keys ...string) {
	var kvs []*mvccpb.KeyValue
	for _, key := range keys {
		kvs = append(kvs, KeyValue(key, value))
	}
	m.Update(func(m *Member) { m.RangeFunc = ServeKVs(kvs...) })
}

// ServeRecords returns a function for [Member.Update] or [StartWith] that puts a member at the
// given revision and makes it serve reads and snapshots from history. Reads below compactedRevision
// fail.
//
// history lists the writes in revision order. A record with Version 0 is a deletion. Unlike etcd,
// the member returns keys in the order of their last write, not in key order.
func ServeRecords(revision, compactedRevision int64, history ...*mvccpb.KeyValue) func(m *Member) {
	return func(m *Member) {
		m.Revision, m.Database.CompactRevision, m.Database.Records = revision, compactedRevision, history
		m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if req.GetRevision() > 0 && req.GetRevision() < compactedRevision {
				return nil, rpctypes.ErrGRPCCompacted
			}

			kvs := keysAtRevision(history, req)
			resp := &pb.RangeResponse{Count: int64(len(kvs))}
			if req.GetLimit() > 0 && int64(len(kvs)) > req.GetLimit() {
				kvs, resp.More = kvs[:req.GetLimit()], true
			}
			resp.Kvs = kvs
			return resp, nil
		}
	}
}

// keysAtRevision returns the keys in the range of req that exist at its
// revision.
func keysAtRevision(history []*mvccpb.KeyValue, req *pb.RangeRequest) []*mvccpb.KeyValue {
	var kvs []*mvccpb.KeyValue
	for _, write := range history {
		isTooNew := req.GetRevision() > 0 && write.ModRevision > req.GetRevision()
		if isTooNew || !rangeContains(req, write.Key) {
			continue
		}
		kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool { return bytes.Equal(kv.Key, write.Key) })
		if write.Version > 0 {
			kvs = append(kvs, write)
		}
	}
	return kvs
}
