package report

// A Guarantee is one of etcd's API guarantees.
type Guarantee string

const (
	// GuaranteeDurability means that a committed write is never lost.
	GuaranteeDurability Guarantee = "durability"
	// GuaranteeLinearizableRead means that a linearizable read reflects every
	// write that completed before the read started.
	GuaranteeLinearizableRead Guarantee = "linearizable_read"
	// GuaranteeWatchOrder means that a watch receives events in the order of their
	// revisions, once each, and before any progress notification that covers them.
	GuaranteeWatchOrder Guarantee = "watch_order"
	// GuaranteeWatchCompleteness means that a watch does not skip any event.
	GuaranteeWatchCompleteness Guarantee = "watch_completeness"
)
