package reset

// This file decides whose watches are reset.

import (
	"slices"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// A Selector reports whether a reset applies to a watch. It must not block.
type Selector func(Watch) bool

// All selects every watch.
func All(Watch) bool { return true }

// AfterDrain returns the selector for the drain of a member. unverified covers the keys that the member has
// relayed without a majority's confirmation.
func AfterDrain(unverified []keyspan.Span) Selector {
	return func(w Watch) bool {
		// Kubernetes' watches recover reliably, and may have come through another instance. Many other
		// clients use the same options, but fail or silently stop watching, so spare them unless their cache can
		// be wrong.
		mayBeWrong := w.IsCompressed || (w.StartRevision > 0 && slices.ContainsFunc(unverified, w.Keys.Overlaps))
		return w.IsInRegistry || mayBeWrong
	}
}

// OnlyKubernetes narrows s to the watches that look like kube-apiserver's. Only it needs a second reset, once the
// cluster has passed the revision that its own clients have seen.
func (s Selector) OnlyKubernetes() Selector {
	return func(w Watch) bool { return w.IsKubernetes && s(w) }
}
