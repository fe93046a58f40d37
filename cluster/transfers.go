package cluster

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// snapshotCounters holds the snapshot metrics of one etcd process. etcd sends a
// snapshot of its database to a member that is too far behind to replay the log.
// Both count the transfer in /metrics, but only until they restart.
type snapshotCounters struct {
	processStartedAt time.Time
	transfers        []quorum.SnapshotTransfer
}

// maxMetricsBytes limits the size of a member's /metrics response (the bounded
// resources guarantee in docs/design/guarantees.md).
const maxMetricsBytes = 8 << 20

// A TransferHistory holds what is known about a cluster's snapshot transfers.
type TransferHistory struct {
	// Transfers lists a transfer twice if both of its members have counted it.
	Transfers []quorum.SnapshotTransfer
	// CountedSince holds the start time of each member's etcd process, which is
	// how far back its counters reach. It is zero if they could not be read.
	CountedSince map[quorum.MemberID]time.Time
}

// SnapshotTransfers reads the snapshot counters from every member's /metrics,
// which takes up to three seconds. It skips members whose counters are unreadable.
func (t *Tracker) SnapshotTransfers(ctx context.Context) TransferHistory {
	view := t.View()
	ctx, cancel := context.WithTimeout(ctx, 3*t.cfg.timeUnit)
	defer cancel()

	results := make([]*snapshotCounters, len(view.Members))
	var wg sync.WaitGroup
	for i, m := range view.Members {
		if m.URL == "" {
			continue
		}
		wg.Go(func() {
			t.cfg.runWithRecover(func() {
				if counters, err := t.fetchSnapshotCounters(ctx, m.prober, m.ID); err == nil {
					results[i] = &counters
				}
			})
		})
	}
	wg.Wait()

	history := TransferHistory{CountedSince: map[quorum.MemberID]time.Time{}}
	for i, m := range view.Members {
		if counters := results[i]; counters != nil {
			history.Transfers = append(history.Transfers, counters.transfers...)
			history.CountedSince[m.ID] = counters.processStartedAt
		}
	}
	return history
}

// Names of the etcd metrics that are needed to detect snapshot transfers.
const (
	metricServerID          = "etcd_server_id"
	metricProcessStartTime  = "process_start_time_seconds"
	metricSnapshotsReceived = "etcd_network_snapshot_receive_success"
	metricSnapshotsSent     = "etcd_network_snapshot_send_success"
)

// fetchSnapshotCounters reads and parses /metrics at c, which must be served by
// the member with the given ID.
func (t *Tracker) fetchSnapshotCounters(
	ctx context.Context, c *prober, memberID quorum.MemberID,
) (snapshotCounters, error) {
	families, err := t.fetchMetrics(ctx, c)
	if err != nil {
		return snapshotCounters{}, err
	}

	// etcd omits the snapshot counters while they are zero. Their absence means
	// "no transfer" only in this member's own metrics, and not in those of a
	// sidecar or of another member behind the same load balancer.
	isMember := func(m *dto.Metric) bool { return onlyLabelValue(m) == memberID.String() }
	if !slices.ContainsFunc(families[metricServerID].GetMetric(), isMember) {
		return snapshotCounters{}, errors.New("the metrics have no " + metricServerID + " series for this member")
	}

	var counters snapshotCounters
	for _, m := range families[metricProcessStartTime].GetMetric() {
		counters.processStartedAt = time.UnixMilli(int64(m.GetGauge().GetValue() * 1000))
	}
	for _, id := range countedPeers(families[metricSnapshotsReceived]) {
		counters.transfers = append(counters.transfers, quorum.SnapshotTransfer{From: id, To: memberID})
	}
	for _, id := range countedPeers(families[metricSnapshotsSent]) {
		counters.transfers = append(counters.transfers, quorum.SnapshotTransfer{From: memberID, To: id})
	}
	return counters, nil
}

// countedPeers returns the members for which a counter of snapshots is not zero.
func countedPeers(family *dto.MetricFamily) (ids []quorum.MemberID) {
	for _, m := range family.GetMetric() {
		id, err := strconv.ParseUint(onlyLabelValue(m), 16, 64)
		if err == nil && m.GetCounter().GetValue() > 0 && len(ids) < maxMembers {
			ids = append(ids, quorum.MemberID(id))
		}
	}
	return ids
}

func (t *Tracker) fetchMetrics(ctx context.Context, c *prober) (map[string]*dto.MetricFamily, error) {
	body, err := t.httpGet(ctx, c, "/metrics")
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.LegacyValidation)
	return parser.TextToMetricFamilies(bytes.NewReader(body))
}

// Quota returns the member's --quota-backend-bytes, which etcd 3.5 reports only in
// /metrics. It is zero if it is unknown, and negative if there is no quota.
func (t *Tracker) Quota(ctx context.Context, m *Member) int64 {
	const metricQuota = "etcd_server_quota_backend_bytes"
	quota := m.LastProbe().Status.GetDbSizeQuota()
	if quota != 0 || m.URL == "" {
		return quota
	}
	ctx, cancel := context.WithTimeout(ctx, 5*t.cfg.timeUnit)
	defer cancel()
	families, _ := t.fetchMetrics(ctx, m.prober)
	for _, metric := range families[metricQuota].GetMetric() {
		quota = int64(metric.GetGauge().GetValue())
	}
	return quota
}

// onlyLabelValue returns the value of m's label, or "" unless m has exactly
// one.
func onlyLabelValue(m *dto.Metric) string {
	if len(m.GetLabel()) != 1 {
		return ""
	}
	return m.GetLabel()[0].GetValue()
}

// httpGet returns the body that the endpoint serves at path over HTTP/1.1. It
// does not use an [http.Transport], which would log the unsolicited HTTP/2
// frame that a gRPC-only port sends.
func (t *Tracker) httpGet(ctx context.Context, c *prober, path string) ([]byte, error) {
	if t.cfg.NewTransport != nil {
		return nil, errors.New("HTTP requests are not supported with a custom gRPC connection")
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.endpoint.Authority()+path, http.NoBody)
	if err != nil {
		return nil, err
	}
	req.Close = true

	conn, err := t.cfg.dial(ctx, c.endpoint)
	if err != nil {
		return nil, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if c.endpoint.UsesTLS() {
		config := t.cfg.TLSConfigFor(c.endpoint.Host(), "http/1.1")
		if config == nil {
			return nil, errors.Join(errNoTLSConfig, conn.Close())
		}
		config = config.Clone()
		config.ServerName = cmp.Or(config.ServerName, c.endpoint.Host())
		conn = tls.Client(conn, config)
	}
	defer conn.Close()

	if err := req.Write(conn); err != nil {
		return nil, err
	}
	reader := bufio.NewReader(conn)
	first, err := reader.Peek(1)
	if err != nil {
		return nil, err
	}
	if first[0] != 'H' { // an HTTP/1 response starts with "HTTP/"
		return nil, errors.New("the port serves only gRPC")
	}
	resp, err := http.ReadResponse(reader, req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("unexpected HTTP status %s", resp.Status)
	}
	// Fail on an oversized body instead of truncating it. The counters could be
	// cut off, and would then appear to be zero.
	return io.ReadAll(http.MaxBytesReader(nil, resp.Body, maxMetricsBytes))
}
