package kvcheck

import (
	"fmt"

	"github.com/etcd-parallax/parallax/cluster"
)

// A Reason explains why a comparison is inconclusive. Reasons are used as
// metric label values, so their number must be bounded.
type Reason string

// These reasons complement the ones that [ReadStatus.Reason] returns.
const (
	// TooFewMembers means that fewer than two members could be compared.
	TooFewMembers Reason = "too_few_members"
	// NoRevision means that the requested revision was below 2. Only reads at a
	// later revision are determined by the raft log.
	NoRevision Reason = "no_revision"
	// ChangedOnReread means that a member returned different data when the same
	// revision was read again.
	ChangedOnReread Reason = "changed_on_reread"
	// NotConfirmed means that there is a mismatch, but no second response from
	// one of the members involved.
	NotConfirmed Reason = "not_confirmed"
)

// Message returns an explanation of r for users. If there is no predefined
// message, it returns r itself.
func (r Reason) Message() string {
	if message := reasonMessages[r]; message != "" {
		return message
	}
	return string(r)
}

// reasonMessages holds the explanations for users. Each is worded to follow the
// name of a member or a key range.
var reasonMessages = map[Reason]string{
	FutureRevision.Reason(): "has a lower revision than others, and does not catch up: " +
		"it is behind, or its state is: run parallax diagnose",
	Compacted.Reason(): "has compacted what the others can still answer: one of them is far behind, run parallax " +
		"diagnose",
	PermissionDenied.Reason(): "refuses the read: give --user one with READ on all keys",
	ServerError.Reason():      "answers with an error: look at its log",
	Unreachable.Reason():      "does not answer",
	Timeout.Reason():          "is slow: try again, or with a lower --rate",
	ResourceExhausted.Reason(): fmt.Sprintf("an answer is over %d MiB, or the member has too much to do",
		cluster.MaxResponseBytes>>20),
	EpochChanged.Reason(): "its connection changed again and again",
	IDMismatch.Reason():   "another member or cluster answered",
	InvalidResponse.Reason(): "an answer is none that a healthy etcd gives: a record has rotted, or something else " +
		"answers at a member's address",
	BackingOff.Reason():  "was slow a moment ago, and is left alone for a while",
	RateLimited.Reason(): "the rate at which it may be read is too low for what is there",
	Quarantined.Reason(): "a member's connection broke while it read this: look at its log for a fatal line before " +
		"it is read again",
	ReadsSuspended.Reason(): "key reads are suspended, because a member disconnected during a read " +
		"and may have crashed",
	Paused.Reason(): "the shadow is paused",
	TooFewMembers:   "fewer than two members can be compared",
	NoRevision:      "nothing was written yet",
	ChangedOnReread: "it differed, and did not differ alike when it was asked again: try again",
	NotConfirmed:    "it differed, and a member did not answer when it was asked again: try again",
}
