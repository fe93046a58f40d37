package proxy

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

const putResponse = `{"header":{"cluster_id":"1","member_id":"2","revision":"9"}}`

func responseHead(status, size int) string {
	return fmt.Sprintf("HTTP/1.1 %d Status\r\nContent-Length: %d\r\n\r\n", status, size)
}

// startGatewayCall returns a connection whose gate knows no voter, and so holds a response for MaxHold.
func startGatewayCall(t *testing.T, path string) *gatewayConn {
	c := servePipeGateway(t, New(Config{Inspect: newDecoder(true)})).connect()
	c.send(c.client, gatewayRequest(path, `{"key":"YQ=="}`))
	return c
}

func sleepAndSettle(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestGate_HoldsStatusOfGatewayWriteOverHTTP1(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, head := startGatewayCall(t, "kv/put"), responseHead(200, len(putResponse))
		for _, part := range []string{head, putResponse[:9], putResponse[9:]} {
			c.send(c.member, part)
			assert.Empty(t, c.received.String())
		}
		sleepAndSettle(MaxHold)
		assert.Equal(t, head+putResponse, c.received.String())
	})
}

func TestGate_HoldsStatusOfGatewayWriteOverHTTP2(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newScriptedConn(t, New(Config{Inspect: newDecoder(true)}))
		c.requests.header(1, ":method", "POST", ":path", "/v3/kv/put")
		_, _ = c.requests.WriteTo(c.client)
		flush := func() {
			_, _ = c.responses.WriteTo(c.member)
			synctest.Wait()
		}
		flush()
		before := c.received.String()

		c.responses.header(1, ":status", "200")
		want := before + c.responses.String()
		flush()
		_ = c.responses.WriteData(1, true, []byte(putResponse))
		want += c.responses.String()
		flush()
		assert.Equal(t, before, c.received.String())

		sleepAndSettle(MaxHold)
		assert.Equal(t, want, c.received.String())
	})
}

func TestGate_RelaysGatewayStatusThatAcknowledgesNothingAtOnce(t *testing.T) {
	for name, tt := range map[string]struct{ path, sent string }{
		"error": {"kv/put", responseHead(400, 99)},
		"read":  {"kv/range", responseHead(200, 99)},
		"watch": {"watch", streamHeader},
		// Over HTTP/2, the rest might be waiting for the client's flow control.
		"long response": {"kv/put", responseHead(200, 1<<20) + `{"prev_kv":"` + strings.Repeat("A", maxReadAhead)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startGatewayCall(t, tt.path)
				c.send(c.member, tt.sent)
				assert.Equal(t, tt.sent, c.received.String())
			})
		})
	}
}

func TestGate_RelaysGatewayStatusIfBodyNeverComes(t *testing.T) {
	head := responseHead(200, len(putResponse))
	t.Run("member hangs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := startGatewayCall(t, "kv/put")
			c.send(c.member, head)
			sleepAndSettle(MaxHold)
			assert.Equal(t, head, c.received.String())
			c.send(c.member, "{")
			assert.Equal(t, head+"{", c.received.String(), "the response waited twice")
		})
	})
	t.Run("member disconnects", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := startGatewayCall(t, "kv/put")
			c.send(c.member, head)
			_ = c.member.Close()
			synctest.Wait()
			assert.Equal(t, head, c.received.String())
			_, err := c.client.Write([]byte("x"))
			assert.Error(t, err, "the client's connection is still open")
		})
	})
}
