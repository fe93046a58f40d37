package decode

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// hold starts a call whose request stalls after size bytes.
func hold(conn *Conn, size int) inspect.Inspector {
	call := conn.Start(inspect.Call{Method: putMethod}, &recorder{})
	call.RequestData(make([]byte, size), 1<<30, false)
	return call
}

// exhaust uses up the budget with stalled calls on new connections, and returns them.
func exhaust(budget *Budget) (calls []inspect.Inspector) {
	for rest := maxTotalBytes; rest > 0; rest -= maxConnBytes {
		calls = append(calls, hold(budget.NewConn(), min(rest, maxConnBytes)))
	}
	return calls
}

// lossOfPut returns the loss of a put on conn, of which size bytes must be buffered.
func lossOfPut(conn *Conn, size int) Loss {
	r := &recorder{}
	call := conn.Start(inspect.Call{Method: putMethod}, r)
	defer call.End(0, false)
	const tagAndLength = 4 // for a value of 16 KiB to 2 MiB
	feed(call.RequestData, marshal(&pb.PutRequest{Value: make([]byte, size-tagAndLength)}), 1000)
	return r.requests[0].Loss
}

func TestBudget_LimitsEachConnection(t *testing.T) {
	const size = 2 * reservedBytes
	var budget Budget
	conn := budget.NewConn()
	stalled := hold(conn, maxConnBytes-size)
	assert.Equal(t, NoLoss, lossOfPut(conn, size))
	assert.Equal(t, OverLimit, lossOfPut(conn, size+1))
	assert.Equal(t, NoLoss, lossOfPut(budget.NewConn(), size+1), "another connection")

	stalled.End(1, true)
	assert.Equal(t, NoLoss, lossOfPut(conn, size+1), "after the other call has ended")
	assert.Zero(t, budget.totalBytes.Load())
}

func TestBudget_LimitsAllConnections(t *testing.T) {
	var budget Budget
	stalled := exhaust(&budget)
	assert.Equal(t, OverLimit, lossOfPut(budget.NewConn(), 2*reservedBytes))
	hold(budget.NewConn(), 2*reservedBytes)
	assert.EqualValues(t, maxTotalBytes, budget.totalBytes.Load(), "a lost request holds no memory")

	stalled[0].End(1, true)
	assert.Equal(t, NoLoss, lossOfPut(budget.NewConn(), 2*reservedBytes))
}

func TestBudget_GuaranteesShareToEachConnection(t *testing.T) {
	var budget Budget
	exhaust(&budget)
	conn := budget.NewConn()
	hold(budget.NewConn(), reservedBytes)
	assert.Equal(t, NoLoss, lossOfPut(conn, reservedBytes))
	assert.Equal(t, OverLimit, lossOfPut(conn, reservedBytes+1))

	hold(conn, 1)
	assert.Equal(t, OverLimit, lossOfPut(conn, reservedBytes), "the calls of a connection have one share")
}

// A client could otherwise exhaust the budget by announcing large messages that it never sends.
func TestBudget_ChargesOnlyBytesThatHaveArrived(t *testing.T) {
	var budget Budget
	hold(budget.NewConn(), 1)
	assert.EqualValues(t, 1, budget.totalBytes.Load())
}

func TestBudget_HoldsOneRecordOfList(t *testing.T) {
	const valueSize = 1000
	var budget Budget
	call := budget.NewConn().Start(inspect.Call{Method: rangeMethod}, &recorder{})
	var peak int64
	feed(func(data []byte, size int, isLast bool) {
		call.ResponseData(data, size, isLast)
		peak = max(peak, budget.totalBytes.Load())
	}, marshal(&pb.RangeResponse{Kvs: records(slices.Repeat([]int{valueSize}, 100)...)}), 70)
	assert.InDelta(t, valueSize, peak, 70)
	assert.Zero(t, budget.totalBytes.Load())
}

func TestBudget_KeepsKeysButNotValues(t *testing.T) {
	put := &pb.PutRequest{Key: make([]byte, 2000), Value: make([]byte, 10_000)}
	nested := txnOf(&pb.TxnRequest{Failure: ops(put)})
	for method, request := range map[string]proto.Message{putMethod: put, txnMethod: nested} {
		var budget Budget
		r := &recorder{}
		feed(budget.NewConn().Start(inspect.Call{Method: method}, r).RequestData, marshal(request), 1000)
		assert.InDelta(t, len(put.Key), budget.totalBytes.Load(), 1000, method)
		assert.InDelta(t, len(put.Key), proto.Size(r.kept.Message), 100, method)
	}
}

func TestBudget_ChargesForPartsOfTxn(t *testing.T) {
	var budget Budget
	exhaust(&budget)
	for numParts, want := range map[int]Loss{10: NoLoss, reservedBytes / txnPartBytes: OverLimit} {
		r := &recorder{}
		call := budget.NewConn().Start(inspect.Call{Method: txnMethod}, r)
		feed(call.RequestData, slices.Repeat(wrap(txnCompare), numParts))
		assert.Equal(t, want, r.requests[0].Loss, "%d comparisons", numParts)
		assert.Equal(t, want == NoLoss, r.requests[0].Message != nil, "%d comparisons", numParts)
		call.End(0, false)
	}
	assert.EqualValues(t, maxTotalBytes, budget.totalBytes.Load())
}

func TestBudget_KeepsNoRequestOfWatch(t *testing.T) {
	var budget Budget
	call := budget.NewConn().Start(inspect.Call{Method: watchMethod}, &recorder{})
	feed(call.RequestData, marshal(createWatch(&pb.WatchCreateRequest{Key: []byte("a")})), 1)
	assert.Zero(t, budget.totalBytes.Load())
}

func TestBudget_LosesOnlyEventsOfWatchResponse(t *testing.T) {
	conn, r := new(Budget).NewConn(), &recorder{}
	stalled := hold(conn, maxConnBytes)
	call := conn.Start(inspect.Call{Method: watchMethod}, r)
	withoutEvents := &pb.WatchResponse{Header: responseHeader, WatchId: 1 << 40, Fragment: true}
	response := proto.CloneOf(withoutEvents)
	response.Events = []*mvccpb.Event{{Kv: records(1000)[0]}}

	feed(call.ResponseData, marshal(response), 1)
	require.Equal(t, Response{Header: wantHeader, Loss: OverLimit}, r.responses[0].Response)
	requireEqualMessages(t, withoutEvents, r.responses[0].merged)

	stalled.End(1, true)
	feed(call.ResponseData, marshal(response), 1)
	require.Equal(t, Response{Header: wantHeader}, r.responses[1].Response)
	requireEqualMessages(t, response, r.responses[1].merged)
}

func TestBudget_ChargesForTokenOfTxn(t *testing.T) {
	var budget Budget
	exhaust(&budget)
	conn, token := budget.NewConn(), strings.Repeat("t", reservedBytes/2+1)
	first, second := &recorder{}, &recorder{}
	calls := []inspect.Inspector{
		conn.Start(inspect.Call{Method: txnMethod, Token: token}, first),
		conn.Start(inspect.Call{Method: txnMethod, Token: token}, second),
	}
	assert.Equal(t, len(token), conn.bytes)

	for _, call := range calls {
		feed(call.RequestData, nil)
	}
	assert.Equal(t, token, first.requests[0].Token)
	assert.Equal(t, []Request{{Loss: OverLimit}}, second.requests)
	assert.GreaterOrEqual(t, conn.bytes, len(token), "a consumer may keep the request")
}
