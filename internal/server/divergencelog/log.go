// Package divergencelog implements the divergence log, a stream of JSON events with one line each.
// It reports findings (confirmed differences between members), the start and end of incidents
// (periods during which members differ), drains, watch resets, and violations of etcd's API
// guarantees.
//
// A [Log] keeps the latest events in a bounded buffer in memory. [Log.CopyTo] copies them to stdout
// or a [File], and [Log.Handler] serves them over HTTP. Each reader tracks its own position by
// sequence number, so a slow reader delays neither Parallax nor other readers. A reader that falls
// too far behind, or that resumes after Parallax has restarted, receives a [Dropped] event in place
// of what it missed.
//
// The doc comments of [Event], [EventType] and [Group] are the source of
// docs/reference/event.schema.json.
package divergencelog

import (
	"context"
	"errors"
	"io"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	// Capacity is the number of events that a Log keeps. It leaves room for all the keys that one
	// incident can report (incident.MaxKeys).
	Capacity = 16_384

	// maxViolations is the number of violation events that a Log keeps. Clients can provoke
	// violations, and must not be able to flush the findings out of the log that way.
	maxViolations = 1024

	// maxLinesPerRead limits the memory that a blocked reader retains.
	maxLinesPerRead = 256
)

// A Log holds the latest events, up to [Capacity]. Use [New] to create one. Its methods are safe
// for concurrent use.
type Log struct {
	// startSeq is one less than the sequence number of the first event. It never changes.
	startSeq int64

	mu            sync.Mutex    // guards the fields below
	lines         []line        // ordered by seq, with gaps where violations were evicted
	lastSeq       int64         // seq of the newest event, or startSeq if there is none
	numViolations int           // number of violations in lines
	appended      chan struct{} // closed and replaced by Append to wake all readers
}

// A line is an encoded event.
type line struct {
	seq         int64
	cluster     string // for a Dropped event that precedes this line
	isViolation bool
	json        []byte // ends in a newline; shared by all readers, and never modified
	withoutKeys []byte // replaces json for a reader who may not see key names; nil if json names no key
}

// New returns an empty Log.
func New() *Log {
	// Starting from the clock keeps sequence numbers increasing across restarts without any saved
	// state, so read can recognize a position from an earlier process.
	seq := time.Now().UnixMicro()
	return &Log{startSeq: seq, lastSeq: seq, appended: make(chan struct{})}
}

// Append assigns the next sequence number to e and adds it, displacing an old
// event if necessary. It never waits for a reader.
func (l *Log) Append(e Event) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.lastSeq++
	e.Seq = l.lastSeq
	next := line{seq: e.Seq, cluster: e.Cluster, isViolation: e.Type == Violation, json: report.JSONLine(&e)}
	if e.withoutKeys != nil {
		hidden := *e.withoutKeys
		hidden.Seq = e.Seq
		next.withoutKeys = report.JSONLine(&hidden)
	}
	l.lines = append(l.lines, next)
	if e.Type == Violation {
		l.numViolations++
	}

	// Evict an excess violation first, so that it does not also push out another event.
	if l.numViolations > maxViolations {
		oldest := slices.IndexFunc(l.lines, func(l line) bool { return l.isViolation })
		l.lines = slices.Delete(l.lines, oldest, oldest+1)
		l.numViolations--
	}
	if len(l.lines) > Capacity {
		if l.lines[0].isViolation {
			l.numViolations--
		}
		l.lines = l.lines[1:]
	}

	close(l.appended)
	l.appended = make(chan struct{})
}

// read returns the next batch of lines with sequence numbers greater than after, and a channel that
// the next Append closes. An after of zero means the start of this process's log. The batch is
// empty if the reader has caught up.
//
// Each run of missed events is replaced by a [Dropped] line with the last sequence number of the
// run, so the caller can always resume from the last line that it received.
func (l *Log) read(after int64) (lines []line, appended <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// The reader's position is from an earlier process. There is no way to know how many more
	// events that process logged, if any, so this event has no count.
	if 0 < after && after < l.startSeq {
		lines = append(lines, line{seq: l.startSeq, json: report.JSONLine(&Event{
			Time:    report.Time{Time: time.Now()},
			Seq:     l.startSeq,
			Type:    Dropped,
			Summary: "this reader may have missed events from before Parallax last started",
		})})
	}

	after = max(after, l.startSeq)
	first := sort.Search(len(l.lines), func(i int) bool { return l.lines[i].seq > after })
	for _, next := range l.lines[first:min(first+maxLinesPerRead, len(l.lines))] {
		// Check before every line, because violations are also evicted from the middle of the log.
		if missed := next.seq - after - 1; missed > 0 {
			lines = append(lines, line{seq: next.seq - 1, json: report.JSONLine(&Event{
				Time:    report.Time{Time: time.Now()},
				Seq:     next.seq - 1,
				Type:    Dropped,
				Cluster: next.cluster,
				Count:   missed,
				Summary: report.Plural(missed, "event") + " left the log before this reader received them",
			})})
		}
		lines = append(lines, next)
		after = next.seq
	}
	return lines, l.appended
}

const (
	writeRetryDelay = time.Second
	// blockedAfter is how long a write may block before it is reported as errBlocked.
	blockedAfter = 5 * time.Second
)

var errBlocked = errors.New(
	"the write is blocked because the process that reads the output is not keeping up, or the disk is not responding")

// CopyTo writes the log to w and follows it until ctx is canceled. It writes one line per call to
// Write, and retries a failed write every second.
//
// CopyTo calls onResult with the result of each write. If a write blocks for five seconds, it also
// calls onResult with an error from another goroutine, so onResult must be safe for concurrent use.
//
// Once ctx is canceled, CopyTo stops retrying. It writes the remaining lines and returns nil, or
// returns the error of the first write that fails. It cannot interrupt a blocked write.
func (l *Log) CopyTo(ctx context.Context, w io.Writer, onResult func(error)) error {
	// An empty write opens a [File], so that a wrong path is reported at startup.
	if err := writeWithRetry(ctx, w, nil, onResult); err != nil {
		return err
	}

	for after := int64(0); ; {
		// Check ctx before reading, so that the last pass sees every event that was appended before
		// the cancellation.
		isLast := ctx.Err() != nil
		lines, appended := l.read(after)
		for _, next := range lines {
			if err := writeWithRetry(ctx, w, next.json, onResult); err != nil {
				return err
			}
			after = next.seq
		}
		if len(lines) > 0 {
			continue
		}

		if isLast {
			return nil
		}
		select {
		case <-ctx.Done():
		case <-appended:
		}
	}
}

// writeWithRetry writes data to w, retrying until it succeeds or ctx is canceled. It makes at least
// one attempt, and returns the result of the last.
func writeWithRetry(ctx context.Context, w io.Writer, data []byte, onResult func(error)) error {
	for {
		watchdog := time.AfterFunc(blockedAfter, func() { onResult(errBlocked) })
		n, err := w.Write(data)
		watchdog.Stop()
		onResult(err)
		if err == nil || ctx.Err() != nil {
			return err
		}

		// Resume after a partial write, because the reader of a pipe has already received the first
		// n bytes. A File returns zero instead, and gets the whole line again.
		data = data[n:]
		select {
		case <-ctx.Done():
		case <-time.After(writeRetryDelay):
		}
	}
}
