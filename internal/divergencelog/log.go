// Package divergencelog implements the divergence log, which has one line of
// JSON for each finding and for each change of the incident.
//
// The log is a ring in memory. Stdout, the file and HTTP clients are all readers
// with their own position, so none of them can delay Parallax or each other. A
// reader that falls too far behind, or resumes after a restart, receives a [Dropped] event.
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
	// Capacity is the number of lines that a Log keeps. It exceeds the number of
	// findings that one incident names.
	Capacity = 16_384

	// maxViolations limits the share of violations, which clients can provoke.
	maxViolations = 1024

	// maxLinesPerRead limits the memory that a blocked reader retains.
	maxLinesPerRead = 256
)

// A Log holds the latest events. Its methods are safe for concurrent use.
type Log struct {
	// startSeq precedes the first event.
	startSeq int64

	mu            sync.Mutex
	lines         []line
	lastSeq       int64
	numViolations int
	appended      chan struct{} // closed and replaced by Append
}

type line struct {
	seq         int64
	cluster     string
	isViolation bool
	json        []byte
}

// New returns an empty Log.
func New() *Log {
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
	l.lines = append(l.lines, line{e.Seq, e.Cluster, e.Type == Violation, report.JSONLine(&e)})
	if e.Type == Violation {
		l.numViolations++
	}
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

// read returns some of the lines that follow the sequence number after, and a
// channel that is closed by the next Append.
func (l *Log) read(after int64) (lines []line, appended <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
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
	// blockedAfter is how long a write may take before that counts as an error.
	blockedAfter = 5 * time.Second
)

var errBlocked = errors.New(
	"the write is blocked because the process that reads the output is not keeping up, or the disk is not responding")

// CopyTo writes all lines to w, one per call of Write, and retries after errors.
// It passes the result of each write to onResult, and also an error while a write
// blocks. onResult must be safe for concurrent use.
//
// Once ctx is canceled, CopyTo writes the remaining lines and returns the first
// error. It cannot interrupt a blocked write.
func (l *Log) CopyTo(ctx context.Context, w io.Writer, onResult func(error)) error {
	// An empty write opens a [File], so that a wrong path is reported at startup.
	if err := writeWithRetry(ctx, w, nil, onResult); err != nil {
		return err
	}
	for after := int64(0); ; {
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

func writeWithRetry(ctx context.Context, w io.Writer, data []byte, onResult func(error)) error {
	for {
		watchdog := time.AfterFunc(blockedAfter, func() { onResult(errBlocked) })
		n, err := w.Write(data)
		watchdog.Stop()
		onResult(err)
		if err == nil || ctx.Err() != nil {
			return err
		}
		data = data[n:] // the reader of a pipe has already received this part
		select {
		case <-ctx.Done():
		case <-time.After(writeRetryDelay):
		}
	}
}
