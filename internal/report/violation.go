package report

// A Violation describes a response that contradicts one of etcd's API
// guarantees. It does not imply that the members store different data.
type Violation struct {
	// Guarantee is the guarantee that was violated.
	Guarantee Guarantee `json:"guarantee"`
	// ReasonCode identifies how the guarantee was violated. It has the same values
	// as the reason label of parallax_guarantee_violations_total.
	ReasonCode string `json:"reason"`
	// Message explains the violation in one or more sentences. Its wording may
	// change between releases.
	Message string `json:"message"`
	// DetectedAt is when the violation was detected.
	DetectedAt Time `json:"time"`
	// CountSinceStartup is the number of violations with this guarantee and reason
	// since the instance started, whether or not they were logged.
	CountSinceStartup int64 `json:"count"`
	// Endpoint is the endpoint that served the client. It is absent if the
	// violation concerns the whole cluster.
	Endpoint string `json:"endpoint,omitempty"`
	// MemberID is the ID of the member that sent the response, if it is known.
	MemberID string `json:"member_id,omitempty"`
	// Revision is the revision that was served, or that of the missing event.
	Revision int64 `json:"revision"`
	// MinAllowedRevision is the lowest revision that the guarantee allowed, if
	// there is one.
	MinAllowedRevision int64 `json:"expected_revision,omitempty"`
	// Key is the key of the affected event or record, if there is one. It is
	// redacted and encoded like the key of a difference, and is cut off after
	// 768 bytes.
	Key string `json:"key,omitempty"`
}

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
