package harness

import (
	"bytes"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// StatusReport returns the report that p serves at /v1/status, and fails the test
// if it does not match the schema.
func StatusReport(t testing.TB, p *parallax.Process) *report.Report {
	t.Helper()
	return reporttest.Decode(t, HTTPGet(t, p.AdminURL+"/v1/status", nil))
}

// validateReports fails the test if body, which the admin API served at path,
// contains an invalid report or event.
func validateReports(t testing.TB, path string, body []byte) {
	t.Helper()
	switch path {
	case "/v1/status":
		reporttest.Decode(t, body)
	case "/v1/log":
		for line := range bytes.Lines(body) {
			servetest.DecodeEvent(t, line)
		}
	}
}
