// Package eventlog implements the divergence log. It assigns sequence numbers
// to lines of JSON, serves them over HTTP, and persists the newest one if a
// data directory is configured.
//
// Each line must describe the writer's complete state, so that a reader that
// misses a line loses nothing. The newest line is saved in one file with its
// sequence number and with the state from which the writer resumes. A process
// recovers them when it acquires the data directory, either at startup or when
// the previous process exits.
//
// The log has these properties:
//
//   - Sequence numbers increase and never repeat. Each is the current Unix time
//     in milliseconds, or the previous number plus one if that is higher.
//   - A line is normally synced to disk before readers can see it. If the disk
//     fails or takes more than a second, the line is published anyway and
//     marked as not synced, and the write is retried later.
//   - Only one process at a time holds the lock on the data directory. Any
//     other serves its lines from memory until it acquires the lock.
//   - Recent lines are kept in memory, so readers never wait for the disk.
//
// Stream-only lines are the exception to all of this. They do not describe the
// writer's state, and are only copied to the output. See
// [Log.AppendStreamOnly].
package eventlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sort"
	"sync"
	"time"
)

// Options configures a [Log].
type Options struct {
	// Dir is Parallax's data directory. If empty, lines are kept only in memory.
	Dir string

	// Schema identifies the format of the lines and of the writer's state. A
	// state file that has a different schema is left untouched.
	Schema string

	// OnRecover, if non-nil, is called with the saved line and state when the
	// log acquires a data directory that has them.
	OnRecover func(line, state []byte)

	// OnDamaged, if non-nil, is called when the log acquires a data directory
	// whose state file is damaged. The log continues as if there were no file,
	// and replaces it with the next line.
	OnDamaged func(error)

	// OnError, if non-nil, is called with an error when lines can no longer be
	// persisted, and with nil when they can be persisted again.
	OnError func(error)

	// These fields are overridden in tests; New sets the defaults.
	storage          storage
	maxBufferedBytes int
}

const (
	// defaultMaxBufferedBytes limits the total size of the recent lines that are
	// kept in memory.
	defaultMaxBufferedBytes = 4 << 20

	// maxStreamOnlyLines limits the number of lines that [Log.AppendStreamOnly]
	// queues for [Log.StreamTo]. At the limit, the oldest line is dropped.
	maxStreamOnlyLines = 256

	// syncTimeout is how long Append waits for the disk before it publishes a
	// line as not synced.
	syncTimeout = time.Second

	// The delay before a failed write is retried doubles from minRetryDelay up
	// to maxRetryDelay.
	minRetryDelay = 500 * time.Millisecond
	maxRetryDelay = 32 * time.Second
)

// A Log is a sequence of numbered JSON lines. Its methods are safe for
// concurrent use.
type Log struct {
	opts        Options
	ownsStorage bool          // this process holds the storage lock; accessed only by Run
	saveCh      chan struct{} // holds a value when Run should attempt a save
	readerSlots chan struct{} // semaphore that limits concurrent HTTP readers
	stopped     chan struct{} // closed when Run has shut down
	reopenCh    chan struct{} // holds a value when StreamTo should reopen its file

	// appendMu serializes calls to Append, including their waits for the disk.
	appendMu sync.Mutex

	// mu guards the following fields. It is never held during I/O.
	mu                 sync.Mutex
	entries            []entry       // recent lines, in order of sequence number
	bufferedBytes      int           // total size of the lines in entries
	streamOnlyEntries  []entry       // lines queued for StreamTo only, never saved or served over HTTP
	lastSeq            int64         // highest sequence number that has been assigned
	lastReadableSeq    int64         // highest sequence number that readers may see
	syncedSeq          int64         // sequence number of the line on disk
	previousProcessSeq int64         // sequence number of the line that was recovered from disk
	saveErr            error         // why the newest line could not be persisted, or nil
	nextSaveDone       chan struct{} // closed when the next save attempt has finished
	published          chan struct{} // closed and replaced when there is a new line to read
}

// An entry is one line of the log together with its sequence number.
type entry struct {
	seq  int64
	line []byte
	// stateForNextProcess is the state that was passed to [Log.Append] to be saved
	// with the line. It is set to nil when the next entry is appended.
	stateForNextProcess []byte

	// unsyncedLine is the variant of line that is marked as not synced. Readers
	// receive it until this or a later line is on disk, and then it is set to
	// nil.
	unsyncedLine []byte
}

// New returns an empty Log. [Log.Run] recovers the saved line, if there is one.
func New(opts Options) *Log {
	if opts.OnRecover == nil {
		opts.OnRecover = func(_, _ []byte) {}
	}
	if opts.OnDamaged == nil {
		opts.OnDamaged = func(error) {}
	}
	if opts.OnError == nil {
		opts.OnError = func(error) {}
	}
	if opts.storage == nil {
		opts.storage = &dirStorage{dir: filepath.Join(opts.Dir, subdirName)}
	}
	opts.maxBufferedBytes = cmp.Or(opts.maxBufferedBytes, defaultMaxBufferedBytes)

	return &Log{
		opts:         opts,
		saveCh:       make(chan struct{}, 1),
		readerSlots:  make(chan struct{}, maxReaders),
		stopped:      make(chan struct{}),
		reopenCh:     make(chan struct{}, 1),
		nextSaveDone: make(chan struct{}),
		published:    make(chan struct{}),
	}
}

// Append adds a line and returns its sequence number. It returns once readers
// can see the line, which is when saving it has succeeded, failed or timed out.
//
// encode must return the newline-terminated line for a sequence number. If the
// log has a data directory, encode is called a second time with synced set to
// false, to obtain the variant that readers see until the line is on disk.
//
// state is saved with the line and is passed to [Options.OnRecover] in the next
// process. It must be valid JSON or nil, and is never shown to readers.
func (l *Log) Append(encode func(seq int64, synced bool) []byte, state []byte) (seq int64) {
	l.appendMu.Lock()
	defer l.appendMu.Unlock()

	// Wait for the saved line to be recovered, so that the new sequence number
	// is higher than its number even if the clock was set back. Once that has
	// happened, there is nothing to write and this does not touch the disk.
	l.requestSaveAndWait()

	l.mu.Lock()
	seq = max(l.lastSeq+1, time.Now().UnixMilli())
	e := entry{seq: seq, line: encode(seq, true), stateForNextProcess: state}
	if l.opts.Dir != "" {
		e.unsyncedLine = encode(seq, false)
	}
	if n := len(l.entries); n > 0 {
		l.entries[n-1].stateForNextProcess = nil
	}
	l.lastSeq = seq
	l.entries = append(l.entries, e)
	l.bufferedBytes += len(e.line)
	l.evictOldEntries()
	l.mu.Unlock()

	l.requestSaveAndWait()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.publish(seq)
	return seq
}

// AppendStreamOnly adds a line that only [Log.StreamTo] receives, in order with
// the other lines. It is neither saved nor served over HTTP, and has a separate
// buffer, so it never displaces a line that was passed to [Log.Append]. If the
// output falls far behind, the oldest stream-only lines are dropped.
//
// Like Append, it can wait for the disk. encode is called once, with synced set
// to true. Because the sequence number is not saved, a later process can reuse
// it if the clock is set back.
func (l *Log) AppendStreamOnly(encode func(seq int64, synced bool) []byte) {
	l.appendMu.Lock()
	defer l.appendMu.Unlock()
	// As in Append, wait until the line that the previous process saved has been
	// recovered, so that the new sequence number is higher than that line's.
	l.requestSaveAndWait()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastSeq = max(l.lastSeq+1, time.Now().UnixMilli())
	if len(l.streamOnlyEntries) == maxStreamOnlyLines {
		l.streamOnlyEntries = slices.Delete(l.streamOnlyEntries, 0, 1)
	}
	l.streamOnlyEntries = append(l.streamOnlyEntries, entry{seq: l.lastSeq, line: encode(l.lastSeq, true)})
	l.wakeReaders()
}

// requestSaveAndWait wakes up Run to save the newest line, and waits for that
// attempt. So that a bad disk cannot delay events, it waits for at most
// syncTimeout, and not at all while saves are failing.
func (l *Log) requestSaveAndWait() {
	l.mu.Lock()
	saveDone := l.nextSaveDone
	l.mu.Unlock()

	select {
	case l.saveCh <- struct{}{}:
	default:
	}
	if l.opts.Dir == "" || l.Err() != nil {
		return
	}

	timer := time.NewTimer(syncTimeout)
	defer timer.Stop()
	select {
	case <-saveDone:
	case <-l.stopped: // Run will not save anything else
	case <-timer.C:
		l.recordSaveResult(saveDone, false,
			fmt.Errorf("writing to %s timed out after %v; check whether its disk is working", l.opts.Dir, syncTimeout))
	}
}

// publish makes all lines up to seq visible to readers. The caller must hold
// l.mu.
func (l *Log) publish(seq int64) {
	if seq > l.lastReadableSeq {
		l.lastReadableSeq = seq
		l.wakeReaders()
	}
}

// wakeReaders signals that there is a new line. The caller must hold l.mu.
func (l *Log) wakeReaders() {
	close(l.published)
	l.published = make(chan struct{})
}

// evictOldEntries drops the oldest entries until the rest fit into the buffer.
// It always keeps the newest one. The caller must hold l.mu.
func (l *Log) evictOldEntries() {
	for len(l.entries) > 1 && l.bufferedBytes > l.opts.maxBufferedBytes {
		l.bufferedBytes -= len(l.entries[0].line)
		l.entries[0] = entry{} // the backing array would otherwise keep the line alive
		l.entries = l.entries[1:]
	}
}

// Since returns the buffered lines whose sequence numbers are greater than seq,
// or only the newest line if seq is negative. It also returns the value of seq
// for the next call, and a channel that is closed when more lines are
// available.
func (l *Log) Since(seq int64) (lines [][]byte, lastSeq int64, more <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	entries, lastSeq := l.entriesSince(seq)
	return linesWithSyncStatus(entries), lastSeq, l.published
}

// entriesSince returns the entries of the lines that [Log.Since] returns, and
// the value of seq for the next call. The caller must hold l.mu for as long as
// it uses the entries.
func (l *Log) entriesSince(seq int64) (entries []entry, lastSeq int64) {
	end := l.indexAfter(l.lastReadableSeq)
	start := min(l.indexAfter(seq), end)
	if seq < 0 {
		start = max(0, end-1)
	}
	if start < end {
		seq = l.entries[end-1].seq
	}
	return l.entries[start:end], max(seq, 0)
}

// linesWithSyncStatus returns the line that readers receive for each entry.
// Until the entry or a later one has been synced to disk, that is the variant
// of the line that is marked as not synced, if the entry has one.
func linesWithSyncStatus(entries []entry) (lines [][]byte) {
	for _, e := range entries {
		if e.unsyncedLine != nil {
			lines = append(lines, e.unsyncedLine)
		} else {
			lines = append(lines, e.line)
		}
	}
	return lines
}

// indexAfter returns the index of the first entry whose sequence number is
// greater than seq. The caller must hold l.mu.
func (l *Log) indexAfter(seq int64) int {
	return sort.Search(len(l.entries), func(i int) bool { return l.entries[i].seq > seq })
}

// Err returns the error that currently prevents lines from being persisted. It
// returns nil if there is none, or if no data directory is configured.
func (l *Log) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.saveErr
}

// recordSaveResult stores the result of a save attempt, and calls OnError if
// saving has started or stopped failing. If finished is true, it closes
// saveDone. Otherwise the attempt is still running and err is a timeout.
func (l *Log) recordSaveResult(saveDone chan struct{}, finished bool, err error) {
	l.mu.Lock()
	previous := l.saveErr
	if finished {
		close(saveDone)
	} else if isClosed(saveDone) {
		// The attempt finished just as the timer fired, so keep its result.
		err = previous
	}
	l.saveErr = err
	l.mu.Unlock()

	if (previous == nil) != (err == nil) {
		l.opts.OnError(err)
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Run acquires the data directory and persists appended lines until ctx is
// canceled. It then makes a final save attempt and returns its error. On the
// way out it releases the directory and ends all HTTP streams, so that a
// replacement process can take over both. Run blocks for as long as a disk
// operation does, even after ctx is canceled.
func (l *Log) Run(ctx context.Context) error {
	defer l.shutDown(ctx)
	if l.opts.Dir == "" {
		<-ctx.Done()
		return nil
	}

	retryDelay := minRetryDelay
	for {
		l.mu.Lock()
		saveDone := l.nextSaveDone
		l.nextSaveDone = make(chan struct{})
		l.mu.Unlock()

		err := l.saveNewest()
		l.recordSaveResult(saveDone, true, err)
		if ctx.Err() != nil {
			return err
		}

		// After a failure, wait for the retry timer and ignore new lines.
		var saveRequested <-chan struct{}
		var retry <-chan time.Time
		switch {
		case err == nil:
			saveRequested = l.saveCh
			retryDelay = minRetryDelay
		case errors.Is(err, errLocked):
			// The lock is usually held by a process that is about to exit, and
			// polling does not disturb it, so do not back off.
			retry = time.After(minRetryDelay)
		default:
			retry = time.After(retryDelay)
			retryDelay = min(2*retryDelay, maxRetryDelay)
		}
		select {
		case <-saveRequested:
		case <-retry:
		case <-ctx.Done():
		}
	}
}

// shutDown releases the storage and signals that Run has stopped.
func (l *Log) shutDown(ctx context.Context) {
	if ctx.Err() == nil {
		return // Run is panicking, and the caller will restart it
	}
	if l.ownsStorage {
		l.opts.storage.release()
	}
	close(l.stopped)
}

// saveNewest acquires the storage if necessary, and writes the newest line
// unless it is already on disk.
func (l *Log) saveNewest() error {
	if !l.ownsStorage {
		if err := l.acquireStorage(); err != nil {
			return err
		}
	}

	l.mu.Lock()
	var newest entry
	if n := len(l.entries); n > 0 {
		newest = l.entries[n-1]
	}
	syncedSeq := l.syncedSeq
	l.mu.Unlock()
	if newest.seq <= syncedSeq {
		return nil
	}

	content, err := encodeStateFile(newest, l.opts.Schema)
	if err != nil {
		return err
	}
	if err := l.opts.storage.write(content); err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			// The directory was deleted along with its lock file, so the next
			// attempt has to acquire it again.
			l.opts.storage.release()
			l.ownsStorage = false
		}
		return err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.syncedSeq = newest.seq
	for i := range l.entries[:l.indexAfter(newest.seq)] {
		l.entries[i].unsyncedLine = nil
	}
	return nil
}

// acquireStorage locks the storage and recovers the saved entry.
func (l *Log) acquireStorage() error {
	content, err := l.opts.storage.acquire()
	if err != nil {
		return err
	}
	recovered, err := decodeStateFile(content, l.opts.Schema)
	if err != nil {
		err = fmt.Errorf("%s: %w", filepath.Join(l.opts.Dir, subdirName, stateFileName), err)
	}
	if errors.Is(err, errUnrecognizedFile) {
		l.opts.storage.release()
		return err
	}

	l.ownsStorage = true
	if err != nil {
		l.opts.OnDamaged(err)
	}
	l.resumeAfter(recovered)
	return nil
}

// resumeAfter continues the log after the entry that was recovered from disk,
// which is zero if there was none. Buffered entries with lower sequence numbers
// are dropped, because the recovered entry describes a later state.
func (l *Log) resumeAfter(recovered entry) {
	l.mu.Lock()
	l.syncedSeq = recovered.seq
	l.previousProcessSeq = recovered.seq
	l.entries = l.entries[l.indexAfter(recovered.seq):]
	if recovered.seq > 0 {
		l.entries = slices.Concat([]entry{recovered}, l.entries)
	}
	l.bufferedBytes = 0
	for _, e := range l.entries {
		l.bufferedBytes += len(e.line)
	}
	l.lastSeq = max(l.lastSeq, recovered.seq)
	l.publish(recovered.seq)
	l.mu.Unlock()

	if recovered.seq > 0 {
		l.opts.OnRecover(recovered.line, recovered.stateForNextProcess)
	}
}
