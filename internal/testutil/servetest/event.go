package servetest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"unicode/utf8"

	"github.com/google/jsonschema-go/jsonschema"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

// maxLineBytes is the documented limit on the size of a line.
const maxLineBytes = 8000

var loadSchema = sync.OnceValues(func() (*jsonschema.Resolved, error) {
	var schema jsonschema.Schema
	if err := json.Unmarshal(docs.EventSchema, &schema); err != nil {
		return nil, err
	}
	return schema.Resolve(nil)
})

// A Fataler can fail a test. Both *testing.T and *rapid.T implement it.
type Fataler interface {
	Fatalf(format string, args ...any)
}

// DecodeEvent is like [ParseEvent], but fails the test if the line is
// invalid.
func DecodeEvent(t Fataler, line []byte) *divergencelog.Event {
	event, err := ParseEvent(line)
	if err != nil {
		t.Fatalf("%v: %s", err, line)
	}
	return event
}

// ParseEvent decodes a newline-terminated event. It returns an error unless the
// event matches the published schema, has no unknown fields, has the fields that
// its type requires, and can pass through common log pipelines intact.
//
// CRI-O splits lines at 8 KiB, containerd and Docker split them at 16 KiB, and
// Fluent Bit stops reading a file at a line of more than 32 KiB. A field whose
// name log agents use for Pod metadata is dropped or causes the entire line to be
// rejected.
func ParseEvent(line []byte) (*divergencelog.Event, error) {
	if len(line) >= maxLineBytes || bytes.IndexByte(line, '\n') != len(line)-1 || !utf8.Valid(line) {
		return nil, fmt.Errorf("got %d bytes, want one line of valid UTF-8 below %d bytes", len(line), maxLineBytes)
	}

	event, decoder := &divergencelog.Event{}, json.NewDecoder(bytes.NewReader(line))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(event); err != nil {
		return nil, err
	}

	var fields map[string]any
	if err := json.Unmarshal(line, &fields); err != nil {
		return nil, err
	}
	schema, err := loadSchema()
	if err != nil {
		return nil, fmt.Errorf("load the event schema: %w", err)
	}
	if err := schema.Validate(fields); err != nil {
		return nil, fmt.Errorf("event does not match the schema: %w", err)
	}

	for _, name := range []string{"kubernetes", "host", "log", "stream", "source", "labels", "tags"} {
		if _, exists := fields[name]; exists {
			return nil, fmt.Errorf("field %s collides with the Pod metadata that log agents add", name)
		}
	}
	return event, checkEventFields(event)
}

// checkEventFields returns an error if the fields of an event do not fit its type.
func checkEventFields(e *divergencelog.Event) error {
	isFinding := e.Type == divergencelog.Divergence
	isResetAfterDrain := e.Type == divergencelog.WatchesReset && e.Member != ""
	switch {
	case e.Seq <= 0 || e.Type == "" || e.Summary == "":
		return errors.New("event has no sequence number, type or summary")
	case (e.Incident != "") != (isFinding || e.Type == divergencelog.Opened || e.Type == divergencelog.Resolved ||
		e.Type == divergencelog.Drained || isResetAfterDrain):
		return fmt.Errorf("%s event has the incident %q", e.Type, e.Incident)
	case isFinding != (e.Kind != "" && e.Divergent != nil && len(e.Groups) > 1):
		return errors.New("divergence events, and no others, must have a kind, divergent members and groups")
	case (e.Guarantee != "") != (e.Type == divergencelog.Violation):
		return errors.New("violation events, and no others, must have a guarantee")
	}
	return nil
}
