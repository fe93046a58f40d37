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
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy"
)

// maxUnseenRevisions is far more than a client can be ahead of Parallax, and far less than the runbook's
// --bump-revision.
const maxUnseenRevisions = 100_000_000

// A historyReset is a reset for a lost history. It is safe for concurrent use.
type historyReset struct {
	beganAt time.Time
	// reached is the last revision of the lost history that Parallax has seen.
	reached int64

	// expectsRollback is set if the reset is for a switch to a recovered cluster, whose rollback the
	// durability check has yet to report.
	expectsRollback atomic.Bool
	// isBehind is set until the new history has passed the lost one. For the same reason as in a
	// [repeatedReset], kube-apiserver then has to list once more.
	isBehind atomic.Bool
	// kubernetesRevision is the highest revision from which a selected watch of Kubernetes has continued,
	// or zero. It can be above reached, because clients see a write before the probes do.
	kubernetesRevision atomic.Int64

	notReset report.List[report.Client] // see [Handler.OnResetFailure]; guarded by Handler.mu
}

// selects is the reset's [selector]. A watch that starts far above the lost history belongs to the new
// history. So does a watch of the present, because every connection to the lost history has ended.
func (r *historyReset) selects(w inspect.Watch) bool {
	if w.StartRevision == 0 || w.StartRevision-r.reached >= maxUnseenRevisions {
		return false
	}
	for w.IsKubernetes {
		old := r.kubernetesRevision.Load()
		if old >= w.StartRevision || r.kubernetesRevision.CompareAndSwap(old, w.StartRevision) {
			break
		}
	}
	return true
}

// isLasting reports whether r, which may be nil, still ends watches.
func (r *historyReset) isLasting() bool { return r != nil && time.Since(r.beganAt) < proxy.ResetWindow }

// takeRepeat reports, at most once, whether the second reset is due now that the cluster is at revision.
func (r *historyReset) takeRepeat(revision int64, now time.Time) bool {
	seen := r.kubernetesRevision.Load()
	hasPassed := seen > 0 && revision > max(r.reached, seen)
	return hasPassed && now.Sub(r.beganAt) >= proxy.ResetDelay && r.isBehind.Swap(false)
}

// followHistory begins the resets that a routing decision calls for.
func (h *Handler) followHistory(d routing.Decision) {
	// During an incident, the members have different histories, and any of them may have survived. A
	// loss that a switch does not show is left to the durability check.
	if change := d.ClusterSwitch; change != nil {
		latest := h.cfg.Incident.History()
		if isIncidentOpen := latest.ID != "" && latest.ClosedAt.IsZero(); isIncidentOpen || !change.KeepsHistory() {
			r := newHistoryReset(change.From.Revision, change.To.Revision)
			r.expectsRollback.Store(change.Reason == routing.SwitchRecovered)
			h.resetHistory(r, "Parallax has switched to a cluster with another history")
		}
	}

	if r := h.history.Load(); r != nil && r.takeRepeat(d.Pin.LatestRevision, time.Now()) {
		h.reset(func(w inspect.Watch) bool { return w.IsKubernetes }, h.newHistoryEvent(
			"kube-apiserver's watches are being ended a second time, because the cluster has passed its old revision"))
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
	r := &historyReset{beganAt: time.Now(), reached: reached}
	r.isBehind.Store(current <= reached)
	return r
}

func (h *Handler) resetHistory(r *historyReset, cause string) {
	if h.cfg.ResetMode != config.ResetNone {
		h.history.Store(r)
		h.reset(r.selects, h.newHistoryEvent("watches are being ended, because "+cause))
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
