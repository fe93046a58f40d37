// Package reporttest decodes reports in tests, and validates them against the
// published JSON Schema.
package reporttest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/google/jsonschema-go/jsonschema"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/report"
)

var loadSchema = sync.OnceValues(func() (*jsonschema.Resolved, error) {
	var schema jsonschema.Schema
	if err := json.Unmarshal(docs.ReportSchema, &schema); err != nil {
		return nil, err
	}
	return schema.Resolve(nil)
})

// Parse decodes data, which must be exactly one report that is valid according
// to the published schema. It is stricter than the schema in that it also rejects
// unknown fields, and reports whose status contradicts their reasons.
func Parse(data []byte) (*report.Report, error) {
	schema, err := loadSchema()
	if err != nil {
		return nil, fmt.Errorf("load the report schema: %w", err)
	}
	var instance any
	if err := json.Unmarshal(data, &instance); err != nil {
		return nil, fmt.Errorf("report is not valid JSON: %w", err)
	}
	if err := schema.Validate(instance); err != nil {
		return nil, fmt.Errorf("report does not match the schema: %w", err)
	}

	var r report.Report
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&r); err != nil {
		return nil, fmt.Errorf("decode report: %w", err)
	}

	hasReasons := len(r.InconclusiveReasons) > 0
	switch {
	case r.Summary == "":
		return nil, errors.New("report has no summary")
	case r.Status == report.StatusInconclusive && !hasReasons:
		return nil, errors.New("inconclusive report has no reason")
	case !r.Status.IsPass() && r.HasNotice(report.CodeSnapshotUnreadable):
		// The reason says what to do, so no step is needed.
	case !r.Status.IsPass() && len(r.NextSteps) == 0 && (r.Scan != nil || r.Monitoring != nil) && r.LostWrites == nil:
		return nil, errors.New("report is not a pass, but has no next step")
	case r.Status.IsPass() && hasReasons:
		return nil, errors.New("consistent report has an inconclusive reason")
	}
	return &r, nil
}

// Decode is like [Parse], but fails the test if the report is invalid.
func Decode[T ~string | ~[]byte](t testing.TB, data T) *report.Report {
	t.Helper()
	r, err := Parse([]byte(data))
	if err != nil {
		t.Fatalf("%v\n%s", err, data)
	}
	return r
}
