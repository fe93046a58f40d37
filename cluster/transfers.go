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
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A transferWatcher records the raft snapshot transfers between members. etcd
// sends a snapshot of its database to a member that is too far behind to replay
// the log. The sender and the receiver both count transfers in /metrics, but
// only since their process started, so the watcher retains what it has seen.
type transferWatcher struct {
	cfg   *Config
	conns *connPool
	views *viewPublisher

	// prevMaxApplied is the highest applied index of any member in the previous
	// probe round. Only the Tracker.Run goroutine uses it.
	prevMaxApplied uint64

	// mu guards the following fields, and is held during a scrape.
	mu               sync.Mutex
	scrapeStartedAt  time.Time // the start of the last scrape of /metrics
	scrapeFinishedAt time.Time
	countersByMember map[quorum.MemberID]snapshotCounters
	observed         []quorum.SnapshotTransfer // the latest for each sender and receiver
}

func newTransferWatcher(cfg *Config, conns *connPool, views *viewPublisher) *transferWatcher {
	return &transferWatcher{
		cfg:              cfg,
		conns:            conns,
		views:            views,
		countersByMember: map[quorum.MemberID]snapshotCounters{},
	}
}

// A memberPair identifies the sender and the receiver of a snapshot by ID.
type memberPair struct{ from, to quorum.MemberID }

// snapshotCounters holds the snapshot metrics of one etcd process.
type snapshotCounters struct {
	// validAt is a time up to which numTransfers is known to be complete.
	validAt          time.Time
	processStartedAt time.Time
	numTransfers     map[memberPair]float64

	// failedAt is when the latest read failed, or zero if it succeeded. The other
	// fields keep the result of the last successful read.
	failedAt time.Time
}

// isSameProcess reports whether the member is known not to have restarted
// between two reads. The kernel derives a start time from the current clock, so
// it varies slightly.
func (c snapshotCounters) isSameProcess(prev snapshotCounters) bool {
	const tolerance = 2 * time.Second
	return !c.processStartedAt.IsZero() && c.processStartedAt.Sub(prev.processStartedAt).Abs() < tolerance
}

// metricsRetrySeconds is the interval between attempts to read /metrics from a
// member that failed to serve it, while all members are caught up.
const metricsRetrySeconds = 10

// maxMetricsBytes limits the size of a member's /metrics response (the bounded
// resources guarantee in docs/design/guarantees.md).
const maxMetricsBytes = 8 << 20

// SnapshotTransfers returns the snapshot transfers that the members report or
// have reported earlier, and the members whose counters are unknown. It reads
// /metrics if necessary, which takes up to a second.
func (t *Tracker) SnapshotTransfers() quorum.TransferHistory {
	return t.transfers.history()
}

// QuorumConfig returns the voters in view together with the snapshot transfers
// that are currently known, which determine whether their votes are
// independent. Like [Tracker.SnapshotTransfers], it may read /metrics.
func (t *Tracker) QuorumConfig(view *View) quorum.Config {
	return quorum.Config{VoterIDs: view.VoterIDs, Transfers: t.SnapshotTransfers().Transfers}
}

// RefreshSnapshotTransfers reads the members' snapshot counters once all
// members have caught up again, so that the time of each transfer is known
// closely. It should be called every second by a process that may call
// [Tracker.SnapshotTransfers] at any time.
//
// It returns when the latest transfer was observed, or the zero time if there
// was none or a member is not caught up.
func (t *Tracker) RefreshSnapshotTransfers() (observedAt time.Time) {
	if _, until := t.transfers.caughtUpPeriod(); until.IsZero() {
		return time.Time{}
	}
	for _, transfer := range t.SnapshotTransfers().Transfers {
		observedAt = maxTime(observedAt, transfer.ObservedAt)
	}
	return observedAt
}

// ProcessStartTime returns when the member's etcd process started, or the zero
// time if that is unknown. The member's counters do not include snapshot
// transfers from before that time.
func (t *Tracker) ProcessStartTime(memberID quorum.MemberID) time.Time {
	return t.transfers.processStartTime(memberID)
}

// history implements [Tracker.SnapshotTransfers].
func (w *transferWatcher) history() quorum.TransferHistory {
	w.mu.Lock()
	defer w.mu.Unlock()

	since, until := w.caughtUpPeriod()
	// isFresh reports whether a member's counters need not be read again. No
	// snapshots are sent while all members are caught up.
	isFresh := func(id quorum.MemberID) bool {
		last := w.countersByMember[id]
		switch {
		case until.IsZero():
			return false
		case last.failedAt.IsZero():
			return last.validAt.After(since)
		}
		return last.failedAt.After(since) && time.Since(last.failedAt) < metricsRetrySeconds*w.cfg.timeUnit
	}

	// The minimum interval lets concurrent callers share one scrape.
	minScrapeInterval := w.cfg.timeUnit / 10
	anyStale := slices.ContainsFunc(w.identifiedMemberIDs(), func(id quorum.MemberID) bool { return !isFresh(id) })
	if anyStale && time.Since(w.scrapeFinishedAt) > minScrapeInterval {
		w.scrapeCountersLocked(isFresh)
	}

	// Include listed members that have not responded yet, because they may soon.
	memberIDs := slices.Concat(w.identifiedMemberIDs(), w.views.latest().MemberIDs)
	slices.Sort(memberIDs)
	var history quorum.TransferHistory
	for _, id := range slices.Compact(memberIDs) {
		last := w.countersByMember[id]
		lastResultAt := maxTime(last.validAt, last.failedAt)
		switch {
		case !isFresh(id) && lastResultAt.Before(w.scrapeStartedAt), lastResultAt.IsZero():
			history.Pending = append(history.Pending, id)
		case !last.failedAt.IsZero():
			history.Unavailable = append(history.Unavailable, id)
		case isFresh(id):
			last.validAt = maxTime(last.validAt, until)
			w.countersByMember[id] = last
		}
	}
	history.Transfers = slices.Clone(w.observed)
	return history
}

// processStartTime implements [Tracker.ProcessStartTime].
func (w *transferWatcher) processStartTime(memberID quorum.MemberID) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	last := w.countersByMember[memberID]
	if !last.failedAt.IsZero() {
		return time.Time{} // it may have restarted since the last successful read
	}
	return last.processStartedAt
}

// identifiedMemberIDs returns the IDs of the members that have responded at an
// endpoint that is usable for shadow reads.
func (w *transferWatcher) identifiedMemberIDs() []quorum.MemberID {
	var ids []quorum.MemberID
	for _, c := range w.conns.all() {
		state := c.state.Load()
		if state.memberID != 0 && state.unusableReason == "" && !slices.Contains(ids, state.memberID) {
			ids = append(ids, state.memberID)
		}
	}
	return ids
}

// caughtUpPeriod returns the period during which all members that have ever
// responded are known to have been caught up, so that none of them needed a
// snapshot. Both times are zero if one of them is not caught up now.
func (w *transferWatcher) caughtUpPeriod() (since, until time.Time) {
	clusterID := w.views.latest().ClusterID
	for _, c := range w.conns.all() {
		switch state := c.state.Load(); {
		case state.err != nil && state.clusterID == clusterID && !c.isForeign.Load():
			// The member failed its last probe, but may have returned since.
			return time.Time{}, time.Time{}
		case !state.respondedAsMemberOf(clusterID) || c.isForeign.Load():
		case state.caughtUpSince.IsZero() || c.epoch.Load() != state.caughtUpCheckConnEpoch:
			return time.Time{}, time.Time{}
		default:
			since = maxTime(since, state.caughtUpSince)
			if until.IsZero() || state.probedAt.Before(until) {
				until = state.probedAt
			}
		}
	}
	return since, until
}

func maxTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// respondedAsMemberOf reports whether the last probe succeeded, returned the
// given cluster ID, and found the endpoint usable for shadow reads.
func (s *probeState) respondedAsMemberOf(clusterID uint64) bool {
	return s.err == nil && s.clusterID == clusterID && s.unusableReason == ""
}

// updateCaughtUp records for each member since when it has been caught up. A
// member is caught up if it has a leader and has reached the highest applied
// index of the previous probe round. A new epoch restarts the period.
func (w *transferWatcher) updateCaughtUp(conns []*endpointConn, clusterID uint64) {
	target := w.prevMaxApplied
	w.prevMaxApplied = 0
	for _, c := range conns {
		next, epoch := *c.state.Load(), c.epoch.Load()
		if !next.respondedAsMemberOf(clusterID) || c.isForeign.Load() {
			continue
		}

		applied := next.status.GetRaftAppliedIndex()
		w.prevMaxApplied = max(w.prevMaxApplied, applied)
		switch {
		case next.leaderlessProbes > 0 || target == 0 || applied < target:
			next.caughtUpSince = time.Time{}
		case next.caughtUpSince.IsZero() || next.caughtUpCheckConnEpoch != epoch:
			next.caughtUpSince = time.Now()
		}
		next.caughtUpCheckConnEpoch = epoch
		c.state.Store(&next)
	}
}

// scrapeCountersLocked reads the snapshot counters of all members for which
// isFresh returns false, and records any new transfers. w.mu must be held.
func (w *transferWatcher) scrapeCountersLocked(isFresh func(id quorum.MemberID) bool) {
	conns := w.conns.all()
	w.scrapeStartedAt = time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), w.cfg.timeUnit)
	defer cancel()

	type scrapeResult struct {
		memberID quorum.MemberID // zero if the endpoint was skipped or timed out
		counters snapshotCounters
	}
	results := make([]scrapeResult, len(conns))
	var group errgroup.Group
	for i, c := range conns {
		state := c.state.Load()
		if state.memberID == 0 || state.unusableReason != "" {
			continue
		}
		counters := w.countersByMember[state.memberID]
		group.Go(func() error {
			w.cfg.runWithRecover(func() {
				if isFresh(state.memberID) {
					return
				}
				fetched, err := w.fetchSnapshotCounters(ctx, c, state.memberID)
				switch {
				case err == nil:
					counters = fetched
					counters.validAt = w.scrapeStartedAt
				case ctx.Err() != nil || errors.Is(err, os.ErrDeadlineExceeded):
					// Leave the member pending. It may be busy installing a snapshot.
					return
				default:
					counters.failedAt = w.scrapeStartedAt
				}
				results[i] = scrapeResult{state.memberID, counters}
			})
			return nil
		})
	}
	_ = group.Wait()
	w.scrapeFinishedAt = time.Now()

	for _, result := range results {
		if result.memberID != 0 {
			w.storeCounters(result.memberID, result.counters)
		}
	}

	// Bound the memory use by dropping the counters of former members.
	if len(w.countersByMember) > maxMembers {
		listed := w.views.latest().MemberIDs
		maps.DeleteFunc(w.countersByMember, func(id quorum.MemberID, _ snapshotCounters) bool {
			return !slices.Contains(listed, id)
		})
	}
}

// storeCounters stores a member's result of the current scrape, and records a
// transfer for each counter that may have increased. w.mu must be held.
func (w *transferWatcher) storeCounters(memberID quorum.MemberID, counters snapshotCounters) {
	prev := w.countersByMember[memberID]
	if !counters.failedAt.IsZero() {
		// Ignore the failure if another endpoint of the same member succeeded.
		if !prev.validAt.Equal(w.scrapeStartedAt) {
			w.countersByMember[memberID] = counters
		}
		return
	}

	for pair, n := range counters.numTransfers {
		if n > 0 && (!counters.isSameProcess(prev) || n != prev.numTransfers[pair]) {
			w.recordTransfer(quorum.SnapshotTransfer{
				From:       pair.from,
				To:         pair.to,
				NotBefore:  prev.validAt,
				ObservedAt: w.scrapeStartedAt,
			})
		}
	}
	w.countersByMember[memberID] = counters
}

// recordTransfer adds transfer to w.observed, replacing any earlier one with
// the same sender and receiver. If both members report it in the same scrape,
// the later of their lower bounds applies. w.mu must be held.
func (w *transferWatcher) recordTransfer(transfer quorum.SnapshotTransfer) {
	w.observed = slices.DeleteFunc(w.observed, func(known quorum.SnapshotTransfer) bool {
		samePair := known.From == transfer.From && known.To == transfer.To
		if samePair && known.ObservedAt.Equal(transfer.ObservedAt) {
			transfer.NotBefore = maxTime(known.NotBefore, transfer.NotBefore)
		}
		return samePair
	})
	w.observed = append(w.observed, transfer)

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
	ctx context.Context, c *endpointConn, memberID quorum.MemberID,
) (snapshotCounters, error) {
	body, err := w.httpGet(ctx, c, "/metrics")
	if err != nil {
		return snapshotCounters{}, err
	}
	parser := expfmt.NewTextParser(model.LegacyValidation)
	families, err := parser.TextToMetricFamilies(
		filterMetricLines(body, metricServerID, metricProcessStartTime, metricSnapshotsReceived, metricSnapshotsSent))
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
func (w *transferWatcher) httpGet(ctx context.Context, c *endpointConn, path string) ([]byte, error) {
	if w.cfg.HTTPGet != nil {
		return w.cfg.HTTPGet(ctx, c.url, path)
	}
	if w.cfg.NewConn != nil {
		return nil, errors.New("HTTP requests are not supported with a custom gRPC connection")
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.endpoint.Authority()+path, http.NoBody)
	if err != nil {
		return nil, err
	}
	req.Close = true

	conn, err := c.dialContext(ctx, c.endpoint.Network(), c.endpoint.Address)
	if err != nil {
		return nil, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if c.tlsConfig != nil {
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
