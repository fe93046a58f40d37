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
	"regexp"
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

// These limit what a member sends (the bounded resources guarantee in
// docs/design/guarantees.md). Parsed text takes many times its size in memory.
const (
	maxMetricsBytes = 8 << 20
	// maxParsedBytes applies to headers, to each line of /metrics, and to its needed lines.
	maxParsedBytes = 64 << 10
)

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

// These are the metrics that Parallax reads from etcd.
const (
	metricServerID          = "etcd_server_id"
	metricProcessStartTime  = "process_start_time_seconds"
	metricSnapshotsReceived = "etcd_network_snapshot_receive_success"
	metricSnapshotsSent     = "etcd_network_snapshot_send_success"
	metricQuota             = "etcd_server_quota_backend_bytes"
)

var neededMetrics = []string{
	metricServerID, metricProcessStartTime, metricSnapshotsReceived, metricSnapshotsSent, metricQuota,
}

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

// fetchMetrics returns the neededMetrics of an endpoint.
func (t *Tracker) fetchMetrics(ctx context.Context, c *prober) (map[string]*dto.MetricFamily, error) {
	var needed []byte
	err := t.httpGet(ctx, c, "/metrics", func(body io.Reader) (err error) {
		needed, err = readNeededMetrics(body)
		return err
	})
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.LegacyValidation)
	return parser.TextToMetricFamilies(bytes.NewReader(needed))
}

var metricsLinePattern = regexp.MustCompile(`^(?:# (?:HELP|TYPE) )?([\w:]+)|^#|^\n`)

// readNeededMetrics returns the lines about neededMetrics. It fails on an incomplete body,
// because a counter that was cut off would appear to be zero.
func readNeededMetrics(body io.Reader) (needed []byte, err error) {
	reader := bufio.NewReaderSize(body, maxParsedBytes)
	for len(needed) <= maxParsedBytes {
		line, err := reader.ReadSlice('\n')
		if errors.Is(err, io.EOF) && len(line) == 0 {
			return needed, nil
		}
		if err != nil {
			return nil, err
		}
		match := metricsLinePattern.FindSubmatch(line)
		if match == nil {
			return nil, errors.New("the response is not in the text format of Prometheus")
		}
		if slices.Contains(neededMetrics, string(match[1])) {
			needed = append(needed, line...)
		}
	}
	return nil, errors.New("the response has too many series")
}

// Quota returns the member's --quota-backend-bytes, which etcd 3.5 reports only in
// /metrics. It is zero if it is unknown, and negative if there is no quota.
func (t *Tracker) Quota(ctx context.Context, m *Member) int64 {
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

// httpGet passes the body that the endpoint serves at path over HTTP/1.1 to read. It
// does not use an [http.Transport], which would log the unsolicited HTTP/2
// frame that a gRPC-only port sends.
func (t *Tracker) httpGet(ctx context.Context, c *prober, path string, read func(io.Reader) error) error {
	if t.cfg.NewTransport != nil {
		return errors.New("HTTP requests are not supported with a custom gRPC connection")
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.endpoint.Authority()+path, http.NoBody)
	if err != nil {
		return err
	}
	req.Close = true

	conn, err := t.cfg.dial(ctx, c.endpoint)
	if err != nil {
		return err
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if c.endpoint.UsesTLS() {
		config := t.cfg.TLSConfigFor(c.endpoint.Host(), "http/1.1")
		if config == nil {
			return errors.Join(errNoTLSConfig, conn.Close())
		}
		config = config.Clone()
		config.ServerName = cmp.Or(config.ServerName, c.endpoint.Host())
		conn = tls.Client(conn, config)
	}
	defer conn.Close()

	if err := req.Write(conn); err != nil {
		return err
	}
	limited := &io.LimitedReader{R: conn, N: maxParsedBytes}
	reader := bufio.NewReader(limited)
	first, err := reader.Peek(1)
	if err != nil {
		return err
	}
	if first[0] != 'H' { // an HTTP/1 response starts with "HTTP/"
		return errors.New("the port serves only gRPC")
	}
	resp, err := http.ReadResponse(reader, req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("unexpected HTTP status %s", resp.Status)
	}
	// The first limit leaves room for the framing of chunks. Unlike it, the second fails
	// instead of truncating the body.
	limited.N = 2 * maxMetricsBytes
	return read(http.MaxBytesReader(nil, resp.Body, maxMetricsBytes))
}
