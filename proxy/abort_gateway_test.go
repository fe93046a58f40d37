package proxy

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/reset"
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
func resumeGatewayWatch(g *pipeGateway) (c *gatewayConn, sent string) {
	c, sent = g.connect(), streamHeader+bodyChunk(watchCreated)
	c.send(c.client, gatewayRequest("watch", resumedWatchBody))
	c.send(c.member, sent)
	return c, sent
}

func TestAbort_EndsHTTP1WatchWithCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		detector := newDetector(false)
		p := New(Config{Inspect: decodeWith(detector)})
		g := servePipeGateway(t, p)
		watch, sent := resumeGatewayWatch(g)
		other := g.connect()
		other.send(other.client, gatewayRequest("kv/put", "{}"))

		detector.Resetter().Begin(reset.All)
		time.Sleep(reset.Delay)
		synctest.Wait()
		assert.Equal(t, sent+compactedAt("9"), watch.received.String())
		assert.True(t, watch.isMemberClosed.Load())
		assert.Empty(t, other.received.String())
		assert.False(t, other.isMemberClosed.Load())
	})
}

func TestAbort_EndsHTTP1WatchOnlyBetweenMessages(t *testing.T) {
	// Some versions of the gateway send the line break in a chunk of its own.
	event := bodyChunk(`{"result":{"header":{"revision":"10"},`) + bodyChunk(`"events":[{}]}}`) + bodyChunk("\n")
	synctest.Test(t, func(t *testing.T) {
		detector := newDetector(false)
		p := New(Config{Inspect: decodeWith(detector)})
		c, sent := resumeGatewayWatch(servePipeGateway(t, p))
		c.send(c.member, event[:1])
		detector.Resetter().Begin(reset.All)
		time.Sleep(reset.Delay)
		for i := 1; i < len(event); i++ {
			require.Equal(t, sent+event[:i], c.received.String())
			c.send(c.member, event[i:i+1])
		}
		assert.Equal(t, sent+event+compactedAt("10"), c.received.String())
	})
}

func TestDrainer_KeepsGatewayWatchOnStalledMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{Inspect: newDecoder(false)})
		g := servePipeGateway(t, p)
		watch, _ := resumeGatewayWatch(g)
		list := g.connect()
		list.send(list.client, gatewayRequest("kv/range", listBody))

		d := startAction(p, endpoint.Redirect)
		for range forceCloseTicks {
			time.Sleep(drainInterval)
			d.tick()
		}
		synctest.Wait()
		assert.False(t, watch.isMemberClosed.Load())
		assert.True(t, list.isMemberClosed.Load())
	})
}
