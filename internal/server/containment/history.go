package containment

// This file resets watches after the cluster has lost the history that its clients have seen, through a
// rollback or a switch to another cluster.

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/reset"
)

// A historyReset is a reset for a lost history. It is safe for concurrent use.
type historyReset struct {
	beganAt time.Time
	lost    *reset.LostHistory

	// expectsRollback is set if the reset is for a switch to a recovered cluster, whose rollback the
	// durability check has yet to report.
	expectsRollback atomic.Bool

	notReset report.List[report.Client] // see [Handler.OnResetFailure]; guarded by Handler.mu
}

// isLasting reports whether r, which may be nil, still ends watches.
func (r *historyReset) isLasting() bool { return r != nil && time.Since(r.beganAt) < reset.Window }

// followHistory resets watches after a cluster switch, and repeats the latest reset when that is due.
func (h *Handler) followHistory(in containmentInput) {
	// During an incident, the members have different histories, and any of them may have survived. A
	// loss that a switch does not show is left to the durability check.
	if change := in.ClusterSwitch; change != nil {
		latest := h.cfg.Incident.History()
		if isIncidentOpen := latest.ID != "" && latest.ClosedAt.IsZero(); isIncidentOpen || !change.KeepsHistory() {
			r := newHistoryReset(change.From.Revision, change.To.Revision)
			r.expectsRollback.Store(change.Reason == routing.SwitchRecovered)
			h.resetHistory(r, "Parallax has switched to a cluster with another history")
		}
	}

	// Use the pin's revision too, in case the members are reachable only through a load balancer.
	probe := in.clusterProbe()
	probe.revision = max(probe.revision, in.Pin.LatestRevision)
	r := h.history.Load()
	if r != nil && in.now.Sub(r.beganAt) >= reset.Delay && r.lost.TakeRepeat(probe.revision, probe.requestedAt) {
		h.reset(reset.Selector(r.lost.Selects).OnlyKubernetes(), h.newHistoryEvent(
			"kube-apiserver's watches are being ended again, because the cluster has passed its old revision"))
	}
}

// OnRollback begins a reset, because the cluster has lost writes after it had reached the given revision.
// It does not block, and is safe for concurrent use.
func (h *Handler) OnRollback(reached int64) {
	// One restore can cause both a switch and a rollback. Another reset would end the watches of the
	// clients that have just listed again.
	if r := h.history.Load(); r.isLasting() && r.expectsRollback.Swap(false) {
		return
	}
	current := h.cfg.Members.RoutingDecision().Pin.LatestRevision
	h.resetHistory(newHistoryReset(reached, current), "the cluster was rolled back")
}

// newHistoryReset returns the reset for a history that had reached one revision, and has been replaced by
// a history at the current revision.
func newHistoryReset(reached, current int64) *historyReset {
	return &historyReset{beganAt: time.Now(), lost: reset.NewLostHistory(reached, current)}
}

func (h *Handler) resetHistory(r *historyReset, cause string) {
	if h.cfg.ResetMode != config.ResetNone {
		h.history.Store(r)
		h.reset(r.lost.Selects, h.newHistoryEvent("watches are being ended, because "+cause))
	}
}

func (h *Handler) newHistoryEvent(summary string) divergencelog.Event {
	return divergencelog.Event{
		Time: report.Time{Time: time.Now()}, Type: divergencelog.WatchesReset, Summary: summary,
		Cluster: h.cfg.Names.Cluster(h.cfg.Members.RoutingDecision().Pin.ClusterID),
	}
}

// HistoryReset describes the latest reset for a rollback or a switch. It returns the zero value if there
// has been none. h may be nil.
func (h *Handler) HistoryReset() status.HistoryReset {
	if h == nil || h.history.Load() == nil {
		return status.HistoryReset{}
	}
	r := h.history.Load()
	h.mu.Lock()
	defer h.mu.Unlock()
	return status.HistoryReset{BeganAt: r.beganAt, NotReset: slices.Clone(r.notReset)}
}
