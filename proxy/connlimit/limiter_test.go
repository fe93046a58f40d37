package connlimit

import (
	"net"
	"net/netip"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

var ipA, ipB = netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2")

func TestLimiter_EvictsOldestFirst(t *testing.T) {
	l := Limiter[int]{MaxConns: 4, MaxConnsPerIP: 3}
	add := func(c int, ip netip.Addr, wantEvicted int, wantExceeded Limit) {
		t.Helper()
		if evicted, exceeded := l.Add(c, ip); evicted != wantEvicted || exceeded != wantExceeded {
			t.Errorf("Add(%d) = %d, %d, want %d, %d", c, evicted, exceeded, wantEvicted, wantExceeded)
		}
	}

	add(1, ipB, 0, LimitNone)
	add(2, ipA, 0, LimitNone)
	add(3, ipA, 0, LimitNone)
	add(4, ipA, 0, LimitNone)
	add(5, ipA, 2, LimitPerIP) // connection 1 is older, but comes from a different IP
	add(6, ipB, 1, LimitTotal)

	l.Exempt(3)
	add(7, ipB, 4, LimitTotal)

	l.Exempt(5)
	l.Exempt(6)
	l.Exempt(7)
	add(8, ipB, 8, LimitTotal) // all other connections are exempt, so the new one is rejected

	l.MarkEvictable(5)
	l.MarkEvictable(3)
	add(9, ipA, 5, LimitTotal) // connection 5 became evictable before connection 3

	if got := slices.Sorted(slices.Values(l.All())); !slices.Equal(got, []int{3, 6, 7, 9}) {
		t.Errorf("tracked connections = %v, want [3 6 7 9]", got)
	}

	for _, c := range l.All() {
		l.Remove(c)
	}
	if len(l.conns)+len(l.byIP)+l.evictable.Len() != 0 {
		t.Errorf("state remains after removing all connections: %+v", l)
	}
}

// For any sequence of operations, the limits hold and no exempt connection
// is evicted.
func TestLimiter_NeverEvictsExempt(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := Limiter[int]{
			MaxConns:      rapid.IntRange(0, 5).Draw(t, "MaxConns"),
			MaxConnsPerIP: rapid.IntRange(0, 3).Draw(t, "MaxConnsPerIP"),
		}
		ipByConn, exempt := map[int]netip.Addr{}, map[int]bool{}
		for c := range rapid.IntRange(1, 50).Draw(t, "connections") {
			ip := rapid.SampledFrom([]netip.Addr{ipA, ipB, {}}).Draw(t, "client IP")
			evicted, exceeded := l.Add(c, ip)
			if exceeded != LimitNone && exempt[evicted] {
				t.Fatalf("exempt connection %d was evicted", evicted)
			}
			ipByConn[c] = ip
			if exceeded != LimitNone {
				delete(ipByConn, evicted)
			}

			if len(ipByConn) != len(l.All()) {
				t.Fatalf("tracking %d connections, want %d", len(l.All()), len(ipByConn))
			}
			if l.MaxConns > 0 && len(ipByConn) > l.MaxConns {
				t.Fatalf("tracking %d connections with a limit of %d", len(ipByConn), l.MaxConns)
			}
			for _, limitedIP := range []netip.Addr{ipA, ipB} {
				n := 0
				for _, ip := range ipByConn {
					if ip == limitedIP {
						n++
					}
				}
				if l.MaxConnsPerIP > 0 && n > l.MaxConnsPerIP {
					t.Fatalf("%d connections from %v exceed the per-IP limit", n, limitedIP)
				}
			}

			if all := l.All(); len(all) > 0 {
				slices.Sort(all)
				target := rapid.SampledFrom(all).Draw(t, "target connection")
				switch rapid.IntRange(0, 3).Draw(t, "operation") {
				case 0:
					l.Exempt(target)
					exempt[target] = true
				case 1:
					l.MarkEvictable(target)
					exempt[target] = false
				case 2:
					l.Remove(target)
					delete(ipByConn, target)
				}
			}
		}
	})
}

// A fakeConn is a net.Conn that only has a remote address.
type fakeConn struct {
	net.Conn
	remoteAddr net.Addr
}

func (c fakeConn) RemoteAddr() net.Addr { return c.remoteAddr }

func TestClientIP(t *testing.T) {
	for _, tc := range []struct{ ip, zone, want string }{
		{"10.0.0.1", "", "10.0.0.1"},
		{"::ffff:10.0.0.1", "", "10.0.0.1"}, // an IPv4 client of an IPv6 socket
		{"::1", "", "::1"},
		{"fe80::1", "eth0", "fe80::1%eth0"}, // the same address on eth1 would be a different host
		{"2001:db8::1:2", "", "2001:db8::"}, // one host can use its entire /64 network
		{"2001:db8:0:1::1", "", "2001:db8:0:1::"},
	} {
		conn := fakeConn{remoteAddr: &net.TCPAddr{IP: net.ParseIP(tc.ip), Zone: tc.zone, Port: 7}}
		if got := ClientIP(conn); got.String() != tc.want {
			t.Errorf("ClientIP(%s%%%s) = %s, want %s", tc.ip, tc.zone, got, tc.want)
		}
	}

	// Unix socket clients have no IP address, so the per-IP limit does not apply.
	l := Limiter[int]{MaxConnsPerIP: 1}
	for i := range 5 {
		if _, exceeded := l.Add(i, ClientIP(fakeConn{remoteAddr: &net.UnixAddr{}})); exceeded != LimitNone {
			t.Errorf("a Unix socket client exceeded limit %d", exceeded)
		}
	}
}
