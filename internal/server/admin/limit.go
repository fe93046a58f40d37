package admin

import (
	"net"
	"net/http"
	"sync"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
)

// A connLimiter limits the connections of one listener, in total and per IP
// address. At a limit, it evicts the oldest connection that has no request in
// progress, so that kubelet's probes succeed even during a flood of idle
// connections.
//
// The limits also keep such a flood from using up the file descriptors and the
// memory that the proxy needs for etcd clients.
type connLimiter struct {
	mu    sync.Mutex
	conns connlimit.Limiter[net.Conn]
}

func newConnLimiter(maxConns int) *connLimiter {
	// With 1,024 connections this allows 256 per address. That is twice the
	// maximum number of readers of the divergence log, which may all be local.
	const perIPDivisor = 4
	return &connLimiter{
		conns: connlimit.Limiter[net.Conn]{MaxConns: maxConns, MaxConnsPerIP: maxConns / perIPDivisor},
	}
}

// onConnState is the [http.Server.ConnState] callback.
func (l *connLimiter) onConnState(conn net.Conn, state http.ConnState) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch state {
	case http.StateNew:
		evicted, exceeded := l.conns.Add(conn, connlimit.ClientIP(conn))
		if exceeded == connlimit.LimitNone {
			return
		}
		// The HTTP server notices the closed connection and reports
		// StateClosed.
		_ = evicted.Close()
	case http.StateActive:
		l.conns.Protect(conn)
	case http.StateIdle:
		l.conns.Unprotect(conn)
	case http.StateClosed, http.StateHijacked:
		l.conns.Remove(conn)
	}
}
