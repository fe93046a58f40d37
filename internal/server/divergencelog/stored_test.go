package divergencelog_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The file is the log of a real proxy at commit 2501c833. Never edit it. The cluster was restored from a
// snapshot. Then m2 lost a lease, and skipped two writes.
func TestLogV1_OpensWhole(t *testing.T) {
	var types []divergencelog.EventType
	for line := range bytes.Lines(testutil.Must(os.ReadFile("testdata/v1/divergence.jsonl"))) {
		types = append(types, testutil.DecodeWhole[divergencelog.Event](t, line).Type)
	}
	assert.Equal(t, []divergencelog.EventType{
		divergencelog.Verified, divergencelog.Violation, divergencelog.Opened, divergencelog.Divergence,
		divergencelog.Divergence, divergencelog.Drained, divergencelog.WatchesReset, divergencelog.Divergence,
		divergencelog.Divergence,
	}, types)
}
