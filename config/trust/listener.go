package trust

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"runtime"
	"slices"
	"syscall"

	"github.com/prometheus/procfs"
)

// DialLocal connects to a server that has no other way to prove its identity. If the address
// is on this host, it fails unless the listener or the socket belongs to a trusted user.
// Owners of TCP listeners are known only on Linux. Elsewhere, they are not checked.
func DialLocal(ctx context.Context, network, address string) (net.Conn, error) {
	var dialer net.Dialer
	if network == "unix" {
		if _, err := walk(address, checkSocketEntry); err != nil {
			return nil, err
		}
		return dialer.DialContext(ctx, network, address)
	}
	if runtime.GOOS != "linux" {
		return dialer.DialContext(ctx, network, address)
	}

	// A listener that exists before and after the connection has received that connection.
	before, err := readListeners()
	if err != nil {
		return nil, err
	}
	conn, err := dialer.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	if remote := conn.RemoteAddr().(*net.TCPAddr); remote.IP.IsLoopback() {
		if err := checkListeners(remote, before); err != nil {
			conn.Close()
			return nil, err
		}
	}
	return conn, nil
}

// isDynamicUser reports whether uid is in the range that systemd reserves for services with
// DynamicUser=yes (https://systemd.io/UIDS-GIDS). systemd reuses these UIDs, so Parallax trusts
// their listeners, but not the files that they leave behind.
func isDynamicUser(uid uint32) bool { return uid >= 61184 && uid <= 65519 }

func checkSocketEntry(path string, info fs.FileInfo, isParent bool) error {
	if isDynamicUser(info.Sys().(*syscall.Stat_t).Uid) {
		return checkMode(path, info, isParent)
	}
	return checkEntry(path, info, isParent)
}

type listener struct {
	ip    net.IP
	port  int
	uid   uint32
	inode uint64
}

func (l listener) accepts(address *net.TCPAddr) bool {
	return l.port == address.Port && (l.ip.Equal(address.IP) || l.ip.IsUnspecified())
}

// readListeners returns the listening TCP sockets in the network namespace of this process.
func readListeners() (listeners []listener, err error) {
	const stateListen = 10
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return nil, err
	}
	//nolint:staticcheck // The suggested netlink is faster, but this runs only once for each command.
	for _, read := range []func() (procfs.NetTCP, error){proc.NetTCP, proc.NetTCP6} {
		sockets, err := read()
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // IPv6 may be disabled
			return nil, err
		}
		for _, s := range sockets {
			if s.St == stateListen {
				listeners = append(listeners, listener{s.LocalAddr, int(s.LocalPort), uint32(s.UID), s.Inode})
			}
		}
	}
	return listeners, nil
}

func checkListeners(address *net.TCPAddr, before []listener) error {
	after, err := readListeners()
	if err != nil {
		return err
	}
	hasLasted := false
	for _, l := range after {
		if !l.accepts(address) {
			continue
		}
		if !isTrustedUser(l.uid) && !isDynamicUser(l.uid) {
			return fmt.Errorf("the listener is %w, because it belongs to the ordinary user with UID %d; "+
				"if that user runs Parallax, run this command as that user", ErrUntrusted, l.uid)
		}
		hasLasted = hasLasted || slices.ContainsFunc(before, func(old listener) bool { return old.inode == l.inode })
	}
	if !hasLasted {
		return errors.New("the owner of the listener could not be determined; try again")
	}
	return nil
}
