package parallax

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// A Record is one line of the divergence log that Parallax writes to stdout.
type Record struct {
	Raw        json.RawMessage
	ReceivedAt time.Time // when this process read the line

	event IncidentEvent
}

// Records returns all records that have been received so far. It omits verified
// and violation events, so it is empty for a cluster that has never been
// reported as divergent.
func (p *Process) Records() []Record {
	records, _ := p.records.recordsFrom(0)
	return records
}

// WaitRecord returns the first past or future record for which match returns
// true. It returns an error if ctx is done or Parallax exits before there is
// one.
func (p *Process) WaitRecord(ctx context.Context, match func(Record) bool) (Record, error) {
	numChecked := 0
	for {
		// Check for an exit before fetching the records, so that a record
		// written just before the exit is not missed.
		exited := !p.Running()
		records, appended := p.records.recordsFrom(numChecked)
		for _, r := range records {
			if match(r) {
				return r, nil
			}
		}
		numChecked += len(records)
		if exited {
			return Record{}, fmt.Errorf("parallax exited (%s); none of %d records matches", p.State(), numChecked)
		}

		select {
		case <-ctx.Done():
			return Record{}, fmt.Errorf("none of %d records matches: %w", numChecked, ctx.Err())
		case <-p.Done():
		case <-appended:
		}
	}
}

// A recordCollector is an io.Writer that parses Parallax's stdout into records. mu guards all
// fields.
type recordCollector struct {
	mu          sync.Mutex
	partialLine []byte // data received after the last newline
	records     []Record
	violations  []Record
	parseErrs   []error
	appended    chan struct{} // closed and replaced whenever a record is appended
}

func newRecordCollector() *recordCollector {
	return &recordCollector{appended: make(chan struct{})}
}

// Write parses each complete line as a record. It never fails; lines that are
// not valid events are reported by checkWellFormed.
func (c *recordCollector) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.partialLine = append(c.partialLine, b...)
	for {
		line, rest, complete := bytes.Cut(c.partialLine, []byte("\n"))
		if !complete {
			return len(b), nil
		}
		record := Record{Raw: bytes.Clone(line), ReceivedAt: time.Now()}
		c.partialLine = rest

		event, err := servetest.ParseEvent(append(bytes.Clone(line), '\n'))
		if err != nil {
			c.parseErrs = append(c.parseErrs, fmt.Errorf("invalid record on stdout: %q: %w", line, err))
			continue
		}
		if event.Type == divergencelog.Verified {
			continue
		}

		record.event = IncidentEvent{*event}
		if event.Type == divergencelog.Violation {
			c.violations = append(c.violations, record)
			continue
		}
		c.records = append(c.records, record)
		close(c.appended)
		c.appended = make(chan struct{})
	}
}

// recordsFrom returns a copy of the records starting at index i, and a channel
// that is closed when the next record is appended.
func (c *recordCollector) recordsFrom(i int) ([]Record, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return append([]Record(nil), c.records[i:]...), c.appended
}

// checkWellFormed returns an error if stdout contained anything but records.
// The last line may be incomplete if the process was killed.
func (c *recordCollector) checkWellFormed(killed bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	errs := c.parseErrs
	if len(c.partialLine) > 0 && !killed {
		errs = append(errs, fmt.Errorf("stdout ends with an incomplete line: %q", c.partialLine))
	}
	return errors.Join(errs...)
}

// tailRecordsFile polls file for new data and passes it to the record
// collector, until Parallax has exited and the whole file has been read. It
// uses ReadAt, because the file offset is shared with the child process.
func (p *Process) tailRecordsFile(file *os.File) {
	defer file.Close()
	ticker := time.NewTicker(time.Millisecond)
	defer ticker.Stop()

	buf := make([]byte, 64<<10)
	var offset int64
	for {
		// Check for an exit before reading, so that the last line is not
		// missed.
		exited := !p.Running()
		n, err := file.ReadAt(buf, offset)
		offset += int64(n)
		_, _ = p.records.Write(buf[:n])
		if n == 0 && (exited || err != io.EOF) {
			return
		}

		select {
		case <-p.Done():
		case <-ticker.C:
		}
	}
}
