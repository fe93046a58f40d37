package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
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
func (f *fakeMetricsServer) setMetrics(fake *membertest.Member, startTime int, series string, count int) {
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

func TestSnapshotTransfers_TracksTransfersAcrossMemberRestarts(t *testing.T) {
	c := membertest.Start(t, 3, 7)
	for _, fake := range c.Members {
		fake.Update(func(m *membertest.Member) { m.AppliedIndex, m.RaftIndex = 9, 9 })
	}
	metrics := &fakeMetricsServer{bodyByURL: map[string]string{}}
	for _, fake := range c.Members[:2] {
		metrics.setMetrics(fake, 1000, "", 0)
	}
	metrics.bodyByURL[c.Members[2].URL] = serverIDMetric(3) // no start time, as on a system without /proc
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), HTTPGet: metrics.httpGet})
	waitForMembers(t, tracker, 3)
	waitFor(t, "all members to be caught up", tracker.AllCaughtUp)

	// Probing alone, as with --shadow=false, does not read /metrics.
	if n := metrics.numRequests(); n > 0 {
		t.Errorf("/metrics was read %d times before any caller needed it", n)
	}
	if config := tracker.QuorumConfig(tracker.View()); len(config.VoterIDs) != 3 || config.Transfers != nil {
		t.Fatalf("QuorumConfig() = %+v, want three voters and no transfers", config)
	}
	start1, start3 := tracker.ProcessStartTime(1), tracker.ProcessStartTime(3)
	if start1.Unix() != 1000 || !start3.IsZero() {
		t.Fatalf("start times of members 1 and 3 = %v and %v, want Unix time 1000 and zero", start1, start3)
	}
	numRequests := 0
	waitFor(t, "reads of /metrics to stop while all members are caught up", func() bool {
		before := numRequests
		tracker.SnapshotTransfers()
		numRequests = metrics.numRequests()
		return numRequests == before
	})

	latestTransferIs := func(from, to quorum.MemberID) func() bool {
		return func() bool {
			transfers := tracker.SnapshotTransfers().Transfers
			last := len(transfers) - 1
			return last >= 0 && transfers[last].From == from && transfers[last].To == to
		}
	}
	waitForStartTimeOfMember1 := func(want int64) {
		waitFor(t, "the new start time to be read", func() bool {
			tracker.SnapshotTransfers()
			return tracker.ProcessStartTime(1).Unix() == want
		})
	}

	// The sender reports a transfer, which is retained after the sender restarts.
	metrics.setMetrics(c.Members[0], 1000, `send_success{To="3"}`, 1)
	c.Members[2].Restart(t)
	waitFor(t, "the transfer from 1 to 3", latestTransferIs(1, 3))
	metrics.setMetrics(c.Members[0], 2000, "", 0)
	c.Members[0].Restart(t)
	waitForStartTimeOfMember1(2000)
	if !latestTransferIs(1, 3)() {
		t.Error("the transfer was dropped when the sender restarted")
	}

	// A second transfer between the same members replaces the first.
	first := tracker.SnapshotTransfers().Transfers[0]
	metrics.setMetrics(c.Members[1], 1000, `receive_success{From="1"}`, 1)
	c.Members[1].Restart(t)
	waitFor(t, "the transfer from 1 to 2", latestTransferIs(1, 2))
	metrics.setMetrics(c.Members[0], 2000, `send_success{To="3"}`, 1)
	c.Members[2].Restart(t)
	waitFor(t, "the second transfer from 1 to 3", latestTransferIs(1, 3))
	if got := tracker.SnapshotTransfers().Transfers; len(got) != 2 || !got[1].NotBefore.After(first.ObservedAt) {
		t.Errorf("transfers = %+v, want two, the second of them later than %+v", got, first)
	}

	// A start time that varies by a second still belongs to the same process.
	want := tracker.SnapshotTransfers().Transfers
	metrics.setMetrics(c.Members[0], 2001, `send_success{To="3"}`, 1)
	c.Members[0].Restart(t)
	waitForStartTimeOfMember1(2001)
	if got := tracker.SnapshotTransfers().Transfers; !slices.Equal(got, want) {
		t.Errorf("transfers = %+v, want %+v", got, want)
	}

	groups := []quorum.Group{{Members: []quorum.MemberID{1, 3}}, {Members: []quorum.MemberID{2}}}
	if winner, result := tracker.QuorumConfig(tracker.View()).Tally(groups...); result != quorum.VoteLost {
		t.Errorf("Tally() = %d, %v; want VoteLost, because members 1 and 3 count as one vote", winner, result)
	}
}

// Most lines of /metrics are skipped. An invalid response must still be
// rejected instead of being read as "no transfers".
func TestSnapshotTransfers_RejectsInvalidMetrics(t *testing.T) {
	c := membertest.Start(t, 5, 7)
	metrics := &fakeMetricsServer{bodyByURL: map[string]string{
		c.Members[0].URL: "a 1\n" + serverIDMetric(1) + "c 3\n",    // valid
		c.Members[1].URL: "a 1\n" + serverIDMetric(2) + "c{cut=",   // truncated
		c.Members[2].URL: "<html>\n" + serverIDMetric(3) + "c 3\n", // wrong format
		c.Members[3].URL: "a 1\nb 2\nc 3\n",                        // from another program
		c.Members[4].URL: serverIDMetric(1),                        // from another member
	}}
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), HTTPGet: metrics.httpGet})
	waitForMembers(t, tracker, 5)

	waitFor(t, "only the first response to be accepted", func() bool {
		got := tracker.SnapshotTransfers()
		return len(got.Pending) == 0 && slices.Equal(got.Unavailable, []quorum.MemberID{2, 3, 4, 5})
	})
}

// Without a retry, a member that had received a snapshot would be counted as an
// independent vote.
func TestSnapshotTransfers_RetriesAfterFailedRead(t *testing.T) {
	c := membertest.Start(t, 3, 7)
	for _, fake := range c.Members {
		fake.Update(func(m *membertest.Member) { m.AppliedIndex, m.RaftIndex = 9, 9 })
	}
	metrics := &fakeMetricsServer{bodyByURL: map[string]string{}}
	cfg := cluster.Config{Endpoints: c.Endpoints(), HTTPGet: metrics.httpGet}
	cfg.SetTimeUnit(50 * time.Millisecond)
	tracker, _ := startTracker(t, cfg)
	waitForMembers(t, tracker, 3)
	if got := tracker.SnapshotTransfers(); len(got.Pending)+len(got.Unavailable) != 3 {
		t.Errorf("got %+v, want the counters of all members unknown", got)
	}

	for _, fake := range c.Members {
		metrics.setMetrics(fake, 1000, `receive_success{From="9"}`, 1)
	}
	waitFor(t, "three transfers", func() bool {
		got := tracker.SnapshotTransfers()
		return len(got.Transfers) == 3 && len(got.Pending)+len(got.Unavailable) == 0
	})
}

// A gRPC-only port sends an HTTP/2 frame in plaintext, and closes the
// connection without a response over TLS. A timeout leaves the member pending.
func TestSnapshotTransfers_ClassifiesFailures(t *testing.T) {
	c := membertest.Start(t, 1, 7)
	c.Members[0].Update(func(m *membertest.Member) { m.NoMetrics = true })
	for name, tt := range map[string]struct {
		httpGet func(ctx context.Context, url, path string) ([]byte, error)
		want    quorum.TransferHistory
	}{
		"HTTP/2 frame": {nil, quorum.TransferHistory{Unavailable: []quorum.MemberID{1}}},
		"connection closed": {
			func(context.Context, string, string) ([]byte, error) { return nil, io.EOF },
			quorum.TransferHistory{Unavailable: []quorum.MemberID{1}},
		},
		"timeout": {
			func(context.Context, string, string) ([]byte, error) { return nil, os.ErrDeadlineExceeded },
			quorum.TransferHistory{Pending: []quorum.MemberID{1}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), HTTPGet: tt.httpGet})
			waitForMembers(t, tracker, 1)
			waitFor(t, "the failure to be classified", func() bool {
				return reflect.DeepEqual(tracker.SnapshotTransfers(), tt.want)
			})
		})
	}
}

// A member can fail to serve /metrics for a while and stay caught up
// throughout.
func TestSnapshotTransfers_RetriesUnavailableMetricsWhileCaughtUp(t *testing.T) {
	c := membertest.Start(t, 3, 7)
	for _, fake := range c.Members {
		fake.Update(func(m *membertest.Member) {
			m.AppliedIndex, m.RaftIndex = 9, 9
			m.MetricsResponse = "HTTP/1.1 503 Unavailable\r\n\r\n"
		})
	}
	cfg := cluster.Config{Endpoints: c.Endpoints()}
	cfg.SetTimeUnit(100 * time.Millisecond)
	tracker, _ := startTracker(t, cfg)
	waitForMembers(t, tracker, 3)
	waitFor(t, "all members to be caught up", tracker.AllCaughtUp)
	tracker.SnapshotTransfers()

	c.Members[1].Update(func(m *membertest.Member) { m.MetricsResponse, m.SnapshotsFrom = "", []quorum.MemberID{1} })
	waitFor(t, "the transfer to be observed", func() bool { return len(tracker.SnapshotTransfers().Transfers) == 1 })
	if notBefore := tracker.SnapshotTransfers().Transfers[0].NotBefore; !notBefore.IsZero() {
		t.Errorf("the transfer is dated after %v, but no earlier read succeeded", notBefore)
	}
}

// A restarted member counts from zero again, so the same count can be a new
// transfer. Without a start time, a restart cannot be ruled out.
func TestSnapshotTransfers_SameCountWithoutStartTimeIsNewTransfer(t *testing.T) {
	c := membertest.Start(t, 3, 7)
	receiver := c.Members[1]
	receiver.Update(func(m *membertest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitFor(t, "the transfer to be observed", func() bool { return len(tracker.SnapshotTransfers().Transfers) == 1 })
	first := tracker.SnapshotTransfers().Transfers[0]

	receiver.Restart(t)
	waitFor(t, "the second transfer to be observed", func() bool {
		return tracker.SnapshotTransfers().Transfers[0].ObservedAt.After(first.ObservedAt)
	})
}
