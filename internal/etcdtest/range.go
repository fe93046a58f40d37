package etcdtest

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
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
