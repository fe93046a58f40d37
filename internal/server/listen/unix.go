package listen

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// listenUnix creates a unix socket at path, replacing a stale socket if there
// is one. Closing the listener does not remove the file, because by then it may
// belong to the next Parallax process.
func listenUnix(ctx context.Context, path string, mode fs.FileMode) (net.Listener, error) {
	if mode == 0 {
		mode = DefaultSocketMode
	}

	if err := removeStaleSocket(ctx, path); err != nil {
		return nil, err
	}
	l, err := bindUnix(ctx, path, mode)
	if err != nil {
		return nil, err
	}

	// Restore the permission bits that the umask has cleared.
	if err := chmodSocket(path, mode); err != nil {
		_ = l.Close()
		return nil, fmt.Errorf("failed to set the socket's permissions: %w", err)
	}
	return l, nil
}

// bindUnix listens on a unix socket whose permissions never exceed mode, even
// briefly.
//
// The usual way to achieve that is the umask, but it applies to the whole
// process, and other goroutines create files. Instead, bindUnix sets the mode
// of the socket before binding it. Linux copies that mode to the file (see
// unix_bind_bsd in the kernel).
func bindUnix(ctx context.Context, path string, mode fs.FileMode) (net.Listener, error) {
	setMode := func(fd int) error { return unix.Fchmod(fd, uint32(mode)) }
	listenConfig := net.ListenConfig{Control: socketControl(setMode)}
	l, err := listenConfig.Listen(ctx, "unix", path)
	if socket, ok := l.(*net.UnixListener); ok {
		// By the time the listener is closed, the path may belong to the next Parallax process.
		socket.SetUnlinkOnClose(false)
	}

	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("%w; create the socket's parent directory first", err)
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("%w; the user running Parallax (uid %d) needs write permission on the socket's "+
			"parent directory", err, os.Geteuid())
	}
	return l, err
}

// removeStaleSocket removes the socket at path if it refuses connections, which
// means that it was left behind by a process that has exited. It returns an
// error if path is a socket that may be in use, or any other kind of file.
func removeStaleSocket(ctx context.Context, path string) error {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if info.Mode().Type() != fs.ModeSocket {
		return errors.New("the path already exists and is not a socket; choose a different path")
	}

	dialer := net.Dialer{Timeout: probeTimeout}
	conn, err := dialer.DialContext(ctx, "unix", path)
	switch {
	case err == nil:
		_ = conn.Close()
		return errors.New("another process is listening on the socket; stop it, or choose a different path")
	case !errors.Is(err, syscall.ECONNREFUSED):
		// Other errors, such as a lack of permission, do not prove that the listener is gone.
		return fmt.Errorf("cannot determine whether the existing socket is in use: %w; "+
			"remove it if it is stale, or choose a different path", err)
	}

	if err := os.Remove(path); err != nil {
		return fmt.Errorf("failed to remove a stale socket: %w", err)
	}
	return nil
}
