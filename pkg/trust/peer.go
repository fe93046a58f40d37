package trust

import (
	"net"
	"net/netip"
	"os"
	"sync"
	"time"

	"github.com/prometheus/procfs"
)

// Peers finds out who is at the other end of TCP connections on loopback. The zero value is ready to
// use, and is safe for concurrent use.
//
// It has to list all sockets of the network namespace, because the systemd unit forbids netlink. That
// is slow on a busy host, so it makes one list at a time, which all waiting callers share.
type Peers struct {
	mu       sync.Mutex
	listedAt time.Time       // when the latest list was begun
	sockets  map[socket]bool // the result of listOwnSockets
}

// A socket is one end of a TCP connection.
type socket struct{ local, remote netip.AddrPort }

// IsRootOrSelf reports whether the other end of conn belongs to root or to the user of this process.
// It returns false if the user is unknown: conn is not a TCP connection on loopback, the peer has closed
// it, the user namespace does not map the user, or the system has no /proc.
func (p *Peers) IsRootOrSelf(conn net.Conn) bool {
	own, isTCP := conn.LocalAddr().(*net.TCPAddr)
	if !isTCP {
		return false
	}
	peer := conn.RemoteAddr().(*net.TCPAddr)

	calledAt := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()

	// An older list could show a closed connection of root, whose port another user now has.
	if !p.listedAt.After(calledAt) {
		p.listedAt = time.Now()
		p.sockets = listOwnSockets()
	}
	return p.sockets[socket{addrPort(peer.IP, uint16(peer.Port)), addrPort(own.IP, uint16(own.Port))}]
}

// listOwnSockets returns the sockets that are connected to a loopback address, and that belong to root
// or to the user of this process. It leaves out what it cannot read.
func listOwnSockets() map[socket]bool {
	proc, err := procfs.NewFS("/proc/self") // systemd's ProcSubset=pid hides /proc/net
	if err != nil {
		return nil
	}

	self, overflow := uint64(os.Geteuid()), overflowID("uid")
	sockets := map[socket]bool{}
	//nolint:staticcheck // It suggests netlink; see Peers.
	for _, read := range []func() (procfs.NetTCP, error){proc.NetTCP, proc.NetTCP6} {
		list, _ := read() // IPv6 may be disabled
		for _, s := range list {
			// A closed socket has no inode, and can show UID 0 whoever owned it.
			isOwn := s.Inode != 0 && (s.UID == 0 || s.UID == self) && int(s.UID) != overflow
			if isOwn && s.RemAddr.IsLoopback() {
				local, remote := addrPort(s.LocalAddr, uint16(s.LocalPort)), addrPort(s.RemAddr, uint16(s.RemPort))
				sockets[socket{local, remote}] = true
			}
		}
	}
	return sockets
}

// addrPort converts an address. An IPv4 address gives the same result in its IPv6 form, which it has on
// a dual-stack socket.
func addrPort(ip net.IP, port uint16) netip.AddrPort {
	addr, _ := netip.AddrFromSlice(ip)
	return netip.AddrPortFrom(addr.Unmap(), port)
}
