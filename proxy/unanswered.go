package proxy

// This file notices a member that accepts no new connections, as when it is out of file descriptors. The
// kernel still completes the TCP handshake, and the probes use an older connection, so nothing else fails.

import (
	"maps"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// MaxFirstAnswerWait is how long a member may take to send its SETTINGS frame before the connection counts
// as unanswered. It must be shorter than the five seconds after which etcdctl gives up.
const MaxFirstAnswerWait = 3 * time.Second

// Unanswered returns, for each endpoint, the number of HTTP/2 connections that the member has left
// unanswered since it last answered a new connection. It omits an endpoint whose last such connection is
// older than [RefusalWindow].
func (p *Proxy) Unanswered() map[endpoint.Endpoint]int64 {
	l := &p.unanswered
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.byEndpoint, func(_ endpoint.Endpoint, s unansweredSeries) bool {
		return time.Since(s.lastAt) > RefusalWindow
	})

	counts := map[endpoint.Endpoint]int64{}
	for ep, s := range l.byEndpoint {
		counts[ep] = s.count
	}
	return counts
}

// awaitFirstAnswer counts c as unanswered unless the member sends something in time. The caller must stop
// the timer when c ends. HTTP/1.1 does not qualify, because a request for a lock can rightly take hours.
func (c *conn) awaitFirstAnswer() *time.Timer {
	return time.AfterFunc(MaxFirstAnswerWait, func() {
		l := &c.proxy.unanswered
		l.mu.Lock()
		defer l.mu.Unlock()

		// Test the flag under the lock, or an answer could clear the series just before this adds to it.
		if !c.memberSentData.Load() {
			if l.byEndpoint == nil {
				l.byEndpoint = map[endpoint.Endpoint]unansweredSeries{}
			}
			l.byEndpoint[c.endpoint] = unansweredSeries{l.byEndpoint[c.endpoint].count + 1, time.Now()}
		}
	})
}

// An unansweredLog holds the state behind [Proxy.Unanswered]. The zero value is empty.
type unansweredLog struct {
	mu         sync.Mutex
	byEndpoint map[endpoint.Endpoint]unansweredSeries
}

type unansweredSeries struct {
	count  int64
	lastAt time.Time
}

// forget ends the series of ep.
func (l *unansweredLog) forget(ep endpoint.Endpoint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.byEndpoint, ep)
}
