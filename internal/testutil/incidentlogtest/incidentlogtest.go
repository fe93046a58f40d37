// Package incidentlogtest validates the lines of the divergence log.
package incidentlogtest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// maxLineBytes is the documented limit on the size of a line.
const maxLineBytes = 8000

// A Fataler is the part of the interface that testing.T and rapid.T share.
type Fataler interface {
	Fatalf(format string, args ...any)
}

// RequireValidLine is like [ParseLine], but fails the test if the line is
// invalid.
func RequireValidLine(t Fataler, line []byte) *report.Report {
	event, err := ParseLine(line)
	if err != nil {
		t.Fatalf("%v: %s", err, line)
	}
	return event
}

// ParseLine decodes a newline-terminated event. It returns an error unless the
// event is a valid report, has the fields that its type requires, and can pass
// through common log pipelines intact.
//
// CRI-O splits lines at 8 KiB, containerd and Docker split them at 16 KiB, and
// Fluent Bit stops reading a file at a line of more than 32 KiB. A field whose
// name log agents use for Pod metadata is dropped or causes the entire line to be
// rejected.
func ParseLine(line []byte) (*report.Report, error) {
	if len(line) >= maxLineBytes || bytes.IndexByte(line, '\n') != len(line)-1 || !utf8.Valid(line) {
		return nil, fmt.Errorf("got %d bytes, want one line of valid UTF-8 below %d bytes", len(line), maxLineBytes)
	}
	event, err := reporttest.Parse(line)
	if err != nil {
		return nil, err
	}

	var fields map[string]json.RawMessage
	if err := json.Unmarshal(line, &fields); err != nil {
		return nil, err
	}
	for _, name := range []string{"kubernetes", "host", "log", "stream", "source", "labels", "tags"} {
		if _, exists := fields[name]; exists {
			return nil, fmt.Errorf("field %s collides with the Pod metadata that log agents add", name)
		}
	}
	return event, checkEventFields(event)
}

// checkEventFields returns an error if the type, status and incident of an event
// contradict each other.
func checkEventFields(e *report.Report) error {
	isOpen := e.Event == report.EventOpened || e.Event == report.EventUpdated
	switch {
	case e.DivergenceLogSeq <= 0 || e.Event == "":
		return errors.New("event has no sequence number or no type")
	case isOpen != (e.Status == report.StatusDivergent):
		return fmt.Errorf("%s event has the status %s", e.Event, e.Status)
	case (e.Violation != nil) != (e.Event == report.EventViolation):
		return errors.New("violation events, and no others, must have a violation")
	case (e.Incident == nil) != (e.Event == report.EventVerified || e.Event == report.EventViolation):
		return errors.New("every event except verified and violation must have an incident")
	case e.Incident == nil:
		return nil
	case isOpen != (e.Incident.Resolution == ""):
		return fmt.Errorf("%s event has the resolution %q", e.Event, e.Incident.Resolution)
	case e.Incident.Resolution == report.ResolutionAbandoned && e.Status != report.StatusInconclusive:
		return errors.New("abandoned incident is not inconclusive")
	}
	return nil
}
