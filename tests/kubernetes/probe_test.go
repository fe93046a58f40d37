package kubernetes

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/process"
)

const (
	probeInterval = 100 * time.Millisecond

	// kube-apiserver holds a request while etcd is unreachable, so an outage
	// appears as slow requests long before any fails.
	slowRequest = time.Second
)

// A probeResult describes the API requests that were sent during an operation.
type probeResult struct {
	sent, slow  int
	failures    []error
	slowest     time.Duration
	loadAverage string // of the host, over the last minute
}

func (r probeResult) String() string {
	text := fmt.Sprintf("in %.0f s, %d of %d API writes failed and %d took over %v; the slowest took %.1f s (load %s)",
		float64(r.sent)*probeInterval.Seconds(), len(r.failures), r.sent, r.slow, slowRequest, r.slowest.Seconds(),
		r.loadAverage)
	if len(r.failures) > 0 {
		text += fmt.Sprintf("; the first failure was: %v", r.failures[0])
	}
	return text
}

// probeAPI calls operation while it writes to the kube-apiserver of n at a fixed
// rate, without retries.
func probeAPI(t *testing.T, n node, operation func()) (result probeResult) {
	t.Helper()
	client := newAPIClient(t, n)
	defer client.CloseIdleConnections()
	require.NoError(t, createConfigMap(t.Context(), client, n))

	var mu sync.Mutex
	send := func() {
		start := time.Now()
		err := createConfigMap(t.Context(), client, n)
		took := time.Since(start)
		mu.Lock()
		defer mu.Unlock()
		result.sent++
		result.slowest = max(result.slowest, took)
		if err != nil {
			result.failures = append(result.failures, err)
		} else if took > slowRequest {
			result.slow++
		}
	}

	var wg sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	wg.Go(func() {
		for ticks := time.Tick(probeInterval); ; {
			select {
			case <-ticks:
				wg.Go(send)
			case <-ctx.Done():
				return
			}
		}
	})
	operation()
	stop()
	wg.Wait()
	result.loadAverage, _, _ = strings.Cut(readFile(t, "/proc/loadavg"), " ")
	return result
}

func createConfigMap(ctx context.Context, client *http.Client, n node) error {
	url := "https://" + net.JoinHostPort(n.ip(), "6443") + "/api/v1/namespaces/default/configmaps"
	body := strings.NewReader(`{"metadata": {"generateName": "probe-"}}`)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, body)
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusCreated {
		return fmt.Errorf("%s: %s", response.Status, content)
	}
	return err
}

// newAPIClient returns an administrator's client that connects from n.
func newAPIClient(t *testing.T, n node) *http.Client {
	t.Helper()
	field := func(name string) []byte {
		return []byte(n.run(t, "kubectl config view --raw -o jsonpath={.."+name+"-data} | base64 -d"))
	}
	certificate, err := tls.X509KeyPair(field("client-certificate"), field("client-key"))
	require.NoError(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(field("certificate-authority"))

	pid := holdNetwork(t, n)
	return &http.Client{Timeout: timeout, Transport: &http.Transport{
		TLSClientConfig:   &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}},
		ForceAttemptHTTP2: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return process.DialInNamespace(ctx, pid, address)
		},
	}}
}

// holdNetwork returns the PID of a process in the node's network namespace that outlives a power failure.
func holdNetwork(t *testing.T, n node) int {
	t.Helper()
	target := strings.TrimSpace(readFile(t, n.stateDir()+"/pid"))
	cmd := exec.Command("nsenter", "--net", "--target", target, "sh", "-c", "echo; exec cat")
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		stdin.Close()
		require.NoError(t, cmd.Wait())
	})

	// Until it prints, the process may still be in the host's namespace.
	_, err = stdout.Read(make([]byte, 1))
	require.NoError(t, err)
	return cmd.Process.Pid
}
