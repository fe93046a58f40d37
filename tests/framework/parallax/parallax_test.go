package parallax

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

// fakeEnvVar names the environment variable that makes the test binary act as a
// fake Parallax, so that this package can be tested without the real one. Its
// value selects the failure to simulate, and is empty for none.
const fakeEnvVar = "FAKE_PARALLAX"

func TestMain(m *testing.M) {
	if failure, ok := os.LookupEnv(fakeEnvVar); ok {
		os.Exit(runFakeParallax(failure))
	}
	goleak.VerifyTestMain(m)
}

// runFakeParallax imitates "parallax serve". It writes one complete record and
// the first half of another to stdout, and completes the second on SIGHUP or
// SIGTERM.
func runFakeParallax(failure string) (exitCode int) {
	flags := flag.NewFlagSet("serve", flag.ExitOnError)
	adminFlag := flags.String("listen-admin-urls", "", "")
	flags.String("listen-client-urls", "", "")
	flags.String("endpoints", "", "")
	_ = flags.Parse(os.Args[2:])
	if failure == "startup error" {
		fmt.Fprintln(os.Stderr, "no such flag")
		return 2
	}

	var readyzRequests atomic.Int32
	http.HandleFunc("/readyz", func(w http.ResponseWriter, _ *http.Request) {
		if readyzRequests.Add(1) < 3 {
			http.Error(w, "no member yet", http.StatusServiceUnavailable)
		}
	})
	http.HandleFunc("/metrics", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = fmt.Fprint(w, "# TYPE a counter\na{x=\"1\",y=\"a b\"} 2\na{x=\"2\",y=\"a b\"} 3e2\nb NaN\n\nab 1\n")
	})
	adminURL, _ := url.Parse(*adminFlag)
	go func() { fmt.Fprintln(os.Stderr, http.ListenAndServe(adminURL.Host, nil)) }()

	sighup, sigterm := make(chan os.Signal, 1), make(chan os.Signal, 1)
	signal.Notify(sighup, syscall.SIGHUP)
	signal.Notify(sigterm, syscall.SIGTERM)
	second := fakeRecord("b")
	firstHalf, secondHalf := second[:len(second)/2], second[len(second)/2:]
	fmt.Print(fakeRecord("a") + firstHalf)
	for {
		select {
		case <-sighup:
			fmt.Print(secondHalf)
		case <-sigterm:
			fmt.Print(secondHalf)
			switch failure {
			case "non-zero exit":
				return 1
			case "data race":
				fmt.Fprintln(os.Stderr, "WARNING: DATA RACE")
			case "recovered panic":
				slog.Error("any message", "stack", string(debug.Stack()))
			case "invalid stdout":
				fmt.Println(`{"valid JSON":"but not an event"}`)
			}
			return 0
		}
	}
}

// fakeRecord returns a valid line of the divergence log with the given summary.
func fakeRecord(summary string) string {
	return string(report.JSONLine(divergencelog.Event{
		Time: report.Time{Time: time.Now()}, Seq: 1, Type: divergencelog.Opened, Incident: "1", Summary: summary,
	}))
}

func startFakeParallax(t *testing.T, failure string) (*Process, error) {
	t.Helper()
	return StartBinary(t.Context(), os.Args[0], Options{Env: []string{fakeEnvVar + "=" + failure}})
}

// hasMessage returns a WaitRecord predicate that matches the given message.
func hasMessage(message string) func(Record) bool {
	return func(r Record) bool { return r.Decode().Summary == message }
}

func TestProcess_ReadsRecordsAndMetrics(t *testing.T) {
	p, err := startFakeParallax(t, "")
	require.NoError(t, err)
	if _, err := p.WaitRecord(t.Context(), hasMessage("a")); err != nil {
		t.Error(err)
	}

	// The second record is not returned until SIGHUP completes its line.
	shortCtx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if r, err := p.WaitRecord(shortCtx, hasMessage("b")); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("WaitRecord for an incomplete line = %s, %v; want a timeout", r.Raw, err)
	}
	require.NoError(t, p.Signal(syscall.SIGHUP))
	if _, err := p.WaitRecord(t.Context(), hasMessage("b")); err != nil {
		t.Error(err)
	}

	samples, err := p.Metrics(t.Context())
	require.NoError(t, err)
	assert.Len(t, samples, 4)
	assert.InDelta(t, 1, samples["ab"], 0, "samples: %v", samples)
	sums := []struct {
		labels []string
		want   float64
	}{
		{nil, 302},
		{[]string{`y="a b"`, `x="1"`}, 2},
		{[]string{`x="3"`}, 0},
	}
	for _, tt := range sums {
		if got := Sum(samples, "a", tt.labels...); got != tt.want {
			t.Errorf("Sum with labels %v = %v, want %v", tt.labels, got, tt.want)
		}
	}

	require.NoError(t, p.Kill())
	if _, err := p.WaitRecord(t.Context(), hasMessage("c")); err == nil || !strings.Contains(err.Error(), "exited") {
		t.Errorf("WaitRecord after Kill: got error %v, want an error saying that the process exited", err)
	}
	if err := p.Close(); err != nil {
		t.Errorf("Close after Kill: %v", err)
	}
}

func TestProcess_KeepDirPreservesOutputFiles(t *testing.T) {
	dir := t.TempDir()
	p, err := StartBinary(t.Context(), os.Args[0], Options{Env: []string{fakeEnvVar + "="}, KeepDir: dir})
	require.NoError(t, err)
	if _, err := p.WaitRecord(t.Context(), hasMessage("a")); err != nil {
		t.Error(err)
	}
	require.NoError(t, p.Close())

	// The fake completes its second record during shutdown.
	if n := len(p.Records()); n != 2 {
		t.Errorf("got %d records, want 2", n)
	}
	content, err := os.ReadFile(filepath.Join(dir, recordsFileName))
	if err != nil || strings.Count(string(content), "\n") != 2 {
		t.Errorf("read records file: got %q, %v; want 2 lines", content, err)
	}
	if _, err := os.Stat(filepath.Join(dir, logFileName)); err != nil {
		t.Error(err)
	}
}

func TestProcess_ReportsCrashesAndInvalidOutput(t *testing.T) {
	wantErrByFailure := map[string]string{
		"":                "",
		"non-zero exit":   "exit status 1",
		"data race":       "DATA RACE",
		"recovered panic": "any message",
		"invalid stdout":  "unknown field",
	}
	for failure, wantErr := range wantErrByFailure {
		t.Run(failure, func(t *testing.T) {
			p, err := startFakeParallax(t, failure)
			require.NoError(t, err)
			err = p.Close()
			if wantErr == "" {
				assert.NoError(t, err)
			} else {
				assert.ErrorContains(t, err, wantErr)
			}
		})
	}

	if _, err := startFakeParallax(t, "startup error"); err == nil || !strings.Contains(err.Error(), "no such flag") {
		t.Errorf("failed start: got error %v, want an error that includes the log", err)
	}
}
