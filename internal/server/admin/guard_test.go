package admin

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/internal/server/listen"
)

// A web page can bypass the browser's same-origin policy by pointing its own
// DNS name at 127.0.0.1. Loopback listeners must therefore reject DNS names
// other than localhost.
func TestRequestGuard_RejectsDNSRebinding(t *testing.T) {
	srv := startServer(t, func(s *Server) { s.MetricsURLs = parseURLs("http://127.0.0.1:0") })
	for _, address := range []string{srv.adminAddr, srv.metricsAddr} {
		for host, want := range map[string]int{
			"127.0.0.1": 200, "127.0.0.1:1": 200, "localhost": 200, "LocalHost:23791": 200, "[::1]:5": 200,
			"[::1]": 200, "10.0.0.1:5": 200,
			"evil.example": 421, "evil.example:23791": 421, "127.0.0.1.evil.example": 421,
			"localhost.evil.example": 421, "1.2.3": 421, "[evil]:1": 421, "localhost,evil": 421,
		} {
			for _, path := range []string{"/metrics", "/readyz?verbose"} {
				result := doRequest(t, http.MethodGet, "http://"+address+path, func(r *http.Request) { r.Host = host })
				assert.Equal(t, want, result.status, "Host %q, %s: %q", host, path, result.body)
				if want == 421 {
					assert.Contains(t, result.body, "DNS rebinding", "Host %q, %s", host, path)
				}
			}
		}
		if got := sendRawRequest(t, address, "GET /metrics HTTP/1.0\r\n\r\n"); !strings.HasSuffix(got, "200 OK") {
			t.Errorf("a scrape without a Host got %s", got)
		}
	}
}

// nginx sends the name of its upstream block as the Host.
func TestRequestGuard_AdmitsProbesUnderAnyName(t *testing.T) {
	srv := startServer(t, func(s *Server) {
		s.MetricsURLs = parseURLs("http://127.0.0.1:0")
		s.ReadinessChecks = []ReadinessCheck{{Name: "etcd", Ready: func() error { return errors.New("10.0.0.1") }}}
	})
	useName := func(r *http.Request) { r.Host = "etcd" }
	for _, address := range []string{srv.adminAddr, srv.metricsAddr} {
		assert.Equal(t, http.StatusOK, doRequest(t, http.MethodGet, "http://"+address+"/livez", useName).status)

		result := doRequest(t, http.MethodGet, "http://"+address+"/readyz", useName)
		assert.Equal(t, http.StatusServiceUnavailable, result.status)
		assert.NotContains(t, result.body, "10.0.0.1", "a web page could read the reason")
	}
}

// A fakeListener implements only the Addr method of net.Listener.
type fakeListener struct {
	net.Listener
	address net.Addr
}

func (l fakeListener) Addr() net.Addr { return l.address }

// A listener that is not on loopback must accept any Host header, because
// Parallax cannot know which DNS names resolve to it.
func TestRequestGuard_ChecksHostOnlyOnLoopback(t *testing.T) {
	s, _ := newTestServer()
	for ip, want := range map[string]int{"10.1.2.3": 200, "::": 200, "127.0.0.1": 421, "127.8.8.8": 421, "::1": 421} {
		g := newRequestGuard(&listen.Listener{Listener: fakeListener{address: &net.TCPAddr{IP: net.ParseIP(ip)}}},
			s.newHandler(metricsListener))
		w := httptest.NewRecorder()
		g.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "http://parallax.kube-system.svc:23794/metrics", nil))
		if w.Code != want {
			t.Errorf("on %s: got %d, want %d", ip, w.Code, want)
		}
	}
}

// Requests are classified by the Origin and Sec-Fetch headers that browsers
// send. Other clients send neither, and must be accepted.
func TestRequestGuard_RejectsCrossOriginRequests(t *testing.T) {
	srv := startServer(t, func(*Server) {})
	ownOrigin := "http://" + srv.adminAddr
	for _, tt := range []struct {
		name   string
		header string // "Name: value" pairs, separated by "; "
		want   int
	}{
		{"non-browser client", "", 200},
		{"URL typed into the address bar",
			"Sec-Fetch-Site: none; Sec-Fetch-Mode: navigate; Sec-Fetch-Dest: document", 200},
		{"status page", "Sec-Fetch-Site: same-origin; Sec-Fetch-Mode: cors; Sec-Fetch-Dest: empty", 200},
		{"status page with Origin header", "Sec-Fetch-Site: same-origin; Origin: " + ownOrigin, 200},
		{"link from another site",
			"Sec-Fetch-Site: cross-site; Sec-Fetch-Mode: navigate; Sec-Fetch-Dest: document", 200},
		{"fetch from another site",
			"Sec-Fetch-Site: cross-site; Sec-Fetch-Mode: cors; Sec-Fetch-Dest: empty; Origin: https://evil.example",
			403},
		{"image on another site",
			"Sec-Fetch-Site: cross-site; Sec-Fetch-Mode: no-cors; Sec-Fetch-Dest: image", 403},
		{"frame on another site",
			"Sec-Fetch-Site: cross-site; Sec-Fetch-Mode: navigate; Sec-Fetch-Dest: iframe", 403},
		{"script on another port of this host",
			"Sec-Fetch-Site: same-site; Sec-Fetch-Mode: no-cors; Sec-Fetch-Dest: script", 403},
		{"browser without Sec-Fetch headers", "Origin: https://evil.example", 403},
		{"local file", "Origin: null", 403},
	} {
		result := doRequest(t, http.MethodGet, ownOrigin+"/version", func(r *http.Request) {
			for pair := range strings.SplitSeq(tt.header, "; ") {
				if name, value, found := strings.Cut(pair, ": "); found {
					r.Header.Set(name, value)
				}
			}
		})
		if result.status != tt.want {
			t.Errorf("%s: got %d %q, want %d", tt.name, result.status, result.body, tt.want)
		}
		for name, want := range map[string]string{
			"Cross-Origin-Resource-Policy": "same-origin", "X-Content-Type-Options": "nosniff",
			"X-Frame-Options": "DENY", "Cache-Control": "no-store",
			"Access-Control-Allow-Origin": "", "Access-Control-Allow-Headers": "", "Access-Control-Allow-Methods": "",
		} {
			if got := result.header.Get(name); got != want {
				t.Errorf("%s: %s is %q, want %q", tt.name, name, got, want)
			}
		}
	}
}

func TestRequestGuard_AllowsOnlyGetAndHead(t *testing.T) {
	srv := startServer(t, func(s *Server) {
		s.MetricsURLs = parseURLs("http://127.0.0.1:0")
		s.RegisterHandlers = func(mux *http.ServeMux) {
			mux.HandleFunc("/", func(http.ResponseWriter, *http.Request) { t.Error("a handler was reached") })
		}
	})
	for _, address := range []string{srv.adminAddr, srv.metricsAddr} {
		for _, method := range []string{"POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECTX"} {
			for _, path := range []string{"/livez", "/metrics", "/debug/pprof/symbol", "/v1/log", "/"} {
				result := doRequest(t, method, "http://"+address+path, func(r *http.Request) {
					r.Header.Set("Content-Type", "application/grpc")
				})
				if result.status != http.StatusMethodNotAllowed || result.header.Get("Allow") != "GET, HEAD" {
					t.Errorf("%s %s: got %d %q", method, path, result.status, result.body)
				}
			}
		}
		got := sendRawRequest(t, address, "OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n")
		if !strings.HasSuffix(got, "405 Method Not Allowed") {
			t.Errorf("OPTIONS *: got %s", got)
		}
	}
	if result := doRequest(t, http.MethodHead, "http://"+srv.adminAddr+"/livez", nil); result.status != 200 {
		t.Errorf("HEAD: got %d", result.status)
	}
}

// The metrics listener is exposed to the network. It must serve only the two
// probes and the metrics, and no response may contain a key name.
func TestMetricsListener_NeverRevealsKeys(t *testing.T) {
	const key = "/registry/secrets/default/db"
	srv := startServer(t, func(s *Server) {
		registerTestCounter(t, s)
		s.MetricsURLs = parseURLs("http://127.0.0.1:0")
		s.Version = key
		s.ReadinessChecks = []ReadinessCheck{{"listening", func() error { return nil }},
			{"log", func() error { return fmt.Errorf("key %s cannot be written", key) }}}
		s.StatusLines = func(bool) []string { return []string{key} }
		s.RegisterHandlers = func(mux *http.ServeMux) {
			mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { writeText(w, 200, key) })
		}
	})
	metricsURL, adminURL := "http://"+srv.metricsAddr, "http://"+srv.adminAddr
	for path, want := range map[string]int{
		"/metrics": 200, "/livez": 200, "/readyz": 503, "/readyz?verbose": 503,
		"/": 404, "/version": 404, "/debug/pprof/": 404, "/debug/pprof/cmdline": 404, "/v1/log": 404,
		"/index.html": 404,
		"/livez/..":   404, "//livez": 404, "/metrics/": 404,
	} {
		result := doRequest(t, http.MethodGet, metricsURL+path, nil)
		if result.status == http.StatusMovedPermanently || result.status == http.StatusTemporaryRedirect ||
			result.status == http.StatusPermanentRedirect {
			// The mux redirects to the cleaned path, which has its own entry.
			result.status = 404
		}
		if result.status != want || strings.Contains(result.body, key) {
			t.Errorf("%s: got %d %q, want %d and no key", path, result.status, result.body, want)
		}
	}
	const withheld = "[+]listening ok\n[-]log failed: reason withheld\nnot ready\n"
	if _, body := httpGet(t, metricsURL+"/readyz?verbose"); body != withheld {
		t.Errorf("/readyz?verbose: %q", body)
	}
	if _, body := httpGet(t, metricsURL+"/metrics"); !strings.Contains(body, "parallax_test_total 1\n") {
		t.Errorf("/metrics: %s", body)
	}

	// As a control, the admin listener must reveal the key on these paths.
	for _, path := range []string{"/readyz", "/readyz?verbose", "/version", "/v1/log", "/"} {
		if _, body := httpGet(t, adminURL+path); !strings.Contains(body, key) {
			t.Errorf("%s on the admin listener does not contain the key: %s", path, body)
		}
	}
}
