package proxy

// This file has the part of [Proxy.ResetWatches] that is particular to HTTP/1.1.
//
// Closing the connection would be enough for Patroni, but APISIX lists again only after a compaction. The
// watch therefore gets the gateway's message for one. Unlike Go's gRPC client, neither drops that error, so
// a client needs it only once.

import (
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// maxGatewayClients limits the clients whose reads are remembered. A client's list directly precedes its
// watch, so only the most recent clients matter.
const maxGatewayClients = 256

// gatewayReads holds a readLog for each HTTP/1.1 client, because such a client lists and watches on different
// connections. The zero value is empty. It is safe for concurrent use.
type gatewayReads struct {
	mu       sync.Mutex
	byClient *simplelru.LRU[Client, *readLog]
}

// use calls f with the client's log.
func (g *gatewayReads) use(client Client, f func(*readLog)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.byClient == nil {
		g.byClient, _ = simplelru.NewLRU[Client, *readLog](maxGatewayClients, nil) // fails only for an invalid size
	}
	log, ok := g.byClient.Get(client)
	if !ok {
		log = new(readLog)
		g.byClient.Add(client, log)
	}
	f(log)
}

func (g *gatewayReads) clear() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.byClient = nil
}

// takeWatchEnding returns the last bytes of an HTTP/1.1 connection whose watch is due, or nil if there is
// no such watch or it cannot end at the current position.
func (c *conn) takeWatchEnding() []byte {
	for _, id := range c.reset.due() {
		ending, w, isOpen := c.tap.WatchEnding(id)
		if isOpen && ending == nil {
			continue
		}
		c.reset.finish([]uint32{id})
		if isOpen {
			// APISIX watches one prefix, but lists its parts separately, which would never cover the watch.
			c.useReads(func(log *readLog) { log.add(inspect.Read{Keys: w.Keys}, time.Now()) })
			return ending
		}
	}
	return nil
}
