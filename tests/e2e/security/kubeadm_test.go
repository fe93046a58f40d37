package security

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These are the addresses of the proxy on a kubeadm node.
const (
	clientAddress  = "127.0.0.1:23790"
	adminURL       = "http://127.0.0.1:23791"
	probeAddress   = "127.0.0.1:23794"
	metricsAddress = nodeIP + ":23794"
)

var dialLocally dialFunc = new(net.Dialer).DialContext

// startKubeadmNode starts etcd, stores a Secret, and starts Parallax with the file from
// "parallax config kubeadm". It returns etcd's CA and kube-apiserver's certificate.
func startKubeadmNode(t *testing.T) (*testutil.CA, testutil.KeyPair) {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{
		Size: 1, TLS: true, ExtraSANs: []string{"127.0.0.1"},
		Prepare: func(m *cluster.Member) error {
			m.ClientURL = "https://127.0.0.1:2379"
			return nil
		},
	})
	apiserver := c.CA.Issue("kube-apiserver-etcd-client")
	_, err := c.Put(t.Context(), secretKey, secretValue)
	require.NoError(t, err)

	root := harness.NewKubeadmNode(t, c.CA, c.Members[0].ClientURL, "127.0.0.1")
	args := []string{"serve", "--config=" + harness.WriteKubeadmConfig(t, root, t.TempDir())}
	var log testutil.LogBuffer
	p, err := process.Start(process.Spec{
		Path: harness.ParallaxPath(t), Args: args, Stderr: &log,
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, p.Kill())
		require.NoError(t, testutil.CheckNoCrash([]byte(log.String())))
	})

	harness.Eventually(t, "kube-apiserver's certificate to read the Secret", func() bool {
		if !p.Running() {
			t.Fatalf("Parallax does not start with the generated file:\n%s", log.String())
		}
		body, _ := fetch(t.Context(), dialLocally, &apiserver.Certificate, "https://"+clientAddress+rangePath)
		return containsSecret(body) && probe(t.Context()) == nil
	})
	return c.CA, apiserver
}

// probe does what the kubelet does, but waits for as long as it takes.
func probe(ctx context.Context) error {
	_, err := fetch(ctx, dialLocally, nil, "http://"+probeAddress+"/readyz")
	return err
}

func TestStranger_GetsNoData(t *testing.T) {
	requireIsolation(t)
	startKubeadmNode(t)
	dial := newStranger(t).dialFrom(strangerIPs[0])

	for _, port := range []string{"23790", "23791"} {
		if conn, err := dial(t.Context(), "tcp", net.JoinHostPort(nodeIP, port)); err == nil {
			t.Errorf("the stranger has connected to port %s", port)
			_ = conn.Close()
		}
	}
	for path, wantServed := range map[string]bool{
		"/metrics": true, "/livez": true, "/readyz?verbose": true,
		"/": false, "/v1/status": false, "/v1/log": false, "/debug/pprof/heap": false, rangePath: false,
	} {
		body, err := fetch(t.Context(), dial, nil, "http://"+metricsAddress+path)
		if (err == nil) != wantServed {
			t.Errorf("%s: got error %v, want served = %t", path, err, wantServed)
		}
		if containsSecret(body) || strings.Contains(body, secretKey) {
			t.Errorf("%s reveals the Secret:\n%s", path, body)
		}
	}
}

func TestLocalUser_GetsNoValues(t *testing.T) {
	requireIsolation(t)
	ca, _ := startKubeadmNode(t)

	for url, wantServed := range map[string]bool{
		"https://" + clientAddress + rangePath: false,
		"http://" + clientAddress + rangePath:  false,
		adminURL + rangePath:                   false,
		adminURL + "/debug/pprof/heap":         false,
		adminURL + "/v1/status":                true,
		adminURL + "/v1/log":                   true,
		adminURL + "/metrics":                  true,
	} {
		if out, ok := fetchAsUser(t, url); ok != wantServed || containsSecret(out) {
			t.Errorf("%s: served = %t, want %t and no value:\n%s", url, ok, wantServed, out)
		}
	}

	for name, pair := range map[string]testutil.KeyPair{
		"an allowed name from another CA": testutil.NewCA(t.TempDir()).Issue("kube-apiserver-etcd-client"),
		"another name from etcd's CA":     ca.Issue("bob"),
	} {
		body, err := fetch(t.Context(), dialLocally, &pair.Certificate, "https://"+clientAddress+rangePath)
		if err == nil {
			t.Errorf("a certificate with %s was served: %s", name, body)
		}
	}
}

func TestListener_AcceptsOnlyAEADSuites(t *testing.T) {
	requireIsolation(t)
	ca, apiserver := startKubeadmNode(t)

	for suite, wantAccepted := range map[uint16]bool{
		tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256:       true,
		tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256: true,
		tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA:          false,
		tls.TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA:          false,
		tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256:       false,
	} {
		config := ca.ClientTLS(apiserver)
		config.MaxVersion, config.CipherSuites = tls.VersionTLS12, []uint16{suite}
		conn, err := tls.Dial("tcp", clientAddress, config)
		if err == nil {
			_ = conn.Close()
		}
		if (err == nil) != wantAccepted {
			t.Errorf("%s: got error %v, want accepted = %t", tls.CipherSuiteName(suite), err, wantAccepted)
		}
	}
}

// A scrapeCounter counts responses, and how many of them differ. Each gathering yields a
// different response, because the metrics include the bytes allocated so far.
type scrapeCounter struct {
	mu        sync.Mutex
	responses int
	distinct  map[[sha256.Size]byte]bool
}

// scrape requests the metrics on one connection, without a pause, until ctx is done.
func (c *scrapeCounter) scrape(ctx context.Context, dial dialFunc) {
	transport := &http.Transport{DialContext: dial}
	defer transport.CloseIdleConnections()
	req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+metricsAddress+"/metrics", http.NoBody)
	for ctx.Err() == nil {
		resp, err := transport.RoundTrip(req)
		if err != nil {
			wait.Sleep(ctx, 100*time.Millisecond)
			continue
		}
		hash := sha256.New()
		_, err = io.Copy(hash, resp.Body)
		_ = resp.Body.Close()
		if err == nil && resp.StatusCode == http.StatusOK {
			c.mu.Lock()
			c.responses++
			c.distinct[[sha256.Size]byte(hash.Sum(nil))] = true
			c.mu.Unlock()
		}
	}
}

func (c *scrapeCounter) counts() (responses, gatherings int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.responses, len(c.distinct)
}

func TestStranger_ScrapersGetBoundedWork(t *testing.T) {
	requireIsolation(t)
	_, apiserver := startKubeadmNode(t)
	s := newStranger(t)
	prometheusIP, floodIPs := strangerIPs[0], strangerIPs[1:]

	for _, numScrapers := range []int{200, 1000} {
		t.Run(fmt.Sprint(numScrapers), func(t *testing.T) {
			counter := scrapeCounter{distinct: make(map[[sha256.Size]byte]bool)}
			var scrapers sync.WaitGroup
			t.Cleanup(scrapers.Wait)
			start := time.Now()
			for i := range numScrapers {
				scrapers.Go(func() { counter.scrape(t.Context(), s.dialFrom(floodIPs[i%len(floodIPs)])) })
			}
			harness.Eventually(t, "several responses for each scraper", func() bool {
				responses, _ := counter.counts()
				return responses >= 3000
			})

			require.NoError(t, probe(t.Context()))
			metrics, err := fetch(t.Context(), s.dialFrom(prometheusIP), nil, "http://"+metricsAddress+"/metrics")
			if err != nil || !strings.Contains(metrics, "\ngo_memstats_alloc_bytes_total ") {
				t.Errorf("an ordinary scraper got error %v and:\n%s", err, metrics)
			}
			_, err = fetch(t.Context(), dialLocally, &apiserver.Certificate, "https://"+clientAddress+rangePath)
			require.NoError(t, err)

			// The limits are rates, so a slow machine only raises them.
			responses, gatherings := counter.counts()
			seconds := 1 + int(time.Since(start).Seconds())
			t.Logf("%d responses from %d gatherings in at most %d s", responses, gatherings, seconds)
			if limit := 20 + 10*seconds; gatherings > limit {
				t.Errorf("the metrics were gathered %d times, want at most %d", gatherings, limit)
			}
			if limit := 2*numScrapers + 1200*seconds; responses > limit {
				t.Errorf("the scrapers got %d responses, want at most %d", responses, limit)
			}
		})
	}
}

func TestProbe_SurvivesUnfinishedRequests(t *testing.T) {
	requireIsolation(t)
	startKubeadmNode(t)
	s := newStranger(t)
	fromFiveAddresses := func(ctx context.Context, i int) (net.Conn, error) {
		return s.dialFrom(strangerIPs[i%5])(ctx, "tcp", metricsAddress)
	}
	fromKubeletAddress := func(ctx context.Context, _ int) (net.Conn, error) {
		return dialLocally(ctx, "tcp", probeAddress)
	}
	const (
		unfinishedHeader = "GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n"
		unsentBody       = unfinishedHeader + "Content-Length: 100\r\n\r\n"
	)

	for _, tc := range []struct {
		name    string
		dial    func(context.Context, int) (net.Conn, error)
		request string
	}{
		{"stranger, header", fromFiveAddresses, unfinishedHeader},
		{"stranger, body", fromFiveAddresses, unsentBody},
		{"local, header", fromKubeletAddress, unfinishedHeader},
		{"local, body", fromKubeletAddress, unsentBody},
	} {
		t.Run(tc.name, func(t *testing.T) {
			for i := range 1100 {
				conn, err := tc.dial(t.Context(), i)
				require.NoError(t, err)
				t.Cleanup(func() { _ = conn.Close() })
				_, _ = io.WriteString(conn, tc.request) // the server may already have evicted it
				// Probing in between also lets the server catch up with the requests.
				if i >= 1000 && i%10 == 9 {
					require.NoError(t, probe(t.Context()))
				}
			}
		})
	}
}
