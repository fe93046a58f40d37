package cluster_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func serveMetrics(fake *etcdtest.Member, body string) {
	fake.Update(func(m *etcdtest.Member) { m.MetricsResponse = "HTTP/1.1 200 OK\r\n\r\n" + body })
}

// serverIDMetric returns the lines by which /metrics identifies its member.
func serverIDMetric(id quorum.MemberID) string {
	return fmt.Sprintf("# TYPE etcd_server_id gauge\netcd_server_id{server_id=\"%s\"} 1\n", id)
}

func TestSnapshotTransfers_ReadsCounters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		serveMetrics(c.Members[0],
			serverIDMetric(1)+"# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds 1000\n")
		serveMetrics(c.Members[2], serverIDMetric(3)) // no start time, as on a system without /proc
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 3)

		history := tracker.SnapshotTransfers(t.Context())
		require.Empty(t, history.Transfers)
		require.Equal(t, int64(1000), history.CountedSince[1].Unix(), "the start time of member 1 in %+v", history)
		require.True(t, history.CountedSince[3].IsZero(), "member 3 has a start time in %+v", history)

		for numSent, want := range [][]quorum.SnapshotTransfer{nil, {{From: 1, To: 3}}} {
			const counter = "etcd_network_snapshot_send_success"
			serveMetrics(c.Members[0],
				serverIDMetric(1)+fmt.Sprintf("# TYPE %s counter\n%[1]s{To=\"3\"} %d\n", counter, numSent))
			if got := tracker.SnapshotTransfers(t.Context()).Transfers; !slices.Equal(got, want) {
				t.Errorf("with a count of %d, transfers = %+v, want %+v", numSent, got, want)
			}
		}
	})
}

// Most lines of /metrics are skipped. An invalid response must still be
// rejected instead of being read as "no transfers".
func TestSnapshotTransfers_RejectsInvalidMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 5, 7)
		for i, body := range []string{
			"a 1\n" + serverIDMetric(1) + "c 3\n",    // valid
			"a 1\n" + serverIDMetric(2) + "c{cut=",   // truncated
			"<html>\n" + serverIDMetric(3) + "c 3\n", // wrong format
			"a 1\nb 2\nc 3\n",                        // from another program
			serverIDMetric(1),                        // from another member
		} {
			serveMetrics(c.Members[i], body)
		}
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 5)

		got := tracker.SnapshotTransfers(t.Context()).CountedSince
		if _, ok := got[1]; !ok || len(got) != 1 {
			t.Errorf("CountedSince = %v, want only member 1", got)
		}
	})
}

func TestSnapshotTransfers_SkipsUnreadableCountersAndRetries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		c.Members[0].Update(func(m *etcdtest.Member) { m.NoMetrics = true })
		c.Members[1].Update(func(m *etcdtest.Member) {
			m.MetricsResponse = "HTTP/1.1 503 Unavailable\r\n\r\n" + serverIDMetric(2)
		})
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
	})
}
