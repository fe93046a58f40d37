package e2e

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/disk"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// TestEventLog_SurvivesFullDisk fills the disk that holds --data-dir and later
// frees it. While the disk is full, Parallax must keep serving clients and
// publishing events, and must report that the events are only in memory. It
// must write them to disk once there is space (the fault isolation and durable
// event log guarantees in docs/design/guarantees.md).
func TestEventLog_SurvivesFullDisk(t *testing.T) {
	c := cluster.StartT(t, cluster.Options{})
	var keys []string

	// The keys are long enough that two events do not fit in one disk block.
	for i := range 3 {
		keys = append(keys, divergentKey(i)+strings.Repeat("+", 900))
		if _, err := c.Put(t.Context(), keys[i], "v"); err != nil {
			t.Fatal(err)
		}
	}
	harness.EditDB(t, c, c.Members[1], func(db string) error { return fault.ChangeValues(db, "other", keys) })

	d := newDisk(t, "size=256k")
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
		Flags: []string{"--data-dir=" + d.Path, "--scrub-interval=0"}})
	writer := harness.StartWriter(t, p.ClientURL, 40)
	sub := subscribe(t, p.AdminURL)
	readUntilPublished(t, p, sub, keys[0])
	harness.Eventually(t, "the event to be written to disk", func() bool {
		return bytes.Contains(readEventLog(t, d.Path), []byte(keys[0]))
	})

	if err := d.Fill(); err != nil {
		t.Fatal(err)
	}
	readUntilPublished(t, p, sub, keys[1])
	harness.Eventually(t, "/readyz to report the full disk", func() bool {
		return strings.Contains(readyz(t, p), "in memory only")
	})
	if n := harness.SumMetric(t, p, "parallax_divergence_log_durable"); n != 0 {
		t.Errorf("parallax_divergence_log_durable is %v while the disk is full", n)
	}
	if text := readEventLog(t, d.Path); bytes.Contains(text, []byte(keys[1])) {
		t.Errorf("the event was written although the disk is full: %s", text)
	}
	if event := sub.waitForEvent(t, keys[1], mentionsKey(keys[1])); !event.HasNotice(report.CodeLogNotDurable) {
		t.Errorf("the unwritten event is not marked as unsynced: %s", event.raw)
	}

	if err := d.Free(); err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, "the event to be written to disk", func() bool {
		return bytes.Contains(readEventLog(t, d.Path), []byte(keys[1]))
	})
	harness.Eventually(t, "the log to be durable again", func() bool {
		return harness.SumMetric(t, p, "parallax_divergence_log_durable") == 1
	})
	readUntilReported(t, p, keys[2])
	assertClientsUnaffected(t, writer)
	sub.assertSingleOpenIncident(t)
}

// readUntilPublished reads a divergent key until Parallax reports it, and then
// waits for the subscriber to receive the event.
func readUntilPublished(t *testing.T, p *parallax.Process, s *eventSubscriber, key string) {
	t.Helper()
	readUntilReported(t, p, key)
	s.waitForEvent(t, key, mentionsKey(key))
}

// readUntilReported reads a divergent key through Parallax until Parallax
// reports it. One read may not be enough: on a busy machine a member can time
// out, which makes the check inconclusive.
func readUntilReported(t *testing.T, p *parallax.Process, key string) {
	t.Helper()
	client := harness.Connect(t, p.ClientURL)
	harness.Eventually(t, key, func() bool {
		if _, err := client.Get(t.Context(), key); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, _, err := p.WaitDivergentKey(ctx, key)
		return err == nil
	})
}

// readEventLog returns the contents of the divergence log in a data directory.
func readEventLog(t *testing.T, dir string) []byte {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(dir, "divergence-log", "state.json"))
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// newDisk mounts a small file system with the given mount options, and removes
// it when the test ends.
func newDisk(t *testing.T, mountOptions string) *disk.Disk {
	t.Helper()
	d, err := disk.New(mountOptions)
	if errors.Is(err, disk.ErrUnsupported) {
		testkit.MissingPrerequisite(t, "%v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d
}
