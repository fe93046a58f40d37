package decode

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const jsonHeaderField = `"header":{"cluster_id":"9223372036854775809","member_id":"9223372036854775810",` +
	`"revision":"9","raft_term":"2"}` // responseHeader

func marshalJSON(m proto.Message) string {
	return string(testutil.Must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)))
}

// gatewayBodies returns the call as the gateway and its clients encode it.
func (c exampleCall) gatewayBodies() (request, response string) {
	if response = marshalJSON(c.response); c.method == watchMethod {
		response = `{"result":` + response + "}\n"
	}
	return marshalJSON(c.request), response
}

func startJSON(method string, r *recorder) inspect.Inspector {
	return new(Budget).NewConn().Start(inspect.Call{Method: method, IsJSON: true}, r)
}

// feedJSON is like feed for the body of a gateway call.
func feedJSON(receive func([]byte, int, bool), body string, chunkSizes ...int) {
	if body != "" {
		feed(func(data []byte, _ int, _ bool) { receive(data, 0, false) }, []byte(body), chunkSizes...)
	}
}

func TestJSONCall_YieldsSameMessagesAsGRPCCall(t *testing.T) {
	for _, example := range exampleCalls(records(1, 20)) {
		if example.method == streamMethod {
			continue // the proxy does not recognize it as a gateway call
		}
		t.Run(example.method, func(t *testing.T) {
			wantRequest := decodeRequest(example.method, marshal(example.request))
			wantResponse := decodeResponse(example.method, marshal(example.response))
			request, response := example.gatewayBodies()
			for size := 1; size <= max(len(request), len(response)); size++ {
				r := &recorder{}
				call := startJSON(example.method, r)
				feedJSON(call.RequestData, request, size)
				feedJSON(call.ResponseData, response, size)
				call.End(0, false)

				require.Len(t, r.requests, 1)
				require.Len(t, r.responses, 1)
				requireEqualMessages(t, wantRequest.Message, r.requests[0].Message)
				requireEqualMessages(t, wantResponse.merged, r.responses[0].merged)
				require.Equal(t, wantResponse.Response, r.responses[0].Response)
				require.Equal(t, []string{"0 false"}, r.ends)
			}
		})
	}
}

func TestJSONCall_ReadsRequestsAsClientsWriteThem(t *testing.T) {
	want := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Limit: 5, SortOrder: pb.RangeRequest_DESCEND}
	for name, body := range map[string]string{
		"white space":    "\r\n {\"key\": \"YQ==\", \"range_end\": \"Yg==\",\n\"limit\": 5, \"sort_order\": 2}\n",
		"camel case":     `{"key":"YQ==","rangeEnd":"Yg==","limit":"5","sortOrder":"DESCEND"}`,
		"unknown field":  `{"x":["}\"}\\",{}],"key":"YQ==","range_end":"Yg==","limit":5,"sort_order":2}`,
		"line breaks":    `{"key" : "YQ==\n","rangeEnd":"Y\r\ng==\u000a","limit":5,"sort_order":2}`,
		"array of bytes": `{"x":["key","Yw=="],"k\ney":"Yw==","key":[97],"range_end":"Yg","limit":5,"sort_order":2}`,
		"second object":  `{"key":"YQ==","range_end":"Yg==","limit":5,"sort_order":2}{"key":"Yw=="}`,
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, len(body)} {
				r := &recorder{}
				feedJSON(startJSON(rangeMethod, r).RequestData, body, size)
				require.Len(t, r.requests, 1)
				requireEqualMessages(t, want, r.requests[0].Message)
			}
		})
	}
}

func TestJSONCall_ReadsLineBreaksInEveryFieldOfTransaction(t *testing.T) {
	const body = `{"compare":[{"key":"YQ==%s","value":"Yg==%s"}],"failure":[{"request_txn":{"success":[` +
		`{"request_put":{"key":"Yw==%s","value":"ZA==%s"}},{"request_range":{"range_end":"ZQ==%s"}}]}}]}`
	var requests []proto.Message
	for _, suffix := range []string{"", `\n`} {
		r := &recorder{}
		feedJSON(startJSON(txnMethod, r).RequestData, strings.ReplaceAll(body, "%s", suffix))
		require.Equal(t, NoLoss, r.requests[0].Loss)
		requests = append(requests, r.requests[0].Message)
	}
	requireEqualMessages(t, requests[0], requests[1])
}

func TestWithPlainBase64_GivesUpOnEndlessTokens(t *testing.T) {
	text := []byte(`{"key":1,"a":[` + strings.Repeat("1,", 1<<20) + `1]}`)
	assert.Less(t, testing.AllocsPerRun(1, func() { withPlainBase64(text) }), float64(1<<20))
}

func txnWithObjects(n int) string { return `{"compare":[{}` + strings.Repeat(`,{}`, n-2) + `]}` }

func TestJSONCall_RequestIsUnreadable(t *testing.T) {
	for name, body := range map[string]string{
		"duplicate field":     `{"compare":[],"compare":[]}`,
		"duplicate key":       `{"compare":[{"key":"YQ==\n","key":"Yg==\n"}]}`,
		"two spellings":       `{"compare":[{"range_end":"YQ==","rangeEnd":"Yg=="}]}`,
		"two kinds of an op":  `{"success":[{"request_put":{},"request_range":{}}]}`,
		"garbage before":      `x{}`,
		"an array":            `[{}]`,
		"invalid base64":      `{"compare":[{"key":"!"}]}`,
		"invalid syntax":      `{"compare"}`,
		"one object too many": txnWithObjects(maxTxnParts + 1),
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, len(body)} {
				r := &recorder{}
				feedJSON(startJSON(txnMethod, r).RequestData, body, size)
				require.Len(t, r.requests, 1)
				assert.Equal(t, Unreadable, r.requests[0].Loss)
				assert.Nil(t, r.requests[0].Message)
			}
		})
	}

	r := &recorder{}
	feedJSON(startJSON(txnMethod, r).RequestData, txnWithObjects(maxTxnParts))
	assert.Equal(t, NoLoss, r.requests[0].Loss, "at the limit")
}

func TestJSONCall_DecodesEachRequestOfWatchUntilGarbage(t *testing.T) {
	r := &recorder{}
	feedJSON(startJSON(watchMethod, r).RequestData, `{"create_request":{}}`+"\n"+`{"progress_request":{}} x {} {}`, 3)
	var losses []Loss
	for _, request := range r.requests {
		losses = append(losses, request.Loss)
	}
	assert.Equal(t, []Loss{NoLoss, NoLoss, Unreadable}, losses)
}

// The gate must learn of a response before the client has its last brace.
func TestJSONCall_ResponseEndsAtClosingBrace(t *testing.T) {
	const message = `{"result":{` + jsonHeaderField + `,"cancel_reason":"}}\"}}\\"}}`
	r := &recorder{}
	call := startJSON(watchMethod, r)
	var ends, boundaries []int
	for i, b := range []byte(message + "\n" + message + "\n") {
		if call.ResponseData([]byte{b}, 0, false); len(r.responses) > len(ends) {
			ends = append(ends, i+1)
		}
		if _, isBetweenMessages := call.(inspect.JSONStream).Position(); isBetweenMessages {
			boundaries = append(boundaries, i+1)
		}
	}
	assert.Equal(t, []int{len(message), 2*len(message) + 1}, ends)
	assert.Equal(t, []int{len(message) + 1, 2*len(message) + 2}, boundaries)
}

func TestSplitter_FollowsEscapesAcrossChunks(t *testing.T) {
	for _, text := range []string{`\\`, `\"}`, `\\\"}`, `a\\\\`, `\n\"\\\"}{`} {
		message := `{"a":"` + text + `","b":{}}`
		for size := 1; size <= len(message); size++ {
			var s splitter
			var ends []int
			for chunk := range slices.Chunk([]byte(message), size) {
				if p, _ := s.cut(chunk); p.isLast {
					ends = append(ends, s.size)
				}
			}
			require.Equal(t, []int{len(message)}, ends, "%s in chunks of %d", message, size)
		}
	}
}

func TestJSONCall_ReadsLargestHeaderOfUnwantedResponse(t *testing.T) {
	r := &recorder{ignoresRecords: true}
	feedJSON(startJSON(watchMethod, r).ResponseData, `{"result": {"header": {"cluster_id": "18446744073709551615", `+
		`"member_id": "18446744073709551615", "revision": "9223372036854775807", `+
		`"raft_term": "18446744073709551615"}, "cancel_reason": "`+strings.Repeat("x", jsonPrefixLen)+`"}}`, 7)
	assert.Equal(t, []recordedResponse{{Response: Response{Header: Header{1<<64 - 1, 1<<64 - 1, 1<<63 - 1}}}},
		r.responses)
}

func TestJSONCall_ErrorIsNoResponse(t *testing.T) {
	for name, tt := range map[string]struct {
		body        string
		guessedCode int
		want        string
	}{
		"etcd 3.5":         {`{"error":"compacted","code":11,"message":"compacted"}`, 3, "11 false"},
		"etcd 3.6":         {`{"code":5,"message":"requested lease not found"}`, 5, "5 false"},
		"details":          {`{"code":5,"details":[{},{}]}`, 3, "5 false"},
		"long message":     {`{"error":"` + strings.Repeat("x", jsonPrefixLen) + `","code":11}`, 3, "2 false"},
		"no gateway":       {"404 page not found\n", 5, "2 false"},
		"compressed":       {"\x1f\x8b{}", 0, "-1 true"},
		"closed too early": {`{` + jsonHeaderField, 1, "1 false"},
	} {
		t.Run(name, func(t *testing.T) {
			r := &recorder{}
			call := startJSON(txnMethod, r)
			feedJSON(call.ResponseData, tt.body, 5)
			call.End(tt.guessedCode, false)
			assert.Empty(t, r.responses)
			assert.Empty(t, r.parts)
			assert.Equal(t, []string{tt.want}, r.ends)
		})
	}
}

func TestJSONCall_KeepsHeaderOfLostResponse(t *testing.T) {
	for want, value := range map[Loss]string{OverLimit: strings.Repeat("A", 2*maxConnBytes), Unreadable: "!"} {
		r, conn := &recorder{}, new(Budget).NewConn()
		call := conn.Start(inspect.Call{Method: rangeMethod, IsJSON: true}, r)
		feedJSON(func(data []byte, size int, isLast bool) {
			call.ResponseData(data, size, isLast)
			require.LessOrEqual(t, conn.bytes, maxConnBytes)
		}, `{`+jsonHeaderField+`,"kvs":[{"value":"`+value+`"}]}`, 64<<10)
		assert.Equal(t, []recordedResponse{{Response: Response{wantHeader, want}}}, r.responses)
		assert.Zero(t, conn.bytes)
	}
}

func TestJSONCall_BuffersOneRecordOfLongResponse(t *testing.T) {
	const numRecords = 3 * maxConnBytes >> 20
	record := `{"key":"YQ==","value":"` + strings.Repeat("A", 1<<20) + `"}`
	repeat := func(item string) string { return item + strings.Repeat(", "+item, numRecords-1) }
	for method, body := range map[string]string{
		rangeMethod: `{` + jsonHeaderField + `,"kvs":[` + repeat(record) + `],"more":true}`,
		watchMethod: `{"result":{` + jsonHeaderField + `,"events":[` + repeat(`{"kv":`+record+`}`) + `]}}`,
	} {
		r, conn := &recorder{}, new(Budget).NewConn()
		call := conn.Start(inspect.Call{Method: method, IsJSON: true}, r)
		feedJSON(func(data []byte, size int, isLast bool) {
			call.ResponseData(data, size, isLast)
			require.Less(t, conn.bytes, 2*len(record))
		}, body, 64<<10)

		require.Len(t, r.responses, 1)
		require.Equal(t, NoLoss, r.responses[0].Loss)
		list, _ := r.responses[0].merged.(*pb.RangeResponse)
		watch, _ := r.responses[0].merged.(*pb.WatchResponse)
		assert.Equal(t, numRecords, len(list.GetKvs())+len(watch.GetEvents()), method)
	}
}

// Whatever the bodies are, the chunks change no request and no header, the call is charged for what it buffers, and
// it returns all of that at its end.
func FuzzJSONCall(f *testing.F) {
	names := []string{rangeMethod, putMethod, deleteMethod, txnMethod, watchMethod, leaseMethod}
	for _, example := range exampleCalls(records(3)) {
		if i := slices.Index(names, example.method); i >= 0 {
			request, response := example.gatewayBodies()
			f.Add(uint8(i), request, response, uint8(i))
		}
	}
	f.Add(uint8(3), `{"success":[{"request_txn":{"failure":[{`, `{"error":"\"}","code":11} x`, uint8(0))

	f.Fuzz(func(t *testing.T, method uint8, request, response string, chunkSize uint8) {
		run := func(chunkSizes ...int) (summary []any) {
			var budget Budget
			r := &recorder{}
			info := inspect.Call{Method: names[int(method)%len(names)], IsJSON: true}
			call := budget.NewConn().Start(info, r).(*jsonCall)
			feedJSON(call.RequestData, request, chunkSizes...)
			feedJSON(call.ResponseData, response, chunkSizes...)
			require.LessOrEqual(t, len(call.start), jsonPrefixLen)
			require.LessOrEqual(t, len(call.request.buffered)+len(call.response.buffered), call.conn.bytes)
			call.End(0, false)
			require.Zero(t, budget.totalBytes.Load())

			for _, got := range r.requests {
				require.Equal(t, got.Loss == NoLoss, got.Message != nil)
				summary = append(summary, got.Loss, marshal(got.Message))
			}
			for _, got := range r.responses {
				// How much of a malformed response is decoded does depend on the chunks.
				summary = append(summary, got.Header)
			}
			return append(summary, r.ends)
		}
		require.Equal(t, run(), run(1+int(chunkSize)))
	})
}
