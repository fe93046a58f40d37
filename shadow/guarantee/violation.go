package guarantee

import (
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A ViolationReason describes how a guarantee was violated. It is used as a
// metric label, so it must be one of the constants in this file.
type ViolationReason string

// ReasonEarlyProgressNotification means that a watch received a progress
// notification before events that the notification covers, in the pattern that
// a known race in current etcd versions produces. It is reported under
// [WatchOrder], and fires no alert.
const ReasonEarlyProgressNotification ViolationReason = "early_progress_notification"

// These are the other reasons for a violation of [WatchOrder].
const (
	// ReasonEventBeforeStartRevision means that a watch received an event with a
	// revision below its start revision.
	ReasonEventBeforeStartRevision ViolationReason = "event_before_start_revision"

	// ReasonEventOutOfOrder means that a watch received an event after a later
	// event, or after a response that had completed the event's revision.
	ReasonEventOutOfOrder ViolationReason = "event_out_of_order"

	// ReasonEventAfterProgressNotification means that a watch received an event
	// after a progress notification that covered the event's revision.
	ReasonEventAfterProgressNotification ViolationReason = "event_after_progress_notification"

	// ReasonStaleProgressNotification means that a watch received a progress
	// notification for a lower revision than it had already reached.
	ReasonStaleProgressNotification ViolationReason = "stale_progress_notification"
)

// ReasonStaleRevision means that a linearizable read returned a lower revision
// than another member had returned before the read was sent. It applies to
// [LinearizableRead].
const ReasonStaleRevision ViolationReason = "stale_revision"

// ReasonMissingEvent means that a watch advanced past a revision without
// receiving one of its events. It is the only reason for a violation of
// [WatchCompleteness].
const ReasonMissingEvent ViolationReason = "missing_event"

// These are the reasons for a violation of [Durability].
const (
	// ReasonRevisionRollback means that the cluster's revision has decreased: a
	// quorum returned at most [Violation.Revision] to linearizable reads after a
	// quorum had reached the higher [Violation.MinAllowedRevision].
	ReasonRevisionRollback ViolationReason = "revision_rollback"
	// ReasonLogRollback means that the raft index of a quorum has decreased, although
	// its revision has not, as after a restore with --bump-revision. The cluster had
	// reached [Violation.MinAllowedRevision] before.
	ReasonLogRollback ViolationReason = "log_rollback"

	// ReasonHistoryRewritten means that a quorum contradicts the state that a
	// quorum had earlier returned for [Violation.Key] at
	// [Violation.MinAllowedRevision]. The cluster has lost that revision, and has
	// since reused or skipped its number.
	ReasonHistoryRewritten ViolationReason = "history_rewritten"
)

// A SkipReason describes why a call or a watch was not checked. It is used as a
// metric label, so it must be a constant.
type SkipReason string

const (
	// SkipUnsupported means that a message was invalid, or that members might
	// interpret it differently than Parallax does. An example is a watch whose ID is
	// negative or may have belonged to a canceled watch.
	SkipUnsupported SkipReason = "unsupported"

	// SkipOverloaded means that a limit on memory or work was reached, or that the
	// tap could not deliver all of a call.
	SkipOverloaded SkipReason = "overloaded"

	// SkipNotCovered means that there was nothing to compare with in time: no
	// revision from a member, or no events from the reference watch.
	SkipNotCovered SkipReason = "not_covered"

	// SkipUnknownHistory means that the members involved may have different
	// histories, because one may have been restarted or restored, or has diverged.
	SkipUnknownHistory SkipReason = "unknown_history"
)

// A Violation describes a response that contradicts one of etcd's API
// guarantees. Its key is not redacted, so it must not be logged as it is.
type Violation struct {
	Guarantee APIGuarantee
	Reason    ViolationReason

	// Endpoint is the endpoint that served the client. It is zero for
	// [Durability], which concerns the whole cluster.
	Endpoint endpoint.Endpoint
	// MemberID identifies the member that served the client, according to the
	// response header. It is 0 if it is unknown.
	MemberID quorum.MemberID

	// Revision is the revision that was served or, for [ReasonMissingEvent], the
	// revision of the event that the watch did not receive.
	Revision int64
	// MinAllowedRevision is the lowest revision that the guarantee allowed. It is 0 for
	// [ReasonMissingEvent]. The reasons for [Durability] document their own use of it.
	MinAllowedRevision int64
	// Key is the key of the watch event concerned or, for
	// [ReasonHistoryRewritten], the key whose earlier state was contradicted. It
	// is empty if the violation concerns no key, or the key was not retained.
	Key []byte
}
