package tlsreload

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A testCA is a certificate authority that returns certificates as PEM data
// instead of file paths.
type testCA struct {
	*testutil.CA
	pem []byte // the CA certificate
}

// A pemKeyPair is a PEM-encoded certificate and its private key.
type pemKeyPair struct{ cert, key []byte }

// issuePEM issues a certificate. The first name is its common name, and the
// others are its DNS names and IP addresses. If edit is not nil, it modifies
// the certificate before it is signed.
func (ca *testCA) issuePEM(t testing.TB, edit testutil.CertOption, names ...string) pemKeyPair {
	t.Helper()
	options := []testutil.CertOption{testutil.WithHosts(names[1:]...)}
	if edit != nil {
		options = append(options, edit)
	}
	p := ca.Issue(names[0], options...)
	return pemKeyPair{mustReadFile(t, p.CertFile), mustReadFile(t, p.KeyFile)}
}

func newTestCA(t testing.TB, name string, options ...testutil.CertOption) *testCA {
	t.Helper()
	ca := testutil.NewCA(t.TempDir(), append(options, testutil.WithCommonName(name))...)
	return &testCA{ca, mustReadFile(t, ca.CertFile)}
}

func mustReadFile(t testing.TB, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	return b
}

// A secretVolume is a directory laid out like a Secret that kubelet has
// mounted. Each file, such as tls.crt, is a symbolic link into ..data, which is
// itself a link to a directory that is replaced atomically.
type secretVolume struct{ dir string }

func newSecretVolume(t testing.TB, p pemKeyPair, ca []byte) secretVolume {
	t.Helper()
	s := secretVolume{t.TempDir()}
	s.replaceFiles(t, p, ca)
	for _, name := range []string{"tls.crt", "tls.key", "ca.crt"} {
		require.NoError(t, os.Symlink(filepath.Join("..data", name), filepath.Join(s.dir, name)))
	}
	return s
}

func (s secretVolume) certPath() string { return filepath.Join(s.dir, "tls.crt") }
func (s secretVolume) keyPath() string  { return filepath.Join(s.dir, "tls.key") }
func (s secretVolume) caPath() string   { return filepath.Join(s.dir, "ca.crt") }

// replaceFiles replaces all files of the volume atomically. The new files have
// an old modification time, as if they had been restored from a backup.
func (s secretVolume) replaceFiles(t testing.TB, p pemKeyPair, ca []byte) {
	t.Helper()
	versionDir, err := os.MkdirTemp(s.dir, "..version")
	require.NoError(t, err)
	for name, content := range map[string][]byte{"tls.crt": p.cert, "tls.key": p.key, "ca.crt": ca} {
		path := filepath.Join(versionDir, name)
		mustWriteFile(t, path, content)
		require.NoError(t, os.Chtimes(path, time.Unix(0, 0), time.Unix(0, 0)))
	}
	tempLink := filepath.Join(s.dir, "..data_tmp")
	require.NoError(t, os.Symlink(filepath.Base(versionDir), tempLink))
	require.NoError(t, os.Rename(tempLink, filepath.Join(s.dir, "..data")))
}

func mustWriteFile(t testing.TB, path string, content []byte) {
	t.Helper()
	require.NoError(t, os.WriteFile(path, content, 0o600))
}

// startEchoServer starts a TLS server on a free port that echoes what it
// receives. It calls config for each connection.
func startEchoServer(t testing.TB, config func() *tls.Config) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var wg sync.WaitGroup
	var mu sync.Mutex
	var conns []net.Conn
	wg.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			mu.Lock()
			conns = append(conns, c)
			mu.Unlock()
			wg.Go(func() {
				defer c.Close()
				tc := tls.Server(c, config())
				if _, err := io.Copy(tc, tc); err != nil {
					// Keep reading until the client closes. Unread data would
					// cause a reset, which could discard the TLS alert before
					// the client sees it.
					_ = c.(*net.TCPConn).CloseWrite()
					_, _ = io.Copy(io.Discard, c)
				}
			})
		}
	})
	t.Cleanup(func() {
		l.Close()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		wg.Wait()
	})
	return l.Addr().String()
}

// dialAndPing connects to an echo server and exchanges one message. A handshake
// alone is not enough, because in TLS 1.3 the server rejects a client
// certificate only after the client has completed its handshake.
func dialAndPing(t testing.TB, address string, config *tls.Config) (*tls.Conn, error) {
	t.Helper()
	c, err := net.Dial("tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(time.Minute)))
	tc := tls.Client(c, config)
	return tc, ping(tc)
}

func ping(c *tls.Conn) error {
	if _, err := c.Write([]byte("ping")); err != nil {
		return err
	}
	response := make([]byte, 4)
	if _, err := io.ReadFull(c, response); err != nil {
		return err
	}
	if string(response) != "ping" {
		return errors.New("the response differs from the request")
	}
	return nil
}

// checkError fails the test unless the message of err contains want. If want is
// empty, err must be nil.
func checkError(t testing.TB, err error, want string) {
	t.Helper()
	if want == "" {
		assert.NoError(t, err)
	} else {
		assert.ErrorContains(t, err, want)
	}
}

// A logRecorder captures log output, so that a test can check it incrementally.
type logRecorder struct {
	testutil.LogBuffer
	offset int // how much of the log readNewLines has already returned
}

// readNewLines returns the lines that were logged since the last call.
func (l *logRecorder) readNewLines() []string {
	text := l.String()[l.offset:]
	l.offset += len(text)
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

// expectNewLines fails the test unless the lines logged since the last call
// correspond to the substrings in want, one line each.
func (l *logRecorder) expectNewLines(t testing.TB, want ...string) {
	t.Helper()
	got := l.readNewLines()
	if len(want) == 0 && len(got) == 1 && got[0] == "" {
		return
	}
	if len(got) != len(want) {
		t.Fatalf("log:\n%s\nwant %d lines: %q", strings.Join(got, "\n"), len(want), want)
	}
	for i := range want {
		if !strings.Contains(got[i], want[i]) {
			t.Errorf("log: %s; want %q", got[i], want[i])
		}
	}
}
