package sampler

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

const (
	putMethod   = pb.KV_Put_FullMethodName
	rangeMethod = pb.KV_Range_FullMethodName
	txnMethod   = pb.KV_Txn_FullMethodName
)

var header = &pb.ResponseHeader{ClusterId: 100, MemberId: 1, Revision: 9}

func marshal(m proto.Message) []byte {
	data, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return data
}

// A testCall is a gRPC call with encoded messages.
type testCall struct {
	Method    string
	Request   []byte
	Responses [][]byte
	Code      int
}

// sampledTasks returns the tasks that a Sampler queues for call.
func sampledTasks(call testCall) []*task {
	s := newIdleSampler(unlimitedRate)
	observe(s, call)
	return takeTasks(s)
}

func newCall(method string, request, response proto.Message) testCall {
	return testCall{Method: method, Request: marshal(request), Responses: [][]byte{marshal(response)}}
}

func putCall(key string) testCall {
	return newCall(putMethod, &pb.PutRequest{Key: []byte(key), Value: []byte("red")}, &pb.PutResponse{Header: header})
}

func putOps(keys ...string) (ops []*pb.RequestOp) {
	for _, key := range keys {
		put := &pb.PutRequest{Key: []byte(key), Value: []byte("red")}
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	return ops
}

func nest(ops []*pb.RequestOp, depth int) []*pb.RequestOp {
	for range depth {
		ops = []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: ops}}}}
	}
	return ops
}

func records(keys ...string) *pb.RangeResponse {
	resp := &pb.RangeResponse{Header: header, Count: int64(len(keys))}
	for _, key := range keys {
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: []byte(key), ModRevision: 5, Value: []byte("red")})
	}
	return resp
}

type taskCase struct {
	call testCall
	// want lists the tasks in sorted order, as "key@revision vVERSION SIZE".
	want string
}

func taskCases() map[string]taskCase {
	key := []byte("aa")
	get, list := &pb.RangeRequest{Key: key}, &pb.RangeRequest{Key: key, RangeEnd: []byte("z")}
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key}, {Key: []byte("bb")}}, Success: putOps("bb"), Failure: putOps("cc"),
	}
	results := []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: header}}}}
	watched := &pb.WatchResponse{Header: header, Events: []*mvccpb.Event{{Kv: records("aa").GetKvs()[0]}}}
	return map[string]taskCase{
		"put":         {putCall("aa"), "aa@9 v9 3"},
		"long key":    {putCall(strings.Repeat("k", maxKeyBytes+1)), ""},
		"get":         {newCall(rangeMethod, get, records("aa")), "aa@9 v5 5"},
		"absent key":  {newCall(rangeMethod, get, records()), "aa@9 v0 0"},
		"damaged key": {newCall(rangeMethod, get, records("zz")), "aa@9 v5 5"},
		"history":     {newCall(rangeMethod, &pb.RangeRequest{Key: key, Revision: 6}, records("aa")), "aa@6 v-5 5"},
		"keys only":   {newCall(rangeMethod, &pb.RangeRequest{Key: key, KeysOnly: true}, records("aa")), "aa@9 v5 -1"},
		"list":        {newCall(rangeMethod, list, records("bb", "cc")), "bb@9 v5 5, cc@9 v5 5"},
		"empty list":  {newCall(rangeMethod, list, records()), ""},
		"watch":       {newCall(pb.Watch_Watch_FullMethodName, nil, watched), "aa@5 v5 5"},
		"filtered key": {
			newCall(rangeMethod, get, &pb.RangeResponse{Header: header, Count: 1}), "aa@9 v0 -1",
		},
		"empty store": {
			newCall(rangeMethod, get, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1}}), "",
		},
		"rejected get": {
			testCall{Method: rangeMethod, Request: marshal(get), Code: int(codes.OutOfRange)}, "",
		},
		"get and delete in a txn": {
			newCall(txnMethod, &pb.TxnRequest{Success: []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestRange{RequestRange: list}},
				{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}},
			}}, &pb.TxnResponse{Header: header, Succeeded: true, Responses: []*pb.ResponseOp{
				{Response: &pb.ResponseOp_ResponseRange{ResponseRange: records("bb")}},
				{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: &pb.DeleteRangeResponse{}}},
			}}),
			"aa@9 v9 0, bb@9 v5 5",
		},
		"stream": {
			newCall(pb.KV_RangeStream_FullMethodName, list, &pb.RangeStreamResponse{RangeResponse: records("bb")}),
			"bb@9 v5 5",
		},
		"delete": {
			newCall(pb.KV_DeleteRange_FullMethodName,
				&pb.DeleteRangeRequest{Key: key}, &pb.DeleteRangeResponse{Header: header}),
			"aa@9 v9 0",
		},
		"success branch": {
			newCall(txnMethod, txn, &pb.TxnResponse{Header: header, Succeeded: true, Responses: results}),
			"aa@9 v0 -1, bb@9 v9 3, cc@9 v0 -1",
		},
		"failure branch": {
			newCall(txnMethod, txn, &pb.TxnResponse{Header: header, Responses: results}),
			"aa@9 v0 -1, bb@9 v0 -1, cc@9 v9 3",
		},
		"rejected txn": {
			testCall{Method: txnMethod, Request: marshal(txn), Code: int(codes.OutOfRange)},
			"aa@0 v0 -1, bb@0 v0 -1, cc@0 v0 -1",
		},
		"forbidden txn": {testCall{Method: txnMethod, Request: marshal(txn), Code: int(codes.PermissionDenied)}, ""},
	}
}

func TestTasks(t *testing.T) {
	for name, tc := range taskCases() {
		var tasks []string
		for _, task := range sampledTasks(tc.call) {
			tasks = append(tasks, fmt.Sprintf("%s@%d v%d %d", task.key, task.revision, task.version, task.size))
		}
		slices.Sort(tasks)
		if got := strings.Join(tasks, ", "); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

// A write of which some keys were left out must not count as verified.
func TestTasks_BoundsWork(t *testing.T) {
	var keys []string
	var compares []*pb.Compare
	for i := range 1000 {
		keys = append(keys, fmt.Sprint(i))
		compares = append(compares, &pb.Compare{Key: []byte(keys[i])})
	}
	largePut := putOps("a")
	largePut[0].GetRequestPut().Value = make([]byte, 1<<20)
	del := func(end string) testCall {
		request := &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte(end)}
		return newCall(pb.KV_DeleteRange_FullMethodName, request, nil)
	}
	txn := func(ops []*pb.RequestOp) testCall {
		request := &pb.TxnRequest{Success: append(putOps("first"), ops...)}
		return newCall(txnMethod, request, &pb.TxnResponse{Header: header, Succeeded: true})
	}
	for name, tc := range map[string]struct {
		call         testCall
		wantKeys     int
		isWholeWrite bool
	}{
		"deepest nesting": {txn(nest(putOps("a"), maxTxnDepth)), 2, true},
		"nested too deep": {txn(nest(putOps("a"), maxTxnDepth+1)), 1, false},
		"full txn":        {txn(putOps(keys[:127]...)), 128, true},
		"too many keys":   {txn(putOps(keys...)), maxOpsPerCall, false},
		"long key":        {txn(putOps(strings.Repeat("k", maxKeyBytes+1))), 1, false},
		"large value":     {txn(largePut), 2, true},
		"many compares":   {newCall(txnMethod, &pb.TxnRequest{Compare: compares}, nil), maxOpsPerCall, true},
		"deleted key":     {del(""), 1, true},
		"deleted range":   {del("z"), 1, false},
		"long list": {
			newCall(rangeMethod, &pb.RangeRequest{RangeEnd: []byte("z")}, records(keys...)), keysPerList, false,
		},
	} {
		if got := sampledTasks(tc.call); len(got) != tc.wantKeys {
			t.Errorf("%s: got %d keys, want %d", name, len(got), tc.wantKeys)
		} else if isWhole := got[0].unverifiedKeys != nil; isWhole != tc.isWholeWrite {
			t.Errorf("%s: counts as a whole write = %t", name, isWhole)
		}
	}
}

func FuzzTasks(f *testing.F) {
	for _, tc := range taskCases() {
		f.Add(tc.call.Method, tc.call.Request, slices.Concat(tc.call.Responses...), tc.call.Code)
	}
	f.Fuzz(func(t *testing.T, method string, request, response []byte, code int) {
		call := testCall{Method: method, Request: request, Code: code}
		if len(response) > 0 {
			call.Responses = [][]byte{response}
		}
		tasks := sampledTasks(call)
		if len(tasks) > maxOpsPerCall*keysPerList {
			t.Errorf("got %d tasks", len(tasks))
		}
		for _, task := range tasks {
			if len(task.key) == 0 || len(task.key) > maxKeyBytes {
				t.Errorf("task %+v has an invalid key", task)
			}
			if task.revision != 0 && task.revision < firstWriteRevision {
				t.Errorf("task %+v has an invalid revision", task)
			}
			if task.size < unknownSize || task.size > maxBatchBytes {
				t.Errorf("task %+v has an invalid size", task)
			}
		}
	})
}
