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
	"maps"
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

// A transferWatcher records the raft snapshot transfers between members. etcd
// sends a snapshot of its database to a member that is too far behind to replay
// the log. The sender and the receiver both count transfers in /metrics, but
// only since their process started, so the watcher retains what it has seen.
type transferWatcher struct {
	cfg *Config

	mu               sync.Mutex
	countersByMember map[quorum.MemberID]snapshotCounters // from the last successful read
	observed         []quorum.SnapshotTransfer            // the latest for each sender and receiver
}

func newTransferWatcher(cfg *Config) *transferWatcher {
	return &transferWatcher{cfg: cfg, countersByMember: map[quorum.MemberID]snapshotCounters{}}
}

// A memberPair identifies the sender and the receiver of a snapshot by ID.
type memberPair struct{ from, to quorum.MemberID }

// snapshotCounters holds the snapshot metrics of one etcd process.
type snapshotCounters struct {
	processStartedAt time.Time
	numTransfers     map[memberPair]float64
}

// isSameProcess reports whether the member appears not to have restarted
// between two reads. The kernel derives a start time from the current clock, so
// it varies slightly.
func (c snapshotCounters) isSameProcess(prev snapshotCounters) bool {
	const tolerance = 2 * time.Second
	return c.processStartedAt.Sub(prev.processStartedAt).Abs() < tolerance
}

// maxMetricsBytes limits the size of a member's /metrics response (the bounded
// resources guarantee in docs/design/guarantees.md).
const maxMetricsBytes = 8 << 20

// A TransferHistory holds what is known about a cluster's snapshot transfers.
type TransferHistory struct {
	// Transfers includes those that members reported before they restarted.
	Transfers []quorum.SnapshotTransfer
	// CountedSince holds the start time of each member's etcd process, which is
	// how far back its counters reach. It is zero if they could not be read.
	CountedSince map[quorum.MemberID]time.Time
}

// SnapshotTransfers reads the snapshot counters from every member's /metrics,
// which takes up to three seconds. It skips members whose counters are unreadable.
func (t *Tracker) SnapshotTransfers(ctx context.Context) TransferHistory {
	w, view := t.transfers, t.View()
	ctx, cancel := context.WithTimeout(ctx, 3*w.cfg.timeUnit)
	defer cancel()

	results := make([]*snapshotCounters, len(view.Members))
	var wg sync.WaitGroup
	for i, m := range view.Members {
		if m.URL == "" {
			continue
		}
		wg.Go(func() {
			w.cfg.runWithRecover(func() {
				if counters, err := w.fetchSnapshotCounters(ctx, m.prober, m.ID); err == nil {
					results[i] = &counters
				}
			})
		})
	}
	wg.Wait()

	w.mu.Lock()
	defer w.mu.Unlock()
	countedSince := map[quorum.MemberID]time.Time{}
	for i, m := range view.Members {
		if counters := results[i]; counters != nil {
			w.storeCounters(m.ID, *counters)
			countedSince[m.ID] = counters.processStartedAt
		}
	}
	maps.DeleteFunc(w.countersByMember, func(id quorum.MemberID, _ snapshotCounters) bool {
		return view.Member(id) == nil
	})
	return TransferHistory{Transfers: slices.Clone(w.observed), CountedSince: countedSince}
}

// storeCounters records a transfer for each of a member's counters that has
// increased. w.mu must be held.
func (w *transferWatcher) storeCounters(memberID quorum.MemberID, counters snapshotCounters) {
	prev := w.countersByMember[memberID]
	w.countersByMember[memberID] = counters
	for pair, n := range counters.numTransfers {
		if n == 0 || counters.isSameProcess(prev) && n == prev.numTransfers[pair] {
			continue
		}
		w.observed = slices.DeleteFunc(w.observed, func(known quorum.SnapshotTransfer) bool {
			return known.From == pair.from && known.To == pair.to
		})
		w.observed = append(w.observed, quorum.SnapshotTransfer{From: pair.from, To: pair.to, ObservedAt: time.Now()})
	}
	// Bound the memory use by dropping the oldest transfers.
	w.observed = w.observed[max(0, len(w.observed)-maxMembers):]
}

// Names of the etcd metrics that are needed to detect snapshot transfers.
const (
	metricServerID          = "etcd_server_id"
	metricProcessStartTime  = "process_start_time_seconds"
	metricSnapshotsReceived = "etcd_network_snapshot_receive_success"
	metricSnapshotsSent     = "etcd_network_snapshot_send_success"
)

// filterMetricLines returns the lines of a /metrics body that mention one of
// the given names, because parsing the thousands of other lines takes 10 ms.
// It also keeps the first and last lines, so that a body that is truncated or
// is not in the Prometheus format still fails to parse.
func filterMetricLines(body []byte, names ...string) io.Reader {
	var kept bytes.Buffer
	offset := 0
	for line := range bytes.Lines(body) {
		isFirstOrLast := offset == 0 || offset+len(line) == len(body)
		mentions := func(name string) bool { return bytes.Contains(line, []byte(name)) }
		if isFirstOrLast || slices.ContainsFunc(names, mentions) {
			kept.Write(line)
		}
		offset += len(line)
	}
	return &kept
}

// fetchSnapshotCounters reads and parses /metrics at c, which must be served by
// the member with the given ID.
func (w *transferWatcher) fetchSnapshotCounters(
	ctx context.Context, c *prober, memberID quorum.MemberID,
) (snapshotCounters, error) {
	families, err := w.fetchMetrics(ctx, c,
		metricServerID, metricProcessStartTime, metricSnapshotsReceived, metricSnapshotsSent)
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

	counters := snapshotCounters{numTransfers: map[memberPair]float64{}}
	for _, m := range families[metricProcessStartTime].GetMetric() {
		counters.processStartedAt = time.UnixMilli(int64(m.GetGauge().GetValue() * 1000))
	}
	addCounts := func(name string, pairWith func(peerID quorum.MemberID) memberPair) {
		for _, m := range families[name].GetMetric() {
			peerID, err := strconv.ParseUint(onlyLabelValue(m), 16, 64)
			if err == nil && len(counters.numTransfers) < maxMembers {
				counters.numTransfers[pairWith(quorum.MemberID(peerID))] += m.GetCounter().GetValue()
			}
		}
	}
	addCounts(metricSnapshotsReceived, func(peerID quorum.MemberID) memberPair {
		return memberPair{from: peerID, to: memberID}
	})
	addCounts(metricSnapshotsSent, func(peerID quorum.MemberID) memberPair {
		return memberPair{from: memberID, to: peerID}
	})
	return counters, nil
}

func (w *transferWatcher) fetchMetrics(
	ctx context.Context, c *prober, names ...string,
) (map[string]*dto.MetricFamily, error) {
	body, err := w.httpGet(ctx, c, "/metrics")
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.LegacyValidation)
	return parser.TextToMetricFamilies(filterMetricLines(body, names...))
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
	families, _ := t.transfers.fetchMetrics(ctx, m.prober, metricQuota)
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
func (w *transferWatcher) httpGet(ctx context.Context, c *prober, path string) ([]byte, error) {
	if w.cfg.HTTPGet != nil {
		return w.cfg.HTTPGet(ctx, c.url, path)
	}
	if w.cfg.NewTransport != nil {
		return nil, errors.New("HTTP requests are not supported with a custom gRPC connection")
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.endpoint.Authority()+path, http.NoBody)
	if err != nil {
		return nil, err
	}
	req.Close = true

	conn, err := w.cfg.DialContext(ctx, c.endpoint.Network(), c.endpoint.Address)
	if err != nil {
		return nil, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if c.endpoint.UsesTLS() {
		config := w.cfg.TLSConfigFor(c.endpoint.Host(), "http/1.1")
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
