package eventlog

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	if dir := os.Getenv(childDirEnvVar); dir != "" {
		appendUntilKilled(dir)
		return
	}
	goleak.VerifyTestMain(m)
}

const testSchema = "parallax.test/v1"

// A testRecord is the JSON format of the lines that tests append.
type testRecord struct {
	Schema string `json:"schema"`
	Seq    int64  `json:"seq"`
	Synced *bool  `json:"synced,omitempty"`
	Text   string `json:"text"`
}

// recordEncoder returns an argument for Log.Append that encodes a testRecord
// with the given text.
func recordEncoder(text string) func(seq int64, synced bool) []byte {
	return func(seq int64, synced bool) []byte {
		record := testRecord{Schema: testSchema, Seq: seq, Text: text}
		if !synced {
			record.Synced = &synced
		}
		encoded, err := json.Marshal(record)
		if err != nil {
			panic(err)
		}
		return append(encoded, '\n')
	}
}

// stateFileContent returns the state file that appendText would write.
func stateFileContent(t testing.TB, seq int64, text string) string {
	e := entry{seq: seq, line: recordEncoder(text)(seq, true), stateForNextProcess: []byte(strconv.Quote(text))}
	content, err := encodeStateFile(e, testSchema)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

// recordText returns the text of an encoded testRecord. It appends "!" if the
// record is marked as not synced.
func recordText(t testing.TB, line []byte) string {
	t.Helper()
	var record testRecord
	if err := json.Unmarshal(line, &record); err != nil {
		t.Fatalf("%v: %q", err, line)
	}
	if record.Synced != nil {
		record.Text += "!"
	}
	return record.Text
}

// A runningLog is a Log whose Run method has been started. It records the calls
// to its callbacks.
type runningLog struct {
	*Log
	t       testing.TB
	storage *fakeStorage // nil unless the log uses a fakeDisk
	cancel  context.CancelFunc
	runErr  chan error

	mu             sync.Mutex
	reportedErrors []string // arguments of OnError and OnDamaged
	recoveredTexts []string // texts of the lines passed to OnRecover
}

func startLog(t testing.TB, opts Options) *runningLog {
	l := &runningLog{t: t, runErr: make(chan error, 1)}
	opts.Schema = testSchema
	opts.OnError = func(err error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.reportedErrors = append(l.reportedErrors, fmt.Sprint(err))
	}
	opts.OnRecover = func(line, state []byte) {
		if want := strconv.Quote(recordText(t, line)); string(state) != want {
			t.Errorf("recovered state %s with the line whose state is %s", state, want)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.recoveredTexts = append(l.recoveredTexts, recordText(t, line))
	}
	opts.OnDamaged = func(err error) { opts.OnError(fmt.Errorf("damaged: %w", err)) }
	l.Log = New(opts)

	ctx, cancel := context.WithCancel(t.Context())
	l.cancel = cancel
	go func() { l.runErr <- l.Run(ctx) }()
	return l
}

func startLogOnFakeDisk(t testing.TB, disk *fakeDisk) *runningLog {
	storage := &fakeStorage{fakeDisk: disk}
	l := startLog(t, Options{Dir: "/data", storage: storage})
	l.storage = storage
	return l
}

// stop shuts the log down gracefully, as on SIGTERM, and returns Run's error.
func (l *runningLog) stop() error {
	l.cancel()
	return <-l.runErr
}

// kill simulates a crash: it stops the log and discards its remaining writes.
func (l *runningLog) kill() {
	l.storage.mu.Lock()
	l.storage.isKilled = true
	l.storage.mu.Unlock()
	_ = l.stop()
}

// appendText appends a testRecord, with its text as the state, and returns its
// sequence number.
func (l *runningLog) appendText(text string) int64 {
	return l.Append(recordEncoder(text), []byte(strconv.Quote(text)))
}

// publishedTexts returns the space-separated texts of all lines that readers
// can see. Lines that are not synced end with "!".
func (l *runningLog) publishedTexts() string {
	l.t.Helper()
	lines, _, _ := l.Since(0)
	var texts []string
	for _, line := range lines {
		texts = append(texts, recordText(l.t, line))
	}
	return strings.Join(texts, " ")
}

func (l *runningLog) assertPublished(want string) {
	l.t.Helper()
	if got := l.publishedTexts(); got != want {
		l.t.Errorf("published lines are %q, want %q", got, want)
	}
}

// assertReportedErrors verifies that OnError was called once per substring,
// with an error that contains it. A nil error is written as "<nil>".
func (l *runningLog) assertReportedErrors(substrings ...string) {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !slices.EqualFunc(l.reportedErrors, substrings, strings.Contains) {
		l.t.Errorf("reported errors are %q, want ones containing %q", l.reportedErrors, substrings)
	}
}

// assertRecovered verifies the texts of the lines that were passed to OnRecover.
func (l *runningLog) assertRecovered(want ...string) {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !slices.Equal(l.recoveredTexts, want) {
		l.t.Errorf("recovered lines are %q, want %q", l.recoveredTexts, want)
	}
}

// advanceTime advances the fake clock of a synctest bubble, and then waits until
// all other goroutines are blocked.
func advanceTime(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}
