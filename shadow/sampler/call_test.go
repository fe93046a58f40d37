package sampler

import (
	"fmt"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// unlimitedRate is a rate at which every call is sampled.
const unlimitedRate = 1e7

// startCall starts a call on a new connection, with s as the decoder's only consumer.
func startCall(s *Sampler, method string) inspect.Inspector {
	return new(decode.Budget).NewConn().Start(inspect.Call{Method: method}, s.StartCall(method))
}

// sendMessage passes a message to receive in small parts, as the tap would.
func sendMessage(receive func([]byte, int, bool), message []byte) {
	const partSize = 1000
	rest := message
	for ; len(rest) > partSize; rest = rest[partSize:] {
		receive(rest[:partSize], len(message), false)
	}
	receive(rest, len(message), true)
}

// sendTo passes the whole call to inspector, and ends it.
func (c testCall) sendTo(inspector inspect.Inspector) {
	sendMessage(inspector.RequestData, c.Request)
	for _, response := range c.Responses {
		sendMessage(inspector.ResponseData, response)
	}
	inspector.End(c.Code, false)
}

// observe shows s a call whose responses are not verified.
func observe(s *Sampler, call testCall) {
	if inspector := startCall(s, call.Method); inspector != nil {
		call.sendTo(inspector)
	}
}

func takeTasks(s *Sampler) (tasks []*task) {
	for len(s.queue) > 0 {
		tasks = append(tasks, (<-s.queue).tasks...)
	}
	return tasks
}

func numDrops(s *Sampler, reason outcome) int {
	return int(testutil.ToFloat64(s.cfg.Metrics.drops.WithLabelValues(string(reason))))
}

func TestCall_KeepsSizeOfLargeValue(t *testing.T) {
	for size, want := range map[int]int{2500: 2500, maxBatchBytes + 1: maxBatchBytes} {
		request := &pb.PutRequest{Key: []byte("a"), Value: make([]byte, size), Lease: 5}
		tasks := sampledTasks(newCall(putMethod, request, &pb.PutResponse{Header: header}))
		require.Len(t, tasks, 1)
		assert.Equal(t, want, tasks[0].size)
	}
}

func TestCall_KeepsFirstRequest(t *testing.T) {
	s := newIdleSampler(unlimitedRate)
	inspector := startCall(s, putMethod)
	sendMessage(inspector.RequestData, putCall("first").Request)
	putCall("second").sendTo(inspector)

	tasks := takeTasks(s)
	require.Len(t, tasks, 1)
	assert.Equal(t, "first", string(tasks[0].key))
}

// The response ends in a malformed field, so the sample would be dropped if all of it were decoded.
func TestCall_DecodesOnlyStartOfLongList(t *testing.T) {
	for valueSize, numListed := range map[int]int{10: maxListedRecords, maxListedBytes / 8: 8} {
		response := &pb.RangeResponse{Header: header}
		for i := range 2 * numListed {
			kv := &mvccpb.KeyValue{Key: fmt.Appendf(nil, "%04d", i), ModRevision: 5, Value: make([]byte, valueSize)}
			response.Kvs = append(response.Kvs, kv)
		}
		call := newCall(rangeMethod, &pb.RangeRequest{Key: []byte("0"), RangeEnd: []byte("z")}, response)
		call.Responses[0] = append(call.Responses[0], 0)

		tasks := sampledTasks(call)
		require.Len(t, tasks, keysPerList)
		for _, task := range tasks {
			assert.Less(t, string(task.key), fmt.Sprintf("%04d", numListed))
		}
	}
}

func TestCall_DropsIncompleteCalls(t *testing.T) {
	s, put := newIdleSampler(unlimitedRate), putCall("a")
	assert.Nil(t, s.StartCall(pb.Lease_LeaseGrant_FullMethodName), "a call without keys")

	withoutRequest := startCall(s, putMethod)
	sendMessage(withoutRequest.ResponseData, put.Responses[0])
	withoutRequest.End(0, false)

	interrupted := startCall(s, putMethod)
	sendMessage(interrupted.RequestData, put.Request)
	interrupted.End(0, true)

	observe(s, testCall{Method: txnMethod, Responses: [][]byte{{0}}}) // a malformed response
	assert.Equal(t, 3, numDrops(s, dropIncomplete))
	assert.Empty(t, s.queue)
}

// oversized returns a record that does not fit into the decoder's memory.
func oversized() *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 5, Value: make([]byte, cluster.MaxResponseBytes+2000)}
}

func TestCall_DropsCallsOverMemoryLimit(t *testing.T) {
	s, kv := newIdleSampler(unlimitedRate), oversized()
	observe(s, newCall(putMethod, &pb.PutRequest{Key: kv.Key, Value: kv.Value}, &pb.PutResponse{Header: header}))
	response := &pb.RangeResponse{Header: header, Kvs: []*mvccpb.KeyValue{kv}}
	observe(s, newCall(rangeMethod, &pb.RangeRequest{Key: kv.Key}, response))
	assert.Equal(t, 2, numDrops(s, dropMemory))
	assert.Empty(t, s.queue)
}

func TestWatchCall_ContinuesAfterDrop(t *testing.T) {
	s := newIdleSampler(unlimitedRate)
	watch := startCall(s, pb.Watch_Watch_FullMethodName)
	for _, kv := range append([]*mvccpb.KeyValue{oversized()}, records("b", "c").GetKvs()...) {
		sendMessage(watch.ResponseData, marshal(&pb.WatchResponse{Header: header, Events: []*mvccpb.Event{{Kv: kv}}}))
	}
	watch.ResponseData([]byte{0}, 5000, false)
	watch.End(1, true)
	got := fmt.Sprint(numDrops(s, dropMemory), len(s.queue), len(takeTasks(s)), numDrops(s, dropIncomplete))
	assert.Equal(t, "1 2 2 1", got, "dropped, samples, tasks, incomplete")
}

// etcd authorizes the second key, so the first must not be sampled. The tests of package decode cover the
// other ambiguous encodings.
func TestCall_DropsRequestWithTwoKeys(t *testing.T) {
	s, call := newIdleSampler(unlimitedRate), putCall("secret")
	call.Request = append(call.Request, putCall("own").Request...)
	observe(s, call)
	assert.Empty(t, s.queue)
	assert.Equal(t, 1, numDrops(s, dropIncomplete))
}

func TestCall_SamplesRejectedTxnOnlyIfAuthorized(t *testing.T) {
	request := marshal(&pb.TxnRequest{Success: putOps("a")})
	authorized := []int{int(codes.OK), int(codes.OutOfRange), int(codes.NotFound)}
	for code := -1; code <= int(codes.Unauthenticated); code++ {
		call := testCall{Method: txnMethod, Request: request, Code: code}
		if code == int(codes.OK) {
			call.Responses = [][]byte{marshal(&pb.TxnResponse{Header: header})}
		}
		isSampled := len(sampledTasks(call)) > 0
		if want := slices.Contains(authorized, code); isSampled != want {
			t.Errorf("code %d: sampled = %t, want %t", code, isSampled, want)
		}
	}
}
