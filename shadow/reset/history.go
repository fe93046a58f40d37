package reset

// This file decides whose watches are reset after the cluster has lost the history that its clients have seen.

import (
	"sync"
	"time"
)

// maxUnseenRevisions is far more than a client can be ahead of Parallax, and far less than the runbook's
// --bump-revision.
const maxUnseenRevisions = 100_000_000

// MaxRepeats limits the repetitions of the reset for one [LostHistory], because any client can trigger one by
// watching from a future revision.
const MaxRepeats = 3

// A LostHistory selects the watches of a history that a rollback or another cluster has replaced. It is safe for
// concurrent use.
type LostHistory struct {
	// reached is the last revision of the lost history that Parallax has seen.
	reached int64

	mu sync.Mutex // guards the remaining fields
	// isBehind is set while the new history has yet to pass the lost one. kube-apiserver then has to list once more.
	isBehind bool
	// kubernetesRevision is the highest revision from which a selected watch of Kubernetes has continued,
	// or zero. It can be above reached, because clients see a write before the probes do.
	kubernetesRevision int64
	kubernetesSeenAt   time.Time // when kubernetesRevision last rose
	numRepeats         int
}

// NewLostHistory describes a history that had reached one revision, and has been replaced by a history at the
// current revision.
func NewLostHistory(reached, current int64) *LostHistory {
	return &LostHistory{reached: reached, isBehind: current <= reached}
}

// Selects is a [Selector]. A watch that starts far above the lost history belongs to the new
// history. So does a watch of the present, because every connection to the lost history has ended.
func (h *LostHistory) Selects(w Watch) bool {
	if w.StartRevision == 0 || w.StartRevision-h.reached >= maxUnseenRevisions {
		return false
	}
	if w.IsKubernetes {
		h.mu.Lock()
		defer h.mu.Unlock()
		if w.StartRevision > h.kubernetesRevision {
			h.kubernetesRevision, h.kubernetesSeenAt = w.StartRevision, time.Now()
		}
	}
	return true
}

// TakeRepeat reports whether the reset has to be repeated now, and if so, counts it as repeated. The cluster had
// the given revision no earlier than probedAt.
func (h *LostHistory) TakeRepeat(revision int64, probedAt time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()

	// A watch starts one revision after the last one that its client saw. If a later probe finds the
	// cluster below that revision, the client saw writes that have been lost.
	if probedAt.After(h.kubernetesSeenAt) && revision < h.kubernetesRevision-1 {
		h.isBehind = true
	}

	hasPassed := h.kubernetesRevision > 0 && revision > max(h.reached, h.kubernetesRevision)
	if !h.isBehind || !hasPassed || h.numRepeats == MaxRepeats {
		return false
	}
	h.isBehind = false
	h.numRepeats++
	return true
}
