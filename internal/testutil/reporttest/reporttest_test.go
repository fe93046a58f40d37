package reporttest

import (
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

func TestParse_RejectsInvalidReports(t *testing.T) {
	r := report.New(time.Now())
	r.Summary = "nothing differs"
	r.Warn(report.Noticef(report.CodeEmptyCluster, "The cluster has no keys."))
	valid := string(report.JSONLine(r))
	Decode(t, valid)

	for name, edit := range map[string]struct{ old, replacement string }{
		"null array":     {`"members":[]`, `"members":null`},
		"missing array":  {`"differences":[],`, ``},
		"unknown code":   {`empty_cluster`, `other`},
		"unknown field":  {`"members":[]`, `"members":[],"other":1`},
		"other version":  {`report/v1`, `report/v2`},
		"missing reason": {`"consistent"`, `"inconclusive"`},
		"trailing text":  {"\n", "\nCONSISTENT"},
	} {
		if _, err := Parse([]byte(strings.Replace(valid, edit.old, edit.replacement, 1))); err == nil {
			t.Errorf("%s: Parse accepted the report", name)
		}
	}
}
