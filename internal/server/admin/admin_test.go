package admin

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// registerTestCounter makes s serve a single metric, parallax_test_total.
func registerTestCounter(t *testing.T, s *Server) {
	t.Helper()
	registry := prometheus.NewRegistry()
	counter := prometheus.NewCounter(prometheus.CounterOpts{Name: "parallax_test_total", Help: "x"})
	registry.MustRegister(counter)
	counter.Inc()
	s.Gatherer = registry
}

func TestServer_ServesAdminEndpoints(t *testing.T) {
	var unreachable atomic.Bool
	type version struct{ Parallax string }
	srv := startServer(t, func(s *Server) {
		registerTestCounter(t, s)
		s.Version = version{"(devel)"}
		s.ReadinessChecks = []ReadinessCheck{{"listening", func() error { return nil }}, {"member", func() error {
			if unreachable.Load() {
				return errors.New("no member is reachable")
			}
			return nil
		}}}
		s.StatusLines = func(bool) []string { return []string{"revision check: 2 of 3 members"} }
		s.RegisterHandlers = func(mux *http.ServeMux) {
			mux.HandleFunc("GET /custom", func(w http.ResponseWriter, _ *http.Request) {
				writeText(w, http.StatusTeapot, "custom")
			})
		}
	})
	url := "http://" + srv.adminAddr
	expect := func(path string, status int, body string) {
		t.Helper()
		if gotStatus, got := httpGet(t, url+path); gotStatus != status || got != body {
			t.Errorf("%s: got %d %q, want %d %q", path, gotStatus, got, status, body)
		}
	}
	expect("/livez", 200, "ok\n")
	expect("/readyz", 200, "ok\n")
	expect("/readyz?verbose", 200,
		"[+]listening ok\n[+]member ok\n[i]revision check: 2 of 3 members\nok\n")
	unreachable.Store(true)
	expect("/readyz", 503, "[+]listening ok\n[-]member failed: no member is reachable\nnot ready\n")
	expect("/livez", 200, "ok\n")
	expect("/custom", 418, "custom")
	if _, body := httpGet(t, url+"/metrics"); !strings.Contains(body, "parallax_test_total 1\n") {
		t.Errorf("/metrics: %s", body)
	}
	var v version
	if _, body := httpGet(t, url+"/version"); json.Unmarshal([]byte(body), &v) != nil || v.Parallax != "(devel)" {
		t.Errorf("/version: got %s", body)
	}
}

// A dynamicLevelHandler is a log handler whose level can change at run time.
type dynamicLevelHandler struct {
	slog.Handler
	level *slog.LevelVar
}

func (h dynamicLevelHandler) Enabled(_ context.Context, l slog.Level) bool {
	return l >= h.level.Level()
}

func TestServer_ServesPprofOnlyAtDebugLevel(t *testing.T) {
	var level slog.LevelVar
	srv := startServer(t, func(s *Server) { s.Logger = slog.New(dynamicLevelHandler{s.Logger.Handler(), &level}) })
	for logLevel, want := range map[slog.Level]int{slog.LevelInfo: 404, slog.LevelDebug: 200, slog.LevelError: 404} {
		level.Set(logLevel)
		for _, path := range []string{"/debug/pprof/", "/debug/pprof/goroutine?debug=1"} {
			if status, _ := httpGet(t, "http://"+srv.adminAddr+path); status != want {
				t.Errorf("%s at level %s: %d, want %d", path, logLevel, status, want)
			}
		}
	}
}

// An address that is in use must not stop the server. The error must be logged,
// and the address must be served once it becomes free.
func TestServer_RetriesAddressInUse(t *testing.T) {
	busy, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	srv := startServer(t, func(s *Server) {
		s.AdminURLs = parseURLs("http://"+busy.Addr().String(), "http://127.0.0.1:0")
		s.MetricsURLs = parseURLs("http://"+busy.Addr().String(), "http://127.0.0.1:0")
	})
	waitFor(t, "repeated errors about the address", func() bool {
		return srv.log.Count("retrying\" listener=admin") >= 2 &&
			srv.log.Count("retrying\" listener=metrics") >= 2 &&
			srv.log.Count("address already in use") >= 4
	})
	closeQuietly(busy)
	waitFor(t, "the freed address to be served", func() bool { return srv.log.Count("listener started") == 3 })
	if status, _ := httpGet(t, "http://"+busy.Addr().String()+"/livez"); status != 200 {
		t.Errorf("/livez: %d, want 200", status)
	}
}

func TestServer_StopsDuringRetryBackoff(t *testing.T) {
	busy, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer closeQuietly(busy)
	s, log := newTestServer()
	s.AdminURLs = parseURLs("http://" + busy.Addr().String())
	s.initialRetryDelay, s.maxRetryDelay = time.Hour, time.Hour
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.Run(ctx)
	}()
	waitFor(t, "the error to be logged", func() bool { return log.Count("address already in use") == 1 })
	cancel()
	select {
	case <-done:
	case <-time.After(testTimeout):
		t.Fatal("Run did not return while it was waiting to retry")
	}
}

func TestServer_AcceptsAnyHostOnUnixSocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "admin.sock")
	srv := startServer(t, func(s *Server) { s.AdminURLs = parseURLs("unix://" + path) })
	if srv.adminAddr != path {
		t.Fatalf("listener address = %s, want %s", srv.adminAddr, path)
	}
	transport := &http.Transport{DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", path)
		}}
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://any.name/version", nil)
	require.NoError(t, err)
	response, err := transport.RoundTrip(request)
	require.NoError(t, err)
	defer closeQuietly(response.Body)
	if response.StatusCode != http.StatusOK {
		t.Errorf("got %s, want 200; only the file mode restricts access to a socket", response.Status)
	}
}

func TestHandlerPanicIsLoggedAsError(t *testing.T) {
	srv := startServer(t, func(s *Server) {
		s.RegisterHandlers = func(mux *http.ServeMux) {
			mux.HandleFunc("GET /broken", func(http.ResponseWriter, *http.Request) { panic("secret\nvalue") })
		}
	})
	if response, err := http.Get("http://" + srv.adminAddr + "/broken"); err == nil {
		_ = response.Body.Close()
		t.Fatalf("got %s, want a closed connection", response.Status)
	}
	log := srv.log.String()
	if !strings.Contains(log, "level=ERROR") || testutil.CheckNoCrash([]byte(log)) == nil {
		t.Errorf("the log has no error with a stack trace:\n%s", log)
	}
	if strings.Contains(log, "secret") {
		t.Errorf("the log contains the panic value:\n%s", log)
	}
}
