package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/disk"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestEventLog_SurvivesFullDisk fills the disk that holds --state-dir and
// --divergence-log, and later frees it. While the disk is full, Parallax must
// keep serving clients and publishing events, and must report that it cannot
// write. It must write the incident and every line once there is space (the fault
// isolation guarantee in docs/design/guarantees.md).
func TestEventLog_SurvivesFullDisk(t *testing.T) {
	t.Parallel()
	c := startDivergentCluster(t, 2)
	d := newDisk(t, "size=256k")
	logPath := filepath.Join(d.Path, "divergence.jsonl")
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
		Flags: []string{"--state-dir=" + d.Path, "--divergence-log=" + logPath, "--scan-interval=0"}})
	writer := harness.StartWriter(t, p.ClientURL, 40)
	writer.AllowDisconnects(1)
	sub := subscribe(t, p.AdminURL)
	waitForGauges := func(want float64) {
		t.Helper()
		for _, name := range []string{"parallax_state_dir_writable", "parallax_divergence_log_writable"} {
			harness.Eventually(t, fmt.Sprint(name, " to be ", want), func() bool {
				return harness.SumMetric(t, p, name) == want
			})
		}
	}

	require.NoError(t, d.Fill())
	readUntilPublished(t, p, sub, divergentKey(0))
	waitForGauges(0)
	waitForStatus(t, p, string(report.CodeFileError))
	if text := readyz(t, p); !strings.Contains(text, "cannot write to "+d.Path) {
		t.Errorf("/readyz does not report the full disk:\n%s", text)
	}

	require.NoError(t, d.Free())
	waitForGauges(1)
	saved, err := os.ReadFile(filepath.Join(d.Path, "incident.json"))
	if id := sub.receivedEvents()[0].Incident; !bytes.Contains(saved, []byte(id)) {
		t.Errorf("incident %s was not saved: %s, %v", id, saved, err)
	}
	readUntilPublished(t, p, sub, divergentKey(1))
	harness.Eventually(t, "the file to contain every line", func() bool {
		written, _ := os.ReadFile(logPath)
		return bytes.Equal(written, harness.HTTPGet(t, p.AdminURL+"/v1/log", nil))
	})
	assertClientsUnaffected(t, writer)
	sub.assertSingleOpenIncident(t)
}

// readUntilPublished reads a divergent key through Parallax until the subscriber
// has received it. One read may not be enough, because sampling is best effort.
func readUntilPublished(t *testing.T, p *parallax.Process, s *eventSubscriber, key string) {
	t.Helper()
	client := harness.Connect(t, p.ClientURL)
	harness.Eventually(t, key+" in the streamed log", func() bool {
		_, err := client.Get(t.Context(), key)
		require.NoError(t, err)
		return slices.ContainsFunc(s.receivedEvents(), mentionsKey(key))
	})
}

// newDisk mounts a small file system with the given mount options, and removes
// it when the test ends.
func newDisk(t *testing.T, mountOptions string) *disk.Disk {
	t.Helper()
	d, err := disk.New(mountOptions)
	if errors.Is(err, disk.ErrUnsupported) {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	require.NoError(t, err)
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d
}
