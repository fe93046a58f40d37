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

func newCall(method string, request, response proto.Message) Call {
	return Call{Method: method, Request: marshal(request), Responses: [][]byte{marshal(response)}}
}

func putCall(key string) Call {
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

type decodeCase struct {
	call Call
	// want lists the tasks in sorted order, as "key@revision vVERSION SIZE".
	want string
}

func decodeCases() map[string]decodeCase {
	key := []byte("aa")
	get, list := &pb.RangeRequest{Key: key}, &pb.RangeRequest{Key: key, RangeEnd: []byte("z")}
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key}, {Key: []byte("bb")}}, Success: putOps("bb"), Failure: putOps("cc"),
	}
	results := []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: header}}}}
	watched := &pb.WatchResponse{Header: header, Events: []*mvccpb.Event{{Kv: records("aa").GetKvs()[0]}}}
	return map[string]decodeCase{
		"put":         {putCall("aa"), "aa@9 v9 3"},
		"long key":    {putCall(strings.Repeat("k", maxKeyBytes+1)), ""},
		"get":         {newCall(rangeMethod, get, records("aa")), "aa@9 v5 11"},
		"absent key":  {newCall(rangeMethod, get, records()), "aa@9 v0 0"},
		"damaged key": {newCall(rangeMethod, get, records("zz")), "aa@9 v5 11"},
		"history":     {newCall(rangeMethod, &pb.RangeRequest{Key: key, Revision: 6}, records("aa")), "aa@6 v-5 11"},
		"keys only":   {newCall(rangeMethod, &pb.RangeRequest{Key: key, KeysOnly: true}, records("aa")), "aa@9 v5 -1"},
		"list":        {newCall(rangeMethod, list, records("bb", "cc")), "bb@9 v5 11, cc@9 v5 11"},
		"empty list":  {newCall(rangeMethod, list, records()), ""},
		"watch":       {newCall(pb.Watch_Watch_FullMethodName, nil, watched), "aa@5 v5 11"},
		"filtered key": {
			newCall(rangeMethod, get, &pb.RangeResponse{Header: header, Count: 1}), "aa@9 v0 -1",
		},
		"empty store": {
			newCall(rangeMethod, get, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1}}), "",
		},
		"rejected get": {
			Call{Method: rangeMethod, Request: marshal(get), Code: int(codes.OutOfRange)}, "",
		},
		"get and delete in a txn": {
			newCall(txnMethod, &pb.TxnRequest{Success: []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestRange{RequestRange: list}},
				{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}},
			}}, &pb.TxnResponse{Header: header, Succeeded: true, Responses: []*pb.ResponseOp{
				{Response: &pb.ResponseOp_ResponseRange{ResponseRange: records("bb")}},
				{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: &pb.DeleteRangeResponse{}}},
			}}),
			"aa@9 v9 0, bb@9 v5 11",
		},
		"stream": {
			newCall(pb.KV_RangeStream_FullMethodName, list, &pb.RangeStreamResponse{RangeResponse: records("bb")}),
			"bb@9 v5 11",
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
			Call{Method: txnMethod, Request: marshal(txn), Code: int(codes.OutOfRange)},
			"aa@0 v0 -1, bb@0 v0 -1, cc@0 v0 -1",
		},
		"forbidden txn": {Call{Method: txnMethod, Request: marshal(txn), Code: int(codes.PermissionDenied)}, ""},
	}
}

func TestDecode(t *testing.T) {
	for name, tc := range decodeCases() {
		var tasks []string
		for _, task := range decode(tc.call) {
			tasks = append(tasks, fmt.Sprintf("%s@%d v%d %d", task.key, task.revision, task.version, task.size))
		}
		slices.Sort(tasks)
		if got := strings.Join(tasks, ", "); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestDecode_TruncatedMessagesYieldOnlyWholeKeys(t *testing.T) {
	for name, tc := range decodeCases() {
		call, response := tc.call, slices.Concat(tc.call.Responses...)
		for i := range len(tc.call.Request) + 1 {
			for j := range len(response) + 1 {
				call.Request, call.Responses = tc.call.Request[:i], [][]byte{response[:j]}
				for _, task := range decode(call) {
					if len(task.key) != len("aa") {
						t.Fatalf("%s, cut at %d and %d bytes: got key %q", name, i, j, task.key)
					}
				}
			}
		}
	}
}

func TestDecode_TruncatedValueKeepsItsSize(t *testing.T) {
	call := putCall("aa")
	call.Request = call.Request[:len(call.Request)-2]
	if got := decode(call); len(got) != 1 || got[0].size != len("red") {
		t.Error("want one task with the size of the whole value")
	}
}

// A write of which some keys were left out must not count as verified.
func TestDecode_BoundsWork(t *testing.T) {
	var keys []string
	var compares []*pb.Compare
	for i := range 1000 {
		keys = append(keys, fmt.Sprint(i))
		compares = append(compares, &pb.Compare{Key: []byte(keys[i])})
	}
	hugeTxn := &pb.TxnRequest{Success: putOps("a")}
	hugeTxn.Success[0].GetRequestPut().Value = make([]byte, txnCaptureBytes)
	del := func(end string) Call {
		request := &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte(end)}
		return newCall(pb.KV_DeleteRange_FullMethodName, request, nil)
	}
	txn := func(ops []*pb.RequestOp) Call {
		request := &pb.TxnRequest{Success: append(putOps("first"), ops...)}
		return newCall(txnMethod, request, &pb.TxnResponse{Header: header, Succeeded: true})
	}
	for name, tc := range map[string]struct {
		call         Call
		wantKeys     int
		isWholeWrite bool
	}{
		"deepest nesting": {txn(nest(putOps("a"), maxTxnDepth)), 2, true},
		"nested too deep": {txn(nest(putOps("a"), maxTxnDepth+1)), 1, false},
		"full txn":        {txn(putOps(keys[:127]...)), 128, true},
		"too many keys":   {txn(putOps(keys...)), maxOpsPerCall, false},
		"long key":        {txn(putOps(strings.Repeat("k", maxKeyBytes+1))), 1, false},
		"truncated txn":   {newCall(txnMethod, hugeTxn, nil), 1, false},
		"many compares":   {newCall(txnMethod, &pb.TxnRequest{Compare: compares}, nil), maxOpsPerCall, true},
		"deleted key":     {del(""), 1, true},
		"deleted range":   {del("z"), 1, false},
		"long list": {
			newCall(rangeMethod, &pb.RangeRequest{RangeEnd: []byte("z")}, records(keys...)), keysPerList, false,
		},
	} {
		if got := decode(tc.call); len(got) != tc.wantKeys {
			t.Errorf("%s: got %d keys, want %d", name, len(got), tc.wantKeys)
		} else if isWhole := got[0].unverifiedKeys != nil; isWhole != tc.isWholeWrite {
			t.Errorf("%s: counts as a whole write = %t", name, isWhole)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, tc := range decodeCases() {
		f.Add(tc.call.Method, tc.call.Request, slices.Concat(tc.call.Responses...), tc.call.Code)
	}
	f.Fuzz(func(t *testing.T, method string, request, response []byte, code int) {
		tasks := decode(Call{Method: method, Request: request, Responses: [][]byte{response}, Code: code})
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
