// Package connlimit limits the number of open connections, in total and per
// client IP address, and chooses which connection to close when a limit is
// reached.
//
// New connections are evictable. The caller exempts a connection from eviction
// once it has a reason to keep it, such as a valid client certificate or a
// request in progress.
package connlimit

import (
	"container/list"
	"maps"
	"net"
	"net/netip"
	"slices"
)

// A Limiter tracks open connections of type C. When a limit is reached, it
// gives up the oldest evictable connection to make room for a new one. A client
// that opens many connections and sends nothing therefore displaces other
// evictable connections, and never the exempt ones (the bounded resources
// guarantee in docs/design/guarantees.md).
//
// The zero value has no limits. A Limiter is not safe for concurrent use.
type Limiter[C comparable] struct {
	// MaxConns limits the total number of connections. Zero means no limit.
	MaxConns int

	// MaxConnsPerIP limits the number of connections from one IP address. It
	// does not apply to connections without an address. Zero means no limit.
	MaxConnsPerIP int

	conns     map[C]*connEntry
	byIP      map[netip.Addr]*ipEntry // connections without an IP use the zero address
	evictable list.List               // oldest first
}

// An ipEntry tracks the connections from one client IP address.
type ipEntry struct {
	numConns  int
	evictable list.List // oldest first
}

// A connEntry holds the state of one tracked connection.
type connEntry struct {
	ip      netip.Addr
	ipEntry *ipEntry

	// totalElem and perIPElem are the connection's elements in Limiter.evictable
	// and ipEntry.evictable. Both are nil while the connection is exempt.
	totalElem *list.Element
	perIPElem *list.Element
}

// A Limit identifies which of a [Limiter]'s connection limits was reached.
type Limit int

// The limits that [Limiter.Add] can report.
const (
	LimitNone  Limit = iota // there was room for the connection
	LimitTotal              // Limiter.MaxConns was reached
	LimitPerIP              // Limiter.MaxConnsPerIP was reached
)

// Add starts tracking c, a new evictable connection from ip. The zero ip means that c has no IP
// address. c must not be tracked already.
//
// If exceeded is [LimitNone], evicted is the zero value. Otherwise the caller must close evicted,
// which is no longer tracked. It is the connection that has been evictable the longest among
// those that count toward the limit, or c itself if all of them are exempt.
func (l *Limiter[C]) Add(c C, ip netip.Addr) (evicted C, exceeded Limit) {
	// Check the per-IP limit first. If both limits have been reached, evicting a connection from
	// the same address makes room under both.
	var oldest *list.Element
	switch sameIP := l.byIP[ip]; {
	case l.MaxConnsPerIP > 0 && ip.IsValid() && sameIP != nil && sameIP.numConns >= l.MaxConnsPerIP:
		exceeded = LimitPerIP
		oldest = sameIP.evictable.Front()
	case l.MaxConns > 0 && len(l.conns) >= l.MaxConns:
		exceeded = LimitTotal
		oldest = l.evictable.Front()
	}

	if exceeded != LimitNone {
		if oldest == nil {
			return c, exceeded
		}
		evicted = oldest.Value.(C)
		l.Remove(evicted)
	}

	if l.conns == nil {
		l.conns = make(map[C]*connEntry)
		l.byIP = make(map[netip.Addr]*ipEntry)
	}

	// Look up the address again, because the eviction may have deleted its entry.
	if l.byIP[ip] == nil {
		l.byIP[ip] = new(ipEntry)
	}
	l.byIP[ip].numConns++
	l.conns[c] = &connEntry{ip: ip, ipEntry: l.byIP[ip]}
	l.MarkEvictable(c) // adds c to both eviction lists
	return evicted, exceeded
}

// Exempt keeps c from being evicted until [Limiter.MarkEvictable] is called. It
// does nothing if c is not tracked.
func (l *Limiter[C]) Exempt(c C) {
	if e := l.conns[c]; e != nil && e.totalElem != nil {
		l.evictable.Remove(e.totalElem)
		e.ipEntry.evictable.Remove(e.perIPElem)
		e.totalElem, e.perIPElem = nil, nil
	}
}

// MarkEvictable ends the exemption of c, and places c last in the eviction order.
// It does nothing if c is already evictable or is not tracked.
func (l *Limiter[C]) MarkEvictable(c C) {
	if e := l.conns[c]; e != nil && e.totalElem == nil {
		e.totalElem = l.evictable.PushBack(c)
		e.perIPElem = e.ipEntry.evictable.PushBack(c)
	}
}

// Remove stops tracking c. It does nothing if c is not tracked.
func (l *Limiter[C]) Remove(c C) {
	e := l.conns[c]
	if e == nil {
		return
	}

	l.Exempt(c) // removes c from both eviction lists
	delete(l.conns, c)
	e.ipEntry.numConns--
	if e.ipEntry.numConns == 0 {
		delete(l.byIP, e.ip)
	}
}

// Len returns the number of tracked connections.
func (l *Limiter[C]) Len() int { return len(l.conns) }

// All returns the tracked connections in unspecified order.
func (l *Limiter[C]) All() []C { return slices.Collect(maps.Keys(l.conns)) }

// ClientIP returns the remote IP address of c, for use with [Limiter.Add].
//
// An IPv6 address other than a loopback or link-local one is reduced to its /64
// network, because a single host can use any address in it. For connections
// that are not TCP, such as Unix sockets, ClientIP returns the zero address.
func ClientIP(c net.Conn) netip.Addr {
	addr, ok := c.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return netip.Addr{}
	}

	// An IPv4 client of a dual-stack socket appears as ::ffff:10.0.0.1. Without Unmap, all such
	// clients would fall into the same /64 network.
	ip := addr.AddrPort().Addr().Unmap()
	if ip.Is6() && !ip.IsLoopback() && !ip.IsLinkLocalUnicast() {
		const networkBits = 64
		return netip.PrefixFrom(ip, networkBits).Masked().Addr()
	}
	return ip
}
