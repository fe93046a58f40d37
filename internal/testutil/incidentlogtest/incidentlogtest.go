// Package incidentlogtest validates the lines of the divergence log.
package incidentlogtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/shadow/incident"
)

// maxLineBytes is the documented limit on the size of a line.
const maxLineBytes = 8000

// FieldTypes maps the JSON path of each event field to its type. A field
// must always have the same type, because Elasticsearch rejects a document in
// which it has another.
var FieldTypes = func() map[string]string {
	types := map[string]string{
		"schema":             "string",
		"seq":                "number",
		"time":               "time",
		"synced":             "bool",
		"level":              "string",
		"event":              "string",
		"reason":             "string",
		"message":            "string",
		"cluster_id":         "string",
		"cluster_name":       "string",
		"opened":             "time",
		"next":               "string",
		"members[].name":     "string",
		"members[].id":       "string",
		"members[].at_least": "bool",
		"keys[].key":         "string",
		"keys[].key_base64":  "string",
		"keys[].differs":     "string",
		"keys[].members[]":   "string",
		"timeline[].time":    "time",
		"timeline[].message": "string",
	}
	for c := range incident.NumCategories {
		types["members[]."+c.String()] = "number"
	}
	return types
}()

var (
	// Timestamps have a fixed width, so that they can be compared as strings.
	timestampPattern = regexp.MustCompile(`^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$`)
	integerPattern   = regexp.MustCompile(`^-?\d+$`)
)

// A Fataler is the part of the interface that testing.T and rapid.T share.
type Fataler interface {
	Fatalf(format string, args ...any)
}

// RequireValidLine fails the test unless an encoded event can pass through
// common log pipelines intact. CRI-O splits lines at 8 KiB, containerd and
// Docker split them at 16 KiB, and Fluent Bit stops reading a file at a line of
// more than 32 KiB. A field that changes its type, or whose name log agents use
// for Pod metadata, is dropped or causes the entire line to be rejected.
func RequireValidLine(t Fataler, line []byte) {
	if len(line) >= maxLineBytes || bytes.IndexByte(line, '\n') != len(line)-1 || !utf8.Valid(line) {
		t.Fatalf("got %d bytes, want one line of valid UTF-8 below %d bytes: %q", len(line), maxLineBytes, line)
	}

	decoder := json.NewDecoder(bytes.NewReader(line))
	decoder.UseNumber()
	var fields map[string]any
	if err := decoder.Decode(&fields); err != nil {
		t.Fatalf("%v: %s", err, line)
	}

	for _, name := range []string{"kubernetes", "host", "log", "stream", "source", "cluster", "labels", "tags"} {
		if _, exists := fields[name]; exists {
			t.Fatalf("field %s collides with the Pod metadata that log agents add: %s", name, line)
		}
	}
	for _, name := range []string{"members", "keys", "timeline"} {
		if _, isArray := fields[name].([]any); !isArray {
			t.Fatalf("field %s is not an array: %s", name, line)
		}
	}
	requireFieldTypes(t, "", fields, line)
}

// requireFieldTypes fails the test unless the decoded JSON value at path, and
// everything within it, has the type that FieldTypes specifies.
func requireFieldTypes(t Fataler, path string, value any, line []byte) {
	gotType := fmt.Sprintf("%T", value)
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			requireFieldTypes(t, strings.TrimPrefix(path+"."+name, "."), field, line)
		}
		return
	case []any:
		for _, element := range value {
			requireFieldTypes(t, path+"[]", element, line)
		}
		return
	case json.Number:
		if integerPattern.MatchString(value.String()) {
			gotType = "number"
		}
	case string:
		if timestampPattern.MatchString(value) && FieldTypes[path] == "time" {
			gotType = "time"
		}
	}
	if wantType := FieldTypes[path]; gotType != wantType {
		t.Fatalf("field %s has type %q, want %q: %s", path, gotType, wantType, line)
	}
}
