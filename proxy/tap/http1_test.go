package tap

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/http1"
)

// A gatewayCall records the bodies of a call.
type gatewayCall struct {
	inspect.Call
	request, response, end string
}

func (c *gatewayCall) RequestData(data []byte, _ int, _ bool)  { c.request += string(data) }
func (c *gatewayCall) ResponseData(data []byte, _ int, _ bool) { c.response += string(data) }
func (c *gatewayCall) End(code int, wasInterrupted bool)       { c.end += fmt.Sprint(code, wasInterrupted) }

// feedGateway feeds the chunks to a new tap, and describes the gateway calls that it has found.
func feedGateway(isHTTP1 bool, chunks []chunk) (summary []string, reason FailureReason) {
	var calls []*gatewayCall
	tap := New(Config{IsHTTP1: isHTTP1, Inspect: func(info inspect.Call) inspect.Inspector {
		calls = append(calls, &gatewayCall{Call: info})
		return calls[len(calls)-1]
	}})
	tap.propagatePanics = true
	(&script{chunks: chunks}).feedTo(tap)

	for _, c := range calls {
		method := c.Method[strings.LastIndex(c.Method, "/")+1:]
		if !c.IsJSON {
			method = "not JSON: " + method
		}
		summary = append(summary, strings.Join(strings.Fields(
			fmt.Sprintln(method, c.Token, c.request, "→", c.response, c.end)), " "))
	}
	reason, _ = tap.Failed()
	return summary, reason
}

func fromClient(texts ...string) chunk { return chunk{ClientToServer, []byte(strings.Join(texts, ""))} }
func fromMember(texts ...string) chunk { return chunk{ServerToClient, []byte(strings.Join(texts, ""))} }

func post(target, body string) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s", target, len(body), body)
}

func answer(status int, body string) string {
	return fmt.Sprintf("HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s", status, len(body), body)
}

func TestTap_FollowsHTTP1(t *testing.T) {
	const (
		health  = "GET /health HTTP/1.1\r\n\r\n"
		chunked = "Transfer-Encoding: chunked\r\n\r\n"
		upgrade = "GET /v3/watch HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
	)
	put := post("/v3/kv/put", "a")
	for name, tt := range map[string]struct {
		chunks      []chunk
		want        []string
		wantFailure FailureReason
	}{
		"keep-alive": {
			chunks: []chunk{
				fromClient(put), fromMember(answer(200, "A")),
				fromClient(post("/v3beta/kv/range?pretty", "b")), fromMember(answer(401, "B")),
			},
			want: []string{"Put a → A 0 false", "Range b → B 16 false"},
		},
		"pipelining": {
			chunks: []chunk{
				fromClient(put, health, post("/v3/kv/txn", "b"), post("/v3/lease/revoke", "c")),
				fromMember(answer(200, "A"), answer(503, "sick"), answer(500, "B")),
			},
			want: []string{"Put a → A 0 false", "Txn b → B 2 false", "LeaseRevoke c →"},
		},
		"HEAD": {
			chunks: []chunk{
				fromClient("HEAD /version HTTP/1.1\r\n\r\n", put),
				fromMember("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", answer(200, "A")),
			},
			want: []string{"Put a → A 0 false"},
		},
		"100 Continue": {
			chunks: []chunk{
				fromClient("POST /v3/kv/put HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n"),
				fromMember("HTTP/1.1 100 Continue\r\n\r\n"), fromClient("a"), fromMember(answer(200, "A")),
			},
			want: []string{"Put a → A 0 false"},
		},
		"response before the end of the request": {
			chunks: []chunk{
				fromClient("POST /v3/kv/txn HTTP/1.1\r\nContent-Length: 2\r\n\r\nb"), fromMember(answer(400, "B")),
				fromClient("b", put), fromMember(answer(200, "A")),
			},
			want: []string{"Txn b → B 3 false", "Put a → A 0 false"},
		},
		"watch with a token": {
			chunks: []chunk{
				fromClient("POST /v3/watch HTTP/1.1\r\nAuthorization: secret\r\n", chunked, "1\r\na\r\n"),
				fromMember("HTTP/1.1 200 OK\r\n", chunked, "1\r\nA\r\n"),
				fromClient("1\r\nb\r\n0\r\n\r\n"), fromMember("1\r\nB\r\n"),
			},
			want: []string{"Watch secret ab → AB"},
		},
		"other spellings of the target": {
			chunks: []chunk{fromClient(post("http://etcd/v3/kv/put", "a"), post("/v3/kv/%70ut", "b"))},
			want:   []string{"Put a →", "Put b →"},
		},
		"no calls": {chunks: []chunk{
			fromClient(health, "GET /v3/kv/range HTTP/1.1\r\n\r\n", post("/v3/auth/authenticate", "password")),
			fromMember(answer(200, "well"), answer(405, ""), answer(200, "token")),
		}},
		"response without a request": {chunks: []chunk{fromMember(answer(400, ""))}},
		"refused upgrade": {
			chunks: []chunk{fromClient(upgrade), fromMember(answer(400, "")), fromClient(put)},
			want:   []string{"Put a →"},
		},
		"upgrade": {
			chunks: []chunk{
				fromClient(upgrade), fromMember("HTTP/1.1 101 Switching Protocols\r\n\r\n"), fromClient(put),
			},
			wantFailure: ReasonNotHTTP2,
		},
		"malformed request": {
			chunks: []chunk{fromClient(put, "what is this?\r\n\r\n")},
			want:   []string{"Put a → -1 true"}, wantFailure: ReasonNotHTTP2,
		},
		"long header": {
			chunks: []chunk{fromClient("GET /", strings.Repeat("x", http1.MaxHeaderBytes))}, wantFailure: ReasonMemory,
		},
		"full pipeline": {chunks: []chunk{
			fromClient(strings.Repeat(health, maxPipelined)), fromMember(answer(200, "")), fromClient(health),
		}},
		"overfull pipeline": {
			chunks: []chunk{fromClient(strings.Repeat(health, maxPipelined+1))}, wantFailure: ReasonMemory,
		},
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, 7, 1 << 20} {
				got, reason := feedGateway(true, rechunk(tt.chunks, func() int { return size }))
				assert.Equal(t, tt.want, got, "in chunks of %d bytes", size)
				assert.Equal(t, tt.wantFailure, reason, "in chunks of %d bytes", size)
			}
		})
	}
}

func TestTap_FollowsGatewayCallsOverHTTP2(t *testing.T) {
	sc := newScript()
	sc.writeHeaders(ClientToServer, 1, false, ":method", "POST", ":path", "/v3/kv/put", "authorization", "secret")
	sc.writeHeaders(ClientToServer, 3, false, ":method", "POST", ":path", "/v3/kv/range")
	sc.writeData(ClientToServer, 3, true, []byte("b"))
	sc.writeHeaders(ServerToClient, 1, false, ":status", "100")
	sc.writeData(ClientToServer, 1, true, []byte("a"))
	sc.sendRequest(5, rangeMethod, "c")

	sc.writeHeaders(ServerToClient, 3, false, ":status", "403")
	sc.writeHeaders(ServerToClient, 1, false, ":status", "200")
	sc.writeData(ServerToClient, 1, false, []byte("A"))
	sc.writeData(ServerToClient, 3, true, []byte("B"))
	sc.writeHeaders(ServerToClient, 1, true, "grpc-trailer-content-type", "application/grpc")
	sc.sendResponse(5, "C")

	// A browser's CORS preflight request calls no method.
	sc.writeHeaders(ClientToServer, 7, true, ":method", "OPTIONS", ":path", "/v3/kv/put")
	sc.writeHeaders(ServerToClient, 7, true, ":status", "200")

	want := []string{
		"Put secret a → A 0 false", "Range b → B 7 false", "not JSON: Range c → C 0 false", "not JSON: put → -1 false",
	}
	for _, size := range []int{1, 1 << 20} {
		got, reason := feedGateway(false, rechunk(sc.chunks, func() int { return size }))
		require.Empty(t, reason)
		assert.Equal(t, want, got, "in chunks of %d bytes", size)
	}
}

// Many clients of the gateway make only one call on each connection.
func TestTap_MeasuresLatencyOfFirstHTTP1Call(t *testing.T) {
	got := notTimed
	tap := New(Config{IsHTTP1: true, Clock: time.Now, OnCallStart: func(string) func(int, time.Duration) {
		return func(_ int, latency time.Duration) { got = latency }
	}})
	(&script{chunks: []chunk{fromClient(post("/v3/kv/put", "a")), fromMember(answer(200, "A"))}}).feedTo(tap)
	assert.NotEqual(t, notTimed, got)
}
