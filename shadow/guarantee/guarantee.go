package guarantee

// An APIGuarantee is one of etcd's API guarantees.
type APIGuarantee string

// These are the guarantees that a [Checker] checks.
const (
	// Durability means that a committed write is never lost.
	Durability APIGuarantee = "durability"
	// LinearizableRead means that a linearizable read reflects every
	// write that completed before the read started.
	LinearizableRead APIGuarantee = "linearizable_read"
	// WatchOrder means that a watch receives events in the order of their
	// revisions, once each, and before any progress notification that covers them.
	WatchOrder APIGuarantee = "watch_order"
	// WatchCompleteness means that a watch does not skip any event.
	WatchCompleteness APIGuarantee = "watch_completeness"
)

// Names lists all guarantees. The caller must not modify it.
var Names = []APIGuarantee{Durability, LinearizableRead, WatchOrder, WatchCompleteness}
