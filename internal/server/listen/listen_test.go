package listen

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOpen_AcceptsConnections(t *testing.T) {
	for rawURL, wantTLS := range map[string]bool{
		"http://127.0.0.1:0":                     false,
		"127.0.0.1:0":                            false,
		"https://127.0.0.1:0":                    true,
		"unix://" + tempSocketPath(t) + "%20b?@": false,
	} {
		s := startNamedServer(t, "s", rawURL, Options{})
		if s.TLS != wantTLS {
			t.Errorf("%s: TLS = %v, want %v", rawURL, s.TLS, wantTLS)
		}
		if name, err := fetchServerName(s.Addr().Network(), s.Addr().String()); err != nil || name != "s" {
			t.Errorf("%s: %q, %v", rawURL, name, err)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		if err := <-s.acceptErr; !errors.Is(err, net.ErrClosed) {
			t.Errorf("%s: %v", rawURL, err)
		}
	}
}

// Accept must return the connection types of package net, because the proxy
// needs their file descriptors.
func TestAccept_ReturnsUnwrappedConnections(t *testing.T) {
	for rawURL, want := range map[string]net.Conn{
		"http://127.0.0.1:0":          (*net.TCPConn)(nil),
		"unix://" + tempSocketPath(t): (*net.UnixConn)(nil),
	} {
		l, err := Open(t.Context(), parseURL(rawURL), Options{})
		require.NoError(t, err)
		client, err := net.Dial(l.Addr().Network(), l.Addr().String())
		require.NoError(t, err)
		defer client.Close()
		conn, err := l.Accept()
		require.NoError(t, err)
		defer conn.Close()
		if got := fmt.Sprintf("%T", conn); got != fmt.Sprintf("%T", want) {
			t.Errorf("%s: Accept returned a %s, want a %T", rawURL, got, want)
		}
		_ = l.Close()
		if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Error(err)
		}
	}
}

func TestOpen_ExplainsPortInUse(t *testing.T) {
	for _, tt := range []struct {
		first, second Options
		want          string
	}{
		{Options{}, Options{}, "address already in use; stop the process"},
		{Options{}, Options{ReusePort: true}, "must also use --reuse-port"},
		{Options{ReusePort: true}, Options{}, "address already in use"},
	} {
		s := startNamedServer(t, "s", "http://127.0.0.1:0", tt.first)
		_, err := Open(t.Context(), parseURL("http://"+s.Addr().String()), tt.second)
		checkErrorContains(t, fmt.Sprint(tt.first, tt.second), err, tt.want)
	}
}

func TestOpen_ExplainsNonLocalAddress(t *testing.T) {
	_, err := Open(t.Context(), parseURL("http://192.0.2.1:0"), Options{}) // reserved for documentation by RFC 5737
	checkErrorContains(t, "192.0.2.1", err, "use one of this host's IP addresses")
}

func tempSocketPath(t *testing.T) string { return filepath.Join(t.TempDir(), "s") }

func fileMode(t *testing.T, path string) fs.FileMode {
	t.Helper()
	info, err := os.Lstat(path)
	require.NoError(t, err)
	return info.Mode()
}

func TestOpen_SetsSocketModeRegardlessOfUmask(t *testing.T) {
	for _, umask := range []int{0, 0o077} {
		oldUmask := syscall.Umask(umask)
		t.Cleanup(func() { syscall.Umask(oldUmask) })
		for mode, want := range map[fs.FileMode]fs.FileMode{0: 0o600, 0o600: 0o600, 0o660: 0o660,
			0o666: 0o666, 0o060: 0o060} {
			path := tempSocketPath(t)
			l, err := Open(t.Context(), parseURL("unix://"+path), Options{SocketMode: mode})
			require.NoError(t, err)
			if got := fileMode(t, path); got != fs.ModeSocket|want {
				t.Errorf("umask %o, mode %o: the socket has %v", umask, mode, got)
			}
			_ = l.Close()
		}
	}
}

// The socket starts listening before listenUnix calls chmod. Other users must
// not be able to connect in between, even with a umask of 0.
func TestBindUnix_RestrictsModeBeforeListening(t *testing.T) {
	oldUmask := syscall.Umask(0)
	defer syscall.Umask(oldUmask)
	path := tempSocketPath(t)
	l, err := bindUnix(t.Context(), path, 0o600)
	require.NoError(t, err)
	defer l.Close()
	if got := fileMode(t, path); got != fs.ModeSocket|0o600 {
		t.Errorf("initial mode of the socket = %v, want 0600", got)
	}
}

func TestOpen_DoesNotReplaceSocketInUse(t *testing.T) {
	path := tempSocketPath(t)
	startNamedServer(t, "first", "unix://"+path, Options{})
	_, err := Open(t.Context(), parseURL("unix://"+path), Options{})
	checkErrorContains(t, "second", err, "another process is listening on the socket")
	if name, err := fetchServerName("unix", path); err != nil || name != "first" {
		t.Errorf("%q, %v", name, err)
	}
}

func TestOpen_DoesNotRemoveOtherFiles(t *testing.T) {
	dir := filepath.Dir(tempSocketPath(t))
	file, link := filepath.Join(dir, "file"), filepath.Join(dir, "link")
	require.NoError(t, os.WriteFile(file, []byte("precious"), 0o600))
	require.NoError(t, os.Symlink(file, link))
	require.NoError(t, os.Mkdir(filepath.Join(dir, "dir"), 0o700))
	for _, name := range []string{"file", "link", "dir"} {
		_, err := Open(t.Context(), parseURL("unix://"+filepath.Join(dir, name)), Options{})
		checkErrorContains(t, name, err, "is not a socket")
	}
	if b, err := os.ReadFile(link); err != nil || string(b) != "precious" {
		t.Errorf("%q, %v", b, err)
	}
	_, err := Open(t.Context(), parseURL("unix://"+filepath.Join(dir, "missing", "s")), Options{})
	checkErrorContains(t, "no directory", err, "create the socket's parent directory")
}

// A new process must be able to take over the path of a closed socket. Closing
// the old listener must never remove the socket of the new one.
func TestClose_KeepsSocketOfReplacement(t *testing.T) {
	for name, closeListener := range map[string]func(*Listener){
		"close":      func(l *Listener) { _ = l.Close() },
		"gracefully": func(l *Listener) { l.closeGracefully(t.Context()) },
	} {
		path := tempSocketPath(t)
		s := startNamedServer(t, "s", "unix://"+path, Options{})
		if name == "close" {
			closeListener(s.Listener)
		} else {
			require.NoError(t, os.Remove(path)) // as an operator would
		}
		startNamedServer(t, "next", "unix://"+path, Options{})
		closeListener(s.Listener)
		if name, err := fetchServerName("unix", path); err != nil || name != "next" {
			t.Errorf("the socket of the replacement is gone: %q, %v", name, err)
		}
	}
}
