package divergencelog_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// appendEvents appends n events of the given type.
func appendEvents(l *divergencelog.Log, eventType divergencelog.EventType, n int) {
	for range n {
		l.Append(divergencelog.Event{Time: report.Time{Time: time.Now()}, Type: eventType, Summary: "summary"})
	}
}

// checkLines compares the lines with a summary such as "2 dropped, 5 divergence".
// Every gap in the sequence numbers must be announced.
func checkLines(t *testing.T, lines *bytes.Buffer, want string) {
	t.Helper()
	var (
		runs     []string
		previous divergencelog.Event
		count    int64
	)
	for line := range bytes.Lines(lines.Bytes()) {
		var e divergencelog.Event
		require.NoError(t, json.Unmarshal(line, &e), "%s", line)
		n := int64(1)
		if e.Type == divergencelog.Dropped {
			n = servetest.DecodeEvent(t, line).Count
		}
		if previous.Seq != 0 && e.Seq != previous.Seq+n {
			t.Fatalf("seq %d is followed by %s", previous.Seq, line)
		}
		if e.Type != previous.Type {
			runs, count = append(runs, ""), 0
		}
		count += n
		runs[len(runs)-1] = fmt.Sprintf("%d %s", count, e.Type)
		previous = e
	}
	if got := strings.Join(runs, ", "); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func get(ctx context.Context, handler http.Handler, query string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodGet, "/?"+query, nil))
	return w
}

func TestLog_KeepsLatestLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, start := divergencelog.New(), time.Now().UnixMicro()
		appendEvents(l, divergencelog.Divergence, divergencelog.Capacity+5)
		for after, want := range map[int64]string{
			0:                                  "5 dropped, 16384 divergence",
			start - 100:                        "5 dropped, 16384 divergence", // from an earlier process
			start + 4:                          "1 dropped, 16384 divergence",
			start + 5:                          "16384 divergence",
			start + divergencelog.Capacity + 4: "1 divergence",
			start + divergencelog.Capacity + 5: "",
		} {
			checkLines(t, get(t.Context(), l.Handler(showKeys), fmt.Sprint("after=", after)).Body, want)
		}
	})
}

func TestLog_ViolationsCannotCrowdOutFindings(t *testing.T) {
	l := divergencelog.New()
	appendEvents(l, divergencelog.Divergence, incident.MaxKeys)
	appendEvents(l, divergencelog.Violation, 7024)
	checkLines(t, get(t.Context(), l.Handler(showKeys), "").Body, "10000 divergence, 6000 dropped, 1024 violation")

	// Violations that have left the ring no longer count against their limit.
	appendEvents(l, divergencelog.Divergence, divergencelog.Capacity)
	appendEvents(l, divergencelog.Violation, 2)
	checkLines(t, get(t.Context(), l.Handler(showKeys), "").Body, "17026 dropped, 16382 divergence, 2 violation")
}

// A blockedWriter accepts no data until unblock is closed.
type blockedWriter struct {
	*httptest.ResponseRecorder
	unblock chan struct{}
}

func (w blockedWriter) Write(data []byte) (int, error) {
	if len(data) > 0 {
		<-w.unblock
	}
	return w.ResponseRecorder.Write(data)
}

func TestLog_BlockedReadersDelayNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, unblock := divergencelog.New(), make(chan struct{})
		output, client := blockedWriter{httptest.NewRecorder(), unblock}, blockedWriter{httptest.NewRecorder(), unblock}
		handler := l.Handler(showKeys)
		var isFailing atomic.Bool
		go func() { _ = l.CopyTo(t.Context(), output, func(err error) { isFailing.Store(err != nil) }) }()
		go handler.ServeHTTP(client, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/?follow=true", nil))

		appendEvents(l, divergencelog.Opened, 1)
		time.Sleep(10 * time.Second)
		if !isFailing.Load() {
			t.Error("the blocked output was not reported")
		}
		appendEvents(l, divergencelog.Divergence, divergencelog.Capacity+7)
		checkLines(t, get(t.Context(), handler, "").Body, "8 dropped, 16384 divergence")

		close(unblock)
		synctest.Wait()
		checkLines(t, output.Body, "1 opened, 7 dropped, 16384 divergence")
		checkLines(t, client.Body, "1 opened, 7 dropped, 16384 divergence")
		if isFailing.Load() {
			t.Error("the recovery of the output was not reported")
		}
	})
}

// A failingWriter accepts only half of the data in its first numFailures writes.
type failingWriter struct {
	bytes.Buffer
	numFailures int
}

func (w *failingWriter) Write(data []byte) (int, error) {
	if len(data) == 0 || w.numFailures == 0 {
		return w.Buffer.Write(data)
	}
	w.numFailures--
	n, _ := w.Buffer.Write(data[:len(data)/2])
	return n, syscall.ENOSPC
}

func TestCopyTo_ResumesAfterPartialWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, w, numErrors := divergencelog.New(), &failingWriter{numFailures: 3}, 0
		appendEvents(l, divergencelog.Divergence, 2)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := l.CopyTo(ctx, w, func(err error) {
			if err != nil {
				numErrors++
			}
		})
		if err != nil || numErrors != 3 {
			t.Errorf("CopyTo() = %v after reporting %d errors, want nil after 3", err, numErrors)
		}
		checkLines(t, &w.Buffer, "2 divergence")
	})
}

func TestCopyTo_FlushesOnceWhenCanceled(t *testing.T) {
	l, w := divergencelog.New(), new(bytes.Buffer)
	appendEvents(l, divergencelog.Divergence, 1000)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := l.CopyTo(ctx, w, func(error) {}); err != nil {
		t.Error(err)
	}
	checkLines(t, w, "1000 divergence")
	if err := l.CopyTo(ctx, &failingWriter{numFailures: 1}, func(error) {}); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("CopyTo() = %v, want ENOSPC", err)
	}
}

func TestHandler_RejectsInvalidQuery(t *testing.T) {
	for query, want := range map[string]string{
		"after=":                             `"after"`,
		"after=x":                            `"after"`,
		"after=-1":                           `"after"`,
		"after=9000000000000000000":          `"after"`,
		"after=" + strings.Repeat("9", 5000): `"after"`,
		"after=%zz":                          "URL-encoded",
		"follow=%1b":                         `"\x1b" for "follow"`,
		"since=1":                            `unknown query parameter "since"`,
	} {
		w := get(t.Context(), divergencelog.New().Handler(showKeys), query)
		assert.Equal(t, http.StatusBadRequest, w.Code, "%.40s: %q", query, w.Body)
		assert.Contains(t, w.Body.String(), want, "%.40s", query)
		assert.LessOrEqual(t, w.Body.Len(), 200, "%.40s: %q", query, w.Body)
	}
}

func TestHandler_LimitsReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		handler := divergencelog.New().Handler(showKeys)
		ctx, disconnect := context.WithCancel(t.Context())
		for range 128 {
			go get(ctx, handler, "follow=true")
		}
		synctest.Wait()
		if code := get(t.Context(), handler, "").Code; code != http.StatusServiceUnavailable {
			t.Errorf("status at the limit = %d, want 503", code)
		}
		disconnect()
		synctest.Wait()
		if code := get(t.Context(), handler, "").Code; code != http.StatusOK {
			t.Errorf("status after the readers have left = %d, want 200", code)
		}
	})
}

func TestHandler_AnnouncesGapOfRestart(t *testing.T) {
	l := divergencelog.New()
	for _, numEvents := range []int{0, 2} {
		appendEvents(l, divergencelog.Divergence, numEvents)
		for query, wantGaps := range map[string]int{"after=1": 1, "after=1&tail=5": 1, "after=0": 0, "tail=5": 0} {
			body := get(t.Context(), l.Handler(showKeys), query).Body.String()
			if strings.Count(body, `"dropped"`) != wantGaps || strings.Count(body, "\n") != wantGaps+numEvents {
				t.Errorf("%s: got %q, want %d gaps and %d events", query, body, wantGaps, numEvents)
			}
		}
	}
}

func TestHandler_ServesPlainTextToBrowsers(t *testing.T) {
	for accept, want := range map[string]string{
		"":                    "application/x-ndjson",
		"*/*":                 "application/x-ndjson",
		"text/html,*/*;q=0.8": "text/plain; charset=utf-8",
	} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil)
		r.Header.Set("Accept", accept)
		w := httptest.NewRecorder()
		divergencelog.New().Handler(showKeys).ServeHTTP(w, r)
		assert.Equal(t, want, w.Header().Get("Content-Type"), "Accept: %s", accept)
	}
}

func showKeys(*http.Request) bool { return true }

func TestHandler_HidesKeysOnRequest(t *testing.T) {
	l := divergencelog.New()
	l.Append(divergencelog.FromViolation(violation("/payroll/alice"), 7, names))
	for _, kind := range []divergence.Kind{divergence.MissingKey, divergence.KeyRevisionMismatch, divergence.MoreKeys} {
		e := missingKey("/payroll/alice")
		e.Finding.Kind = kind
		l.Append(divergencelog.FromIncident(e, names))
	}
	l.Append(divergencelog.FromIncident(incident.Event{Type: incident.Opened, Time: eventTime}, names))

	hidden := get(t.Context(), l.Handler(func(*http.Request) bool { return false }), "").Body
	checkLines(t, hidden, "1 violation, 3 divergence, 1 opened")
	assert.NotContains(t, hidden.String(), "payroll")
	assert.Equal(t, 4, strings.Count(hidden.String(), `"key_hidden":true`))

	shown := get(t.Context(), l.Handler(showKeys), "").Body.String()
	assert.Contains(t, shown, "/payroll/alice")
	assert.NotContains(t, shown, "key_hidden")
}
