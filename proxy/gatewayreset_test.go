package proxy

import (
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	// These bodies name the keys from "a" to "c".
	listBody         = `{"key":"YQ==","range_end":"Yw=="}`
	resumedWatchBody = `{"create_request":{"key":"YQ==","range_end":"Yw==","start_revision":7}}`

	streamHeader = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
	watchCreated = `{"result":{"header":{"revision":"9"},"created":true}}` + "\n"
)

func bodyChunk(data string) string { return fmt.Sprintf("%x\r\n%s\r\n", len(data), data) }

func compactedAt(revision string) string {
	return bodyChunk(`{"result":{"header":{"revision":"`+revision+`"},"canceled":true,"compact_revision":"`+
		revision+`"}}`+"\n") + "0\r\n\r\n"
}

// resumeGatewayWatch returns a connection whose watch has been created, and what the member has sent on it.
func resumeGatewayWatch(g *pipeGateway, ip net.IP) (c *http1Conn, sent string) {
	c, sent = g.connect(ip), streamHeader+bodyChunk(watchCreated)
	c.send(c.client, gatewayRequest("watch", resumedWatchBody))
	c.send(c.member, sent)
	return c, sent
}

func TestResetWatches_EndsHTTP1WatchWithCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: newDecoder(false)})
		g := servePipeGateway(t, p)
		watch, sent := resumeGatewayWatch(g, firstIP)
		other := g.connect(firstIP)
		other.send(other.client, gatewayRequest("kv/put", "{}"))

		p.ResetWatches(anyWatch)
		time.Sleep(ResetDelay)
		synctest.Wait()
		assert.Equal(t, sent+compactedAt("9"), watch.received.String())
		assert.True(t, watch.isMemberClosed.Load())
		assert.Empty(t, other.received.String())
		assert.False(t, other.isMemberClosed.Load())
	})
}

func TestResetWatches_EndsHTTP1WatchOnlyBetweenMessages(t *testing.T) {
	// Some versions of the gateway send the line break in a chunk of its own.
	event := bodyChunk(`{"result":{"header":{"revision":"10"},`) + bodyChunk(`"events":[{}]}}`) + bodyChunk("\n")
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: newDecoder(false)})
		c, sent := resumeGatewayWatch(servePipeGateway(t, p), firstIP)
		c.send(c.member, event[:1])
		p.ResetWatches(anyWatch)
		time.Sleep(ResetDelay)
		for i := 1; i < len(event); i++ {
			require.Equal(t, sent+event[:i], c.received.String())
			c.send(c.member, event[i:i+1])
		}
		assert.Equal(t, sent+event+compactedAt("10"), c.received.String())
	})
}

func TestResetWatches_EndsHTTP1WatchOnceForEachClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var numFailures atomic.Int64
		p := New(Config{Inspect: newDecoder(false), OnResetFailure: func(Client) { numFailures.Add(1) }})
		g := servePipeGateway(t, p)
		isEnded := func(ip net.IP) bool {
			time.Sleep(ResetDelay)
			c, sent := resumeGatewayWatch(g, ip)
			defer c.close()
			return c.received.String() != sent
		}

		p.ResetWatches(anyWatch)
		assert.True(t, isEnded(firstIP), "the first watch")
		assert.False(t, isEnded(firstIP), "the client's next watch")
		assert.True(t, isEnded(secondIP), "the watch of another client")
		p.ResetWatches(anyWatch)
		assert.True(t, isEnded(secondIP), "after another reset")
		assert.Zero(t, numFailures.Load())
	})
}

// APISIX has several workers on one host, each with its own cache and its own watch.
func TestResetWatches_EndsHTTP1WatchOfEachProcessOnOneHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: newDecoder(false)})
		g := servePipeGateway(t, p)
		p.ResetWatches(anyWatch)
		time.Sleep(ResetDelay)

		for worker := range 3 {
			stale, sent := resumeGatewayWatch(g, firstIP)
			require.Equal(t, sent+compactedAt("9"), stale.received.String(), "worker %d", worker)
			renewed, sent := resumeGatewayWatch(g, firstIP)
			require.Equal(t, sent, renewed.received.String(), "worker %d, after the compaction", worker)
		}
	})
}

func TestResetWatches_CountsListOnAnotherHTTP1Connection(t *testing.T) {
	for name, tt := range map[string]struct {
		ip        net.IP
		body      string
		wantEnded bool
	}{
		"list":                   {firstIP, listBody, false},
		"one key":                {firstIP, `{"key":"YQ=="}`, true},
		"list of another client": {secondIP, listBody, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := New(Config{Inspect: newDecoder(false)})
				g := servePipeGateway(t, p)
				p.ResetWatches(anyWatch)
				time.Sleep(ResetDelay)
				list := g.connect(tt.ip)
				list.send(list.client, gatewayRequest("kv/range", tt.body))

				watch, want := resumeGatewayWatch(g, firstIP)
				if tt.wantEnded {
					want += compactedAt("9")
				}
				assert.Equal(t, want, watch.received.String())
			})
		})
	}
}
