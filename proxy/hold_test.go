package proxy

import (
	"bufio"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	txnMethod = "/etcdserverpb.KV/Txn"
	// verdictTime is how long a verdictInspector takes to decide.
	verdictTime = MaxHold / 10
)

var testRefusal = inspect.Status{Code: 11, Message: "compacted"}

// A verdictInspector holds a request that ends with a period. The request's text is its verdict.
type verdictInspector struct {
	callHooks
	control inspect.Control
	id      uint32
	request string
}

func inspectVerdicts(c inspect.Conn) (inspect.Handler, Gate) {
	start := func(call inspect.Call) inspect.Inspector { return &verdictInspector{control: c.Control, id: call.ID} }
	return startFunc(start), nil
}

func (v *verdictInspector) RequestData(data []byte, _ int, _ bool) {
	if v.request += string(data); !strings.HasSuffix(v.request, ".") {
		return
	}
	verdict := make(chan inspect.Status, 1)
	v.control.Hold(v.id, verdict)
	switch strings.TrimSpace(v.request) {
	case "accept.":
		time.AfterFunc(verdictTime, func() { close(verdict) })
	case "refuse.":
		time.AfterFunc(verdictTime, func() { verdict <- testRefusal })
	}
}

// A holdingConn is an HTTP/2 connection whose calls have a verdictInspector.
type holdingConn struct {
	*scriptedConn
	proxy *Proxy
	// preamble is what the member has received before the first call.
	preamble string
}

func newHoldingConn(t *testing.T) *holdingConn {
	c := new(holdingConn)
	c.proxy = New(Config{Inspect: inspectVerdicts})
	c.scriptedConn = newStalledConn(t, c.proxy)
	synctest.Wait()
	c.preamble = c.receivedByMember.String()
	return c
}

// txnFrames returns the frames of a call. last is the DATA frame with the last two bytes of its request.
func txnFrames(id uint32, text string) (start, last string) {
	s, message := newFrameScript(""), grpcMessage([]byte(text))
	s.Reset()
	s.header(id, ":path", txnMethod)
	_ = s.WriteData(id, false, message[:len(message)-2])
	start = string(s.Next(s.Len()))
	_ = s.WriteData(id, true, message[len(message)-2:])
	return start, s.String()
}

// send writes each chunk, and returns all that the member has received after d.
func (c *holdingConn) send(d time.Duration, chunks ...string) string {
	for _, chunk := range chunks {
		_, _ = io.WriteString(c.client, chunk)
	}
	time.Sleep(d)
	synctest.Wait()
	return strings.TrimPrefix(c.receivedByMember.String(), c.preamble)
}

func cancelFrame(id uint32) string { return rstStream(id, http2.ErrCodeCancel) }

const refusedTrailers = " 200 application/grpc 11" // see takeFrames

func TestHold_ForwardsRequestThatIsNotRefused(t *testing.T) {
	for text, wait := range map[string]time.Duration{"accept.": verdictTime, "no verdict.": MaxHold} {
		t.Run(text, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newHoldingConn(t)
				start, last := txnFrames(1, text)
				assert.Equal(t, start, c.send(wait-1, start, last))
				assert.Equal(t, start+last, c.send(1))
				assert.Empty(t, c.takeFrames(t))
			})
		})
	}
}

func TestHold_ResetsStreamBeforeLastDataFrame(t *testing.T) {
	start, last := txnFrames(1, "refuse.")
	for split := range len(start) + 1 {
		synctest.Test(t, func(t *testing.T) {
			c := newHoldingConn(t)
			got := c.send(verdictTime, start[:split], start[split:]+last)
			require.Equal(t, start+cancelFrame(1)+last+cancelFrame(1), got, "split at byte %d", split)
			assert.Equal(t, []string{"1" + refusedTrailers}, c.takeFrames(t))
			assert.Contains(t, c.received.String(), rstStream(1, http2.ErrCodeNo))

			next, nextLast := txnFrames(3, "not held")
			assert.Equal(t, got+next+nextLast, c.send(0, next+nextLast), "the connection must stay usable")
		})
	}
}

func TestHold_RefusesSeveralRequestsInOneChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		var chunk, want string
		for i, text := range []string{"no verdict.", "refuse.", "accept.", "refuse.", "no verdict."} {
			id := uint32(2*i + 1)
			start, last := txnFrames(id, text)
			chunk, want = chunk+start+last, want+start
			if text == "refuse." {
				want += cancelFrame(id)
			}
			want += last
		}

		later, ok := strings.CutPrefix(c.send(MaxHold, chunk), want)
		require.True(t, ok, "the member received %q, want %q", later, want)
		assert.Contains(t, []string{cancelFrame(3) + cancelFrame(7), cancelFrame(7) + cancelFrame(3)}, later)
		assert.ElementsMatch(t, []string{"3" + refusedTrailers, "7" + refusedTrailers}, c.takeFrames(t))
	})
}

func TestHold_SplitsNoFrameOfMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		c.request(1, rangeMethod)
		c.responses.header(1, ":status", "200")
		_, _ = c.member.Write(c.responses.Next(1))
		start, last := txnFrames(3, "refuse.")
		c.send(verdictTime, start+last)

		_ = c.responses.WriteData(1, false, heldMessage)
		_, _ = c.responses.WriteTo(c.member)
		assert.Equal(t, []string{"1 200", "3" + refusedTrailers, "1 DATA"}, c.takeFrames(t))
	})
}

// Over TLS, a full frame never fits into one record.
func TestHold_KeepsLastFrameThatArrivesInParts(t *testing.T) {
	for text, reset := range map[string]string{"refuse.": cancelFrame(1), "accept.": ""} {
		start, last := txnFrames(1, text)
		for split := 1; split < len(last); split++ {
			synctest.Test(t, func(t *testing.T) {
				c := newHoldingConn(t)
				assert.Equal(t, start, c.send(MaxHold, start+last[:1], last[1:split]))
				assert.Equal(t, start+reset+last+reset, c.send(MaxHold, last[split:]))
				assert.Len(t, c.proxy.openConns(), 1, "split at byte %d", split)
			})
		}
	}
}

func TestHold_ClosesConnectionIfLastFrameIsTooLongToKeep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		c.requests.header(1, ":path", txnMethod)
		_ = c.requests.WriteData(1, true, grpcMessage([]byte(strings.Repeat(" ", 2*maxUnsent)+"refuse.")))
		frames := c.requests.String()
		assert.Equal(t, frames[:len(frames)-1], c.send(MaxHold, frames[:len(frames)-1], frames[len(frames)-1:]))
		assert.Empty(t, c.proxy.openConns())
	})
}

func TestHold_ClosesConnectionOfGatewayCallOverHTTP2(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		c.requests.header(1, ":method", "POST", ":path", "/v3/kv/txn")
		_ = c.requests.WriteData(1, true, []byte("refuse."))
		assert.Empty(t, c.send(verdictTime, c.requests.String()))
		assert.Empty(t, c.proxy.openConns())
	})
}

func TestHold_AnswersHTTP1Request(t *testing.T) {
	request := gatewayRequest("kv/txn", "refuse.")
	for _, split := range []int{0, len(request) - len("refuse."), len(request) - 1} {
		synctest.Test(t, func(t *testing.T) {
			c := servePipeGateway(t, New(Config{Inspect: inspectVerdicts})).connect()
			accepted, answer := gatewayRequest("kv/txn", "accept."), "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
			c.send(c.client, accepted)
			time.Sleep(MaxHold)
			c.send(c.member, answer)
			c.send(c.client, request[:split])
			c.send(c.client, request[split:])
			time.Sleep(MaxHold)
			assert.Equal(t, accepted+request[:split], c.receivedByMember.String())
			assert.True(t, c.isMemberClosed.Load())

			received := strings.NewReader(strings.TrimPrefix(c.received.String(), answer))
			response, err := http.ReadResponse(bufio.NewReader(received), nil)
			require.NoError(t, err)
			defer response.Body.Close()
			assert.Equal(t, http.StatusBadRequest, response.StatusCode)
			assert.True(t, response.Close)
			assert.JSONEq(t, `{"code":11,"error":"compacted","message":"compacted"}`,
				string(testutil.Must(io.ReadAll(response.Body))))
		})
	}
}

// The client would take the error for the response to its earlier request.
func TestHold_ClosesHTTP1ConnectionWithPipelinedRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servePipeGateway(t, New(Config{Inspect: inspectVerdicts})).connect()
		earlier := gatewayRequest("kv/put", "{}")
		c.send(c.client, earlier)
		c.send(c.client, gatewayRequest("kv/txn", "refuse."))
		time.Sleep(MaxHold)
		assert.Equal(t, earlier, c.receivedByMember.String())
		assert.Empty(t, c.received.String())
		assert.True(t, c.isMemberClosed.Load())
	})
}

func TestHold_AwaitsVerdictDuringShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		start, last := txnFrames(1, "refuse.")
		c.send(verdictTime/2, start+last)
		go func() { _ = c.proxy.Shutdown(t.Context()) }()
		assert.Contains(t, c.send(MaxHold), start+cancelFrame(1)+last)
		assert.Contains(t, c.takeFrames(t), "1"+refusedTrailers)
	})
}

func TestHold_CloseDropsHeldRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		start, last := txnFrames(1, "no verdict.")
		c.send(verdictTime, start, last)
		closedAt := time.Now()
		c.proxy.Close()
		assert.Zero(t, time.Since(closedAt))
		assert.Equal(t, start, c.send(MaxHold))
	})
}

func TestHold_FenceDropsHeldRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		start, last := txnFrames(1, "accept.")
		c.send(verdictTime/2, start, last)
		require.True(t, c.proxy.openConns()[0].fence())
		assert.Equal(t, start, c.send(MaxHold))
	})
}

// Without a tap, the proxy cannot find a place for the error, and the client would wait forever.
func TestHold_ClosesConnectionIfTapHasFailed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newHoldingConn(t)
		start, last := txnFrames(1, "refuse.")
		c.requests.header(3, "large", strings.Repeat("x", 12<<10))
		c.requests.Truncate(100) // the tap fails at the header of the large frame
		assert.Empty(t, c.send(verdictTime, start+last+c.requests.String()))
		assert.Empty(t, c.proxy.openConns())
	})
}
