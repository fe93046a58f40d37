package listen

import (
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A namedServer reads one byte from each connection and responds with its name,
// so that a test can see which of several listeners accepted the connection.
type namedServer struct {
	*Listener
	name      string
	accepted  atomic.Int64
	wg        sync.WaitGroup
	acceptErr chan error // receives the error that ended the accept loop
}

func checkErrorContains(t *testing.T, what string, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%s: got error %v, want it to contain %q", what, err, want)
	}
}

// parseURL converts a URL to an endpoint without validating it.
func parseURL(rawURL string) endpoint.Endpoint {
	scheme, address, _ := strings.Cut(rawURL, "://")
	return endpoint.Endpoint{Scheme: scheme, Address: address}
}

func startNamedServer(t *testing.T, name, rawURL string, options Options) *namedServer {
	t.Helper()
	l, err := Open(t.Context(), parseURL(rawURL), options)
	require.NoError(t, err)
	s := &namedServer{Listener: l, name: name, acceptErr: make(chan error, 1)}
	s.wg.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				s.acceptErr <- err
				return
			}
			s.accepted.Add(1)
			s.wg.Go(func() {
				defer conn.Close()
				_ = conn.SetDeadline(time.Now().Add(time.Minute))
				if _, err := io.ReadFull(conn, make([]byte, 1)); err == nil {
					_, _ = io.WriteString(conn, name)
					_, _ = io.Copy(io.Discard, conn)
				}
			})
		}
	})
	t.Cleanup(func() {
		_ = l.Close()
		s.wg.Wait()
	})
	return s
}

// fetchServerName connects to a namedServer and returns the name that it sends.
func fetchServerName(network, address string) (string, error) {
	dialer := net.Dialer{Timeout: time.Minute}
	conn, err := dialer.Dial(network, address)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	if tcp, ok := conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0) // thousands of sockets in TIME_WAIT would exhaust the ports
	}
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	if _, err := conn.Write([]byte{1}); err != nil {
		return "", err
	}
	name := make([]byte, 16)
	n, err := conn.Read(name)
	if err != nil {
		return "", err
	}
	return string(name[:n]), nil
}

// A loadGenerator runs clients that open one connection after another as fast
// as they can. A client retries a failed connection once.
type loadGenerator struct {
	succeeded, retried, failed atomic.Int64
	stopOnce                   sync.Once
	stopc                      chan struct{}
	wg                         sync.WaitGroup
}

func startLoadGenerator(t *testing.T, clients int, network, address string) *loadGenerator {
	load := &loadGenerator{stopc: make(chan struct{})}
	t.Cleanup(load.stop)
	for range clients {
		load.wg.Go(func() {
			for {
				select {
				case <-load.stopc:
					return
				default:
				}
				_, err := fetchServerName(network, address)
				if err != nil {
					load.retried.Add(1)
					_, err = fetchServerName(network, address)
				}
				if err != nil {
					load.failed.Add(1)
					t.Log(err)
				} else {
					load.succeeded.Add(1)
				}
			}
		})
	}
	return load
}

// waitForResponses waits for 20 more successful connections, which makes it
// very likely that each of two listeners on a shared port has accepted some.
func (load *loadGenerator) waitForResponses(t *testing.T) {
	t.Helper()
	want := load.succeeded.Load() + 20
	testutil.Eventually(t, "more responses", func() bool { return load.succeeded.Load() >= want })
}

func (load *loadGenerator) stop() {
	load.stopOnce.Do(func() { close(load.stopc) })
	load.wg.Wait()
}
