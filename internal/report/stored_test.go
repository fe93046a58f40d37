package report

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The files are the JSON output of "parallax status" and "parallax check" at commit 2501c833, during a real
// incident in which m2 was drained. Never edit them.
func TestReportV1_OpensWhole(t *testing.T) {
	for _, name := range []string{"status.json", "check.json"} {
		t.Run(name, func(t *testing.T) {
			r := testutil.DecodeWhole[Report](t, testutil.Must(os.ReadFile("testdata/v1/"+name)))
			assert.Equal(t, Schema, r.SchemaVersion, "a command refuses the status of a proxy with another version")
			assert.Equal(t, StatusDivergent, r.Status)
			require.Len(t, r.Members, 3)
			for _, m := range r.Members {
				assert.Equal(t, m.Name == "m2", m.Status == MemberDivergent, "%s is %s", m.Name, m.Status)
			}
		})
	}
}
