//go:build !linux

package rawconn

import (
	"net"
	"syscall"
)

// These stubs let the parallax command compile on systems other than Linux,
// where "parallax serve" exits with an error before it could call them. See
// syscall_linux.go for the documentation.

func rawRead(uintptr, []byte) (int, syscall.Errno) { return -1, syscall.ENOSYS }

func rawWrite(uintptr, []byte) (int, syscall.Errno) { return -1, syscall.ENOSYS }

func wasResetBeforeFIN(fd int, bytesRead uint64) bool { return false }

func cork(fd int) {}

func setUserTimeout(fd int) {}

// HasReceivedData always returns false on systems other than Linux.
func HasReceivedData(c net.Conn) (everReceived bool) { return false }
