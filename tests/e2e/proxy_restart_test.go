package e2e

import (
	"bufio"
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// roundTripTimes are the simulated client latencies: on the same host, and in
// another country.
var roundTripTimes = []time.Duration{0, 60 * time.Millisecond}

// startDelayProxy starts a TCP proxy in front of url that adds the given
// round-trip time, and returns the proxy's URL.
func startDelayProxy(t *testing.T, url string, roundTrip time.Duration) string {
	t.Helper()
	ip, err := loopback.Address()
	require.NoError(t, err)
	l, err := netfault.Listen(ip, strings.TrimPrefix(url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	l.Set(netfault.Conditions{Delay: roundTrip / 2})
	return "http://" + l.Address
}

// unusedURL returns a loopback URL that nothing is listening on.
func unusedURL(t *testing.T) string {
	t.Helper()
	port := loopback.Port(23790)
	ip, err := loopback.Address(port)
	require.NoError(t, err)
	return loopback.URL("http", ip, port)
}

// TestRestart_InterruptsNoMoreWritesThanEtcd checks that restarting Parallax
// interrupts no more writes than restarting the member does, at any client
// latency and with the shadow enabled or disabled.
func TestRestart_InterruptsNoMoreWritesThanEtcd(t *testing.T) {
	t.Parallel()
	rounds := testSize(1, 3)
	for _, roundTrip := range roundTripTimes {
		t.Run(roundTrip.String(), func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Size: 1})
			memberURL := startDelayProxy(t, c.Members[0].ClientURL, roundTrip)
			restartMember := func() error { return c.Members[0].Restart(t.Context()) }

			// For each flag, restarts holds a function that restarts an
			// instance with that flag and returns the number of interrupted
			// writes.
			restarts := map[string]func() int64{}
			for _, flag := range []string{"--shadow=true", "--shadow=false"} {
				url := unusedURL(t)
				options := parallax.Options{Endpoints: c.Endpoints(), Race: true, Flags: []string{flag}}
				p := parallax.StartT(t, harness.WithClientURL(url, options))
				delayedURL := startDelayProxy(t, url, roundTrip)
				restarts[flag] = func() int64 {
					return countInterruptedWrites(t, delayedURL, true, func() error {
						err := p.Close()
						p = parallax.StartT(t, harness.WithClientURL(url, options))
						return err
					})
				}
			}

			for round := range rounds {
				baseline := countInterruptedWrites(t, memberURL, false, restartMember)
				for flag, restart := range restarts {
					if interrupted := restart(); interrupted > baseline {
						t.Errorf("round %d, %s: Parallax interrupted %d writes, the member only %d", round+1,
							flag, interrupted, baseline)
					}
				}
			}
		})
	}
}

// countInterruptedWrites calls restart while clients write to url, and returns
// the number of writes that failed after they may have been sent. If watch is
// true, each client also keeps a watch open, as kube-apiserver does. A stopping
// member waits several seconds for open watches.
func countInterruptedWrites(t *testing.T, url string, watch bool, restart func() error) int64 {
	t.Helper()
	const clients, writersPerClient = 8, 4
	var interrupted atomic.Int64
	writers := load.Start(t.Context())
	defer writers.Stop()
	for i := range clients {
		client := harness.Connect(t, url)
		defer func() { _ = client.Close() }() // before the next measurement starts
		if watch {
			<-client.Watch(t.Context(), "/watched", clientv3.WithCreatedNotify())
		}
		for j := range writersPerClient {
			writers.Go(0, func(ctx context.Context, n int) error {
				_, err := client.Put(ctx, fmt.Sprintf("/written/%d/%d", i, j), fmt.Sprint(n))
				if err != nil && ctx.Err() == nil && !isConnectError(err) {
					interrupted.Add(1)
				}
				return err
			})
		}
	}

	waitForProgress := func() {
		t.Helper()
		require.NoError(t, writers.WaitForRequests(t.Context(), 5*clients*writersPerClient))
	}
	waitForProgress()
	require.NoError(t, restart())
	waitForProgress()
	writers.Stop()
	return interrupted.Load()
}

// isConnectError reports whether a request failed because no connection could
// be established. The client then knows that the request had no effect.
func isConnectError(err error) bool {
	contains := func(text string) bool { return strings.Contains(err.Error(), text) }
	return contains("Error while dialing") || contains("error reading server preface")
}

// TestRestart_HandoffInterruptsNoGatewayRequest checks that Parallax can hand
// its port over to a new process without failing a request to the JSON gateway,
// even though HTTP/1.1 has no equivalent of GOAWAY.
func TestRestart_HandoffInterruptsNoGatewayRequest(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1})
	for _, roundTrip := range roundTripTimes {
		t.Run(roundTrip.String(), func(t *testing.T) {
			t.Parallel()
			url := unusedURL(t)
			start := func() *parallax.Process {
				return parallax.StartT(t, harness.WithClientURL(url, parallax.Options{
					// With the default timeout, a busy machine could cut off a request that is still in flight.
					Endpoints: c.Endpoints(), Race: true, Flags: []string{"--reuse-port", "--shutdown-timeout=30s"},
				}))
			}
			p := start()
			delayedURL := startDelayProxy(t, url, roundTrip)
			clients := harness.NewStrictClients(t)
			for i := range 8 {
				client := &gatewayWriter{url: delayedURL}
				defer client.close()
				clients.Go(func(int) error { return client.put(fmt.Sprint("/gateway/", i)) })
			}

			for range 4 {
				clients.WaitForRounds(t, 40)
				next := start()
				require.NoError(t, p.Signal(syscall.SIGTERM))
				<-p.Done()
				p = next
			}
			clients.WaitForRounds(t, 40)
			clients.Stop(t)
		})
	}
}

// A gatewayWriter sends puts to the JSON gateway over a persistent connection. Like Patroni's
// HTTP library, it checks whether the server has closed the connection before it reuses it.
// Go's http.Client leaves that check to a background goroutine, which can run too late on a
// busy machine.
type gatewayWriter struct {
	url  string
	conn net.Conn // nil before the first put
}

// put writes an empty value to key. It does not retry.
func (w *gatewayWriter) put(key string) error {
	body := `{"key":"` + base64.StdEncoding.EncodeToString([]byte(key)) + `"}`
	req, err := http.NewRequest(http.MethodPost, w.url+"/v3/kv/put", strings.NewReader(body))
	if err != nil {
		return err
	}

	if w.conn == nil || netfault.IsAtEOF(w.conn) {
		w.close()
		if w.conn, err = net.Dial("tcp", req.URL.Host); err != nil {
			return err
		}
	}
	if err := w.conn.SetDeadline(time.Now().Add(harness.RequestTimeout)); err != nil {
		return err
	}
	if err := req.Write(w.conn); err != nil {
		return err
	}

	resp, err := http.ReadResponse(bufio.NewReader(w.conn), req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	respBody, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", resp.Status, respBody)
	}
	return err
}

func (w *gatewayWriter) close() {
	if w.conn != nil {
		_ = w.conn.Close()
	}
}
