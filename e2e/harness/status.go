package harness

import (
	"testing"

	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// StatusReport returns the report that p serves at /v1/status, and fails the test
// if it does not match the schema.
func StatusReport(t *testing.T, p *parallax.Process) *report.Report {
	t.Helper()
	return reporttest.Decode(t, HTTPGet(t, p.AdminURL+"/v1/status", nil))
}
