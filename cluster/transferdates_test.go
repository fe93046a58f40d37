package cluster_test

import (
	"encoding/binary"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

var (
	firstTransfer   = quorum.SnapshotTransfer{From: 1, To: 2}
	firstTransferAt = time.Unix(1_700_000_000, 0)
)

// sends describes the snapshots that member 1 has sent to another member.
type sends struct {
	successes, failures float64
	endedAt             *timestamppb.Timestamp
}

// senderMetrics holds what member 1 reports.
type senderMetrics struct {
	to2, to3 sends
}

// newSenderMetrics describes a cluster that member 2 joined one minute before member 3.
func newSenderMetrics() senderMetrics {
	return senderMetrics{
		to2: sends{successes: 1, endedAt: timestamppb.New(firstTransferAt)},
		to3: sends{successes: 1, endedAt: timestamppb.New(firstTransferAt.Add(time.Minute))},
	}
}

func (m senderMetrics) encode(t *testing.T) string {
	var successes, failures []*dto.Metric
	for id, s := range map[string]sends{"2": m.to2, "3": m.to3} {
		label := []*dto.LabelPair{{Name: new("To"), Value: &id}}
		successes = append(successes,
			&dto.Metric{Label: label, Counter: &dto.Counter{Value: &s.successes, CreatedTimestamp: s.endedAt}})
		failures = append(failures, &dto.Metric{Label: label, Counter: &dto.Counter{Value: &s.failures}})
	}

	id := &dto.Metric{Label: []*dto.LabelPair{{Name: new("server_id"), Value: new("1")}}}
	return encodeFamily(t, "etcd_server_id", id) +
		encodeFamily(t, "etcd_network_snapshot_send_failures", failures...) +
		encodeFamily(t, "etcd_network_snapshot_send_success", successes...)
}

func encodeFamily(t *testing.T, name string, series ...*dto.Metric) string {
	var encoded strings.Builder
	_, err := protodelim.MarshalTo(&encoded, &dto.MetricFamily{Name: &name, Metric: series})
	require.NoError(t, err)
	return encoded.String()
}

// readTransferHistory returns the history of three members, of which the first serves the protobuf body.
func readTransferHistory(t *testing.T, body string) (history cluster.TransferHistory) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		header := "HTTP/1.1 200 OK\r\nContent-Type: " + string(expfmt.NewFormat(expfmt.TypeProtoDelim))
		c.Members[0].Update(func(m *etcdtest.Member) { m.MetricsResponse = header + "\r\n\r\n" + body })
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 3)
		history = tracker.SnapshotTransfers(t.Context())
	})
	return history
}

func TestSnapshotTransfers_AcceptsOnlyCompleteAndBoundedProtobuf(t *testing.T) {
	const needed = "etcd_network_snapshot_receive_success"
	valid, other := newSenderMetrics().encode(t), encodeFamily(t, "other", &dto.Metric{})
	manySeries := slices.Repeat([]*dto.Metric{{}}, 50_000) // 100 kB
	largeOther := encodeFamily(t, "other", manySeries...)
	hugeLength := string(binary.AppendUvarint(nil, 1<<63))

	for name, tc := range map[string]struct {
		body     string
		wantRead bool
	}{
		"valid":                     {body: valid, wantRead: true},
		"large unneeded family":     {body: largeOther + valid, wantRead: true},
		"truncated needed family":   {body: valid[:len(valid)-1]},
		"truncated between series":  {body: valid + strings.TrimSuffix(encodeFamily(t, needed, nil), "\x22\x00")},
		"truncated unneeded family": {body: valid + other[:len(other)-1]},
		"truncated length":          {body: valid + "\x80"},
		"truncated after a length":  {body: valid + "\x10"},
		"huge unneeded family":      {body: valid + hugeLength + other[1:]},
		"huge needed family":        {body: valid + hugeLength + encodeFamily(t, needed)[1:]},
		"flood of series":           {body: valid + encodeFamily(t, needed, manySeries...)},
		"flood of needed families":  {body: strings.Repeat(valid, 1000)},
		"flood of other families":   {body: valid + strings.Repeat(largeOther, 100)},
		"flood of empty messages":   {body: valid + strings.Repeat("\x00", 1000)},
	} {
		t.Run(name, func(t *testing.T) {
			if _, isRead := readTransferHistory(t, tc.body).CountedSince[1]; isRead != tc.wantRead {
				t.Errorf("the metrics were accepted: %t, want %t", isRead, tc.wantRead)
			}
		})
	}
}

// A counter's creation time is the time of the first transfer, but the last transfer is what matters.
func TestSnapshotTransfers_DatesOnlySingleTransfers(t *testing.T) {
	metrics := newSenderMetrics()
	metrics.to3.successes = 2
	dates := readTransferHistory(t, metrics.encode(t)).Dates
	if len(dates) != 1 || !dates[firstTransfer].Equal(firstTransferAt) {
		t.Errorf("got the dates %v, want only %v for %v", dates, firstTransferAt, firstTransfer)
	}
}

// A send that seemed to fail may still have arrived, after the send that has a date.
func TestSnapshotTransfers_GivesNoDateAfterFailedSend(t *testing.T) {
	metrics := newSenderMetrics()
	metrics.to2.failures = 1
	require.NotContains(t, readTransferHistory(t, metrics.encode(t)).Dates, firstTransfer)
}

func TestSnapshotTransfers_DatesReceivedSnapshots(t *testing.T) {
	received := func(from string, count float64) *dto.Metric {
		return &dto.Metric{
			Label:   []*dto.LabelPair{{Name: new("From"), Value: &from}},
			Counter: &dto.Counter{Value: &count, CreatedTimestamp: timestamppb.New(firstTransferAt)},
		}
	}
	family := encodeFamily(t, "etcd_network_snapshot_receive_success",
		received("2", 1), received("3", 2), received("not an ID", 1), &dto.Metric{})
	history := readTransferHistory(t, senderMetrics{}.encode(t)+family)
	require.Equal(t, []quorum.SnapshotTransfer{{From: 2, To: 1}, {From: 3, To: 1}}, history.Transfers)
	require.Equal(t, map[quorum.SnapshotTransfer]time.Time{{From: 2, To: 1}: firstTransferAt.UTC()}, history.Dates)
}
