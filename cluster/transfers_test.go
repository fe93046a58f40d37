package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdtest"
)

// fakeMetricsServer provides the /metrics responses of members through
// Config.HTTPGet.
type fakeMetricsServer struct {
	mu        sync.Mutex
	bodyByURL map[string]string
	requests  int
}

func (f *fakeMetricsServer) httpGet(_ context.Context, url, path string) ([]byte, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.requests++
	body, ok := f.bodyByURL[url]
	if !ok || path != "/metrics" {
		return nil, errors.New("404")
	}
	return []byte(body), nil
}

func (f *fakeMetricsServer) numRequests() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.requests
}

// setMetrics sets the member's response. startTime is in Unix seconds. If
// series is not empty, the response includes that snapshot counter with the
// value count; the prefix "etcd_network_snapshot_" is added.
func (f *fakeMetricsServer) setMetrics(fake *etcdtest.Member, startTime int, series string, count int) {
	body := serverIDMetric(fake.ID)
	body += fmt.Sprintf("# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds %d\n", startTime)
	if series != "" {
		name, _, _ := strings.Cut(series, "{")
		body += fmt.Sprintf("# TYPE etcd_network_snapshot_%s counter\netcd_network_snapshot_%s %d\n",
			name, series, count)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.bodyByURL[fake.URL] = body
}

// serverIDMetric returns the lines by which /metrics identifies its member.
func serverIDMetric(id quorum.MemberID) string {
	return fmt.Sprintf("# TYPE etcd_server_id gauge\netcd_server_id{server_id=\"%s\"} 1\n", id)
}

func TestSnapshotTransfers_ReadsCounters(t *testing.T) {
	c := etcdtest.Start(t, 3, 7)
	metrics := &fakeMetricsServer{bodyByURL: map[string]string{}}
	for _, fake := range c.Members[:2] {
		metrics.setMetrics(fake, 1000, "", 0)
	}
	metrics.bodyByURL[c.Members[2].URL] = serverIDMetric(3) // no start time, as on a system without /proc
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), HTTPGet: metrics.httpGet})
	waitForMembers(t, tracker, 3)

	// Probing alone, as with --shadow=false, does not read /metrics.
	if n := metrics.numRequests(); n > 0 {
		t.Errorf("/metrics was read %d times before any caller needed it", n)
	}
	history := tracker.SnapshotTransfers(t.Context())
	if since := history.CountedSince; len(history.Transfers) > 0 || since[1].Unix() != 1000 || !since[3].IsZero() {
		t.Fatalf("got %+v, want no transfers, and start times of 1000 and zero for members 1 and 3", history)
	}

	for numSent, want := range [][]quorum.SnapshotTransfer{nil, {{From: 1, To: 3}}} {
		metrics.setMetrics(c.Members[0], 1000, `send_success{To="3"}`, numSent)
		if got := tracker.SnapshotTransfers(t.Context()).Transfers; !slices.Equal(got, want) {
			t.Errorf("with a count of %d, transfers = %+v, want %+v", numSent, got, want)
		}
	}
}

// Most lines of /metrics are skipped. An invalid response must still be
// rejected instead of being read as "no transfers".
func TestSnapshotTransfers_RejectsInvalidMetrics(t *testing.T) {
	c := etcdtest.Start(t, 5, 7)
	metrics := &fakeMetricsServer{bodyByURL: map[string]string{
		c.Members[0].URL: "a 1\n" + serverIDMetric(1) + "c 3\n",    // valid
		c.Members[1].URL: "a 1\n" + serverIDMetric(2) + "c{cut=",   // truncated
		c.Members[2].URL: "<html>\n" + serverIDMetric(3) + "c 3\n", // wrong format
		c.Members[3].URL: "a 1\nb 2\nc 3\n",                        // from another program
		c.Members[4].URL: serverIDMetric(1),                        // from another member
	}}
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), HTTPGet: metrics.httpGet})
	waitForMembers(t, tracker, 5)

	got := tracker.SnapshotTransfers(t.Context()).CountedSince
	if _, ok := got[1]; !ok || len(got) != 1 {
		t.Errorf("CountedSince = %v, want only member 1", got)
	}
}

func TestSnapshotTransfers_SkipsUnreadableCountersAndRetries(t *testing.T) {
	c := etcdtest.Start(t, 3, 7)
	c.Members[0].Update(func(m *etcdtest.Member) { m.NoMetrics = true })
	c.Members[1].Update(func(m *etcdtest.Member) { m.MetricsResponse = "HTTP/1.1 503 Unavailable\r\n\r\n" })
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitForMembers(t, tracker, 3)
	waitFor(t, "only the third member's counters to be read", func() bool {
		return len(tracker.SnapshotTransfers(t.Context()).CountedSince) == 1
	})

	c.Members[1].Update(func(m *etcdtest.Member) { m.MetricsResponse, m.SnapshotsFrom = "", []quorum.MemberID{1} })
	waitFor(t, "the transfer from 1 to 2", func() bool {
		got := tracker.SnapshotTransfers(t.Context()).Transfers
		return len(got) == 1 && got[0].From == 1 && got[0].To == 2
	})
}
