package cluster

import (
	"context"
	"errors"
	"maps"
	"strconv"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// snapshotCounters holds the snapshot metrics of one etcd process. The leader sends a snapshot of
// its database to a member that is too far behind to replay the log. The sender and the receiver
// both count the transfer in /metrics, but lose the count when they restart.
type snapshotCounters struct {
	processStartedAt time.Time
	transfers        []quorum.SnapshotTransfer
	// dates has an entry for each transfer whose time the metrics reveal.
	dates map[quorum.SnapshotTransfer]time.Time
}

// A TransferHistory holds what is known about a cluster's raft snapshot transfers. A snapshot
// copies any damage in the sender's database, so the sender and the receiver can outvote the only
// correct member.
type TransferHistory struct {
	// Transfers lists the pairs of members between which a snapshot was sent. A pair appears twice
	// if both the sender and the receiver have counted it.
	Transfers []quorum.SnapshotTransfer
	// CountedSince holds the start time of each member's etcd process, which is how far back its
	// counters reach. A member whose metrics could not be read has no entry.
	CountedSince map[quorum.MemberID]time.Time
	// Dates holds the time at which the latest transfer between two members ended, where that is
	// known. It requires etcd 3.6 or later, and a process that has counted exactly one such transfer.
	Dates map[quorum.SnapshotTransfer]time.Time
}

// SnapshotTransfers reads the snapshot counters from every member's /metrics, which takes up to
// three seconds. It skips members whose counters are unreadable.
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

	history := TransferHistory{
		CountedSince: map[quorum.MemberID]time.Time{},
		Dates:        map[quorum.SnapshotTransfer]time.Time{},
	}
	for i, m := range view.Members {
		counters := results[i]
		if counters == nil {
			continue
		}
		history.Transfers = append(history.Transfers, counters.transfers...)
		history.CountedSince[m.ID] = counters.processStartedAt
		maps.Copy(history.Dates, counters.dates)
	}
	return history
}

// fetchSnapshotCounters reads and parses /metrics at p, which must be served by the member with the
// given ID.
func (t *Tracker) fetchSnapshotCounters(
	ctx context.Context, p *prober, memberID quorum.MemberID,
) (snapshotCounters, error) {
	families, err := t.fetchMetrics(ctx, p)
	if err != nil {
		return snapshotCounters{}, err
	}

	// etcd omits the snapshot counters while they are zero. Their absence means "no transfer" only
	// in this member's own metrics, and not in those of a sidecar or of another member behind the
	// same load balancer.
	if seriesFor(families[metricServerID], memberID) == nil {
		return snapshotCounters{}, errors.New("the metrics have no " + metricServerID + " series for this member")
	}

	counters := snapshotCounters{dates: map[quorum.SnapshotTransfer]time.Time{}}
	for _, m := range families[metricProcessStartTime].GetMetric() {
		counters.processStartedAt = time.UnixMilli(int64(m.GetGauge().GetValue() * 1000))
	}

	for _, id := range countedPeers(families[metricSnapshotsReceived]) {
		transfer := quorum.SnapshotTransfer{From: id, To: memberID}
		counters.transfers = append(counters.transfers, transfer)
		if endedAt, ok := countedOnceAt(seriesFor(families[metricSnapshotsReceived], id)); ok {
			counters.dates[transfer] = endedAt
		}
	}

	for _, id := range countedPeers(families[metricSnapshotsSent]) {
		transfer := quorum.SnapshotTransfer{From: memberID, To: id}
		counters.transfers = append(counters.transfers, transfer)
		if date, ok := dateOfSend(families, id); ok {
			counters.dates[transfer] = date
		}
	}
	return counters, nil
}

// dateOfSend returns when the process with the given metrics sent a snapshot to a member. ok is
// false unless the process made exactly one attempt, the attempt succeeded, and its time is known.
func dateOfSend(families map[string]*dto.MetricFamily, to quorum.MemberID) (endedAt time.Time, ok bool) {
	// A later send that seemed to fail may still have arrived.
	if seriesFor(families[metricSendFailures], to).GetCounter().GetValue() > 0 {
		return time.Time{}, false
	}
	return countedOnceAt(seriesFor(families[metricSnapshotsSent], to))
}

// countedOnceAt returns when a counter was incremented, provided that its value is 1. etcd creates
// a labeled series when it first increments it, and from 3.6 on reports the time of creation.
func countedOnceAt(series *dto.Metric) (at time.Time, ok bool) {
	created := series.GetCounter().GetCreatedTimestamp()
	return created.AsTime(), created.IsValid() && series.GetCounter().GetValue() == 1
}

// seriesFor returns the series whose only label is the given member ID, or nil.
func seriesFor(family *dto.MetricFamily, id quorum.MemberID) *dto.Metric {
	for _, series := range family.GetMetric() {
		if onlyLabelValue(series) == id.String() {
			return series
		}
	}
	return nil
}

// countedPeers returns the IDs of up to maxMembers peers that have a nonzero counter in family.
// etcd labels each series with the peer's ID in hexadecimal.
func countedPeers(family *dto.MetricFamily) (ids []quorum.MemberID) {
	for _, m := range family.GetMetric() {
		id, err := strconv.ParseUint(onlyLabelValue(m), 16, 64)
		if err == nil && m.GetCounter().GetValue() > 0 && len(ids) < maxMembers {
			ids = append(ids, quorum.MemberID(id))
		}
	}
	return ids
}

// onlyLabelValue returns the value of m's label, or "" unless m has exactly one.
func onlyLabelValue(m *dto.Metric) string {
	if len(m.GetLabel()) != 1 {
		return ""
	}
	return m.GetLabel()[0].GetValue()
}
