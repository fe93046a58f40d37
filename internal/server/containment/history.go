package containment

// This file resets watches after the cluster has lost the history that its clients have seen, through a
// rollback or a switch to another cluster.

import (
	"slices"
	"sync"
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

// maxRepeats limits the repetitions of one [historyReset], because any client can trigger one by watching
// from a future revision.
const maxRepeats = 3

// A historyReset is a reset for a lost history. It is safe for concurrent use.
type historyReset struct {
	beganAt time.Time
	// reached is the last revision of the lost history that Parallax has seen.
	reached int64

	// expectsRollback is set if the reset is for a switch to a recovered cluster, whose rollback the
	// durability check has yet to report.
	expectsRollback atomic.Bool

	notReset report.List[report.Client] // see [Handler.OnResetFailure]; guarded by Handler.mu

	mu sync.Mutex // guards the remaining fields
	// isBehind is set while the new history has yet to pass the lost one. For the same reason as in a
	// [repeatedReset], kube-apiserver then has to list once more.
	isBehind bool
	// kubernetesRevision is the highest revision from which a selected watch of Kubernetes has continued,
	// or zero. It can be above reached, because clients see a write before the probes do.
	kubernetesRevision int64
	kubernetesSeenAt   time.Time // when kubernetesRevision last rose
	numRepeats         int
}

// selects is the reset's [selector]. A watch that starts far above the lost history belongs to the new
// history. So does a watch of the present, because every connection to the lost history has ended.
func (r *historyReset) selects(w inspect.Watch) bool {
	if w.StartRevision == 0 || w.StartRevision-r.reached >= maxUnseenRevisions {
		return false
	}
	if w.IsKubernetes {
		r.mu.Lock()
		defer r.mu.Unlock()
		if w.StartRevision > r.kubernetesRevision {
			r.kubernetesRevision, r.kubernetesSeenAt = w.StartRevision, time.Now()
		}
	}
	return true
}

// selectsAgain is the [selector] of a repetition. It too records the revisions of the watches.
func (r *historyReset) selectsAgain(w inspect.Watch) bool { return w.IsKubernetes && r.selects(w) }

// isLasting reports whether r, which may be nil, still ends watches.
func (r *historyReset) isLasting() bool { return r != nil && time.Since(r.beganAt) < proxy.ResetWindow }

// takeRepeat reports whether the reset has to be repeated now, and if so, counts it as repeated.
func (r *historyReset) takeRepeat(probe revisionProbe, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	// A watch starts one revision after the last one that its client saw. If a later probe finds the
	// cluster below that revision, the client saw writes that have been lost.
	if probe.requestedAt.After(r.kubernetesSeenAt) && probe.revision < r.kubernetesRevision-1 {
		r.isBehind = true
	}

	hasPassed := r.kubernetesRevision > 0 && probe.revision > max(r.reached, r.kubernetesRevision)
	if !r.isBehind || !hasPassed || now.Sub(r.beganAt) < proxy.ResetDelay || r.numRepeats == maxRepeats {
		return false
	}
	r.isBehind = false
	r.numRepeats++
	return true
}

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
	if r := h.history.Load(); r != nil && r.takeRepeat(probe, in.now) {
		h.reset(r.selectsAgain, h.newHistoryEvent(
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
	return &historyReset{beganAt: time.Now(), reached: reached, isBehind: current <= reached}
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
