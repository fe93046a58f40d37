package rawconn

import (
	"net"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// rawRead calls read(2) without notifying the Go scheduler. The descriptor must
// be non-blocking, as all sockets of package net are. On error, the count is
// -1.
//
// syscall.Read and syscall.Write prepare the scheduler for a call that blocks.
// That wakes the runtime's monitor thread (sysmon), which then polls every 20
// µs. See schedulerReadInterval for the case in which sysmon is needed.
func rawRead(fd uintptr, b []byte) (int, syscall.Errno) {
	n, _, errno := syscall.RawSyscall(syscall.SYS_READ, fd,
		uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
	return int(n), errno
}

// rawWrite calls write(2) without notifying the Go scheduler. See rawRead.
func rawWrite(fd uintptr, b []byte) (int, syscall.Errno) {
	n, _, errno := syscall.RawSyscall(syscall.SYS_WRITE, fd,
		uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
	return int(n), errno
}

// wasResetBeforeFIN reports whether a TCP connection was reset before the
// peer's FIN arrived. The connection must have been read to its end, and
// bytesRead must be the number of bytes read. A reset that follows the FIN does
// not count, because the stream was already complete. It returns false for
// other sockets.
func wasResetBeforeFIN(fd int, bytesRead uint64) bool {
	// This is TCP_CLOSE in net/tcp_states.h. A FIN from the peer leads to
	// TCP_CLOSE_WAIT instead.
	const tcpStateClose = 7
	info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
	// The kernel counts a FIN as one received byte, so equal counts mean that no FIN arrived.
	return err == nil && info.State == tcpStateClose && info.Bytes_received == bytesRead
}

// HasReceivedData reports whether the kernel has received any data on c, whether or not it has been
// read. A FIN counts as data. It returns false if c is closed or is not a TCP connection.
func HasReceivedData(c net.Conn) (everReceived bool) {
	sysConn, ok := c.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := sysConn.SyscallConn()
	if err != nil {
		return false
	}

	// Control fails only if the connection is closed.
	_ = raw.Control(func(fd uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		everReceived = err == nil && info.Bytes_received > 0
	})
	return everReceived
}

// cork sets TCP_CORK on a TCP socket. It does nothing for other sockets.
func cork(fd int) { _ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_CORK, 1) }

// setUserTimeout sets TCP_USER_TIMEOUT, so that the connection fails if sent data goes
// unacknowledged for ten seconds, as when a firewall starts dropping its packets. The limit also
// applies to a receive window that stays closed. It does nothing for sockets that are not TCP.
//
// kube-apiserver sets the same option, but its timeout covers only the hop to the proxy, whose host
// keeps acknowledging data. The proxy has to cover the hop to the member.
func setUserTimeout(fd int) {
	const milliseconds = 10_000
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, milliseconds)
}
