package compare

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
	// NoRevision means that the requested revision was below 2. Revision 1 is the empty store, and
	// a request for revision 0 reads whichever revision each member has reached.
	NoRevision Reason = "no_revision"
	// ChangedOnReread means that a member returned different data when the same
	// revision was read again.
	ChangedOnReread Reason = "changed_on_reread"
	// NotConfirmed means that there is a mismatch, but no second response from
	// one of the members involved.
	NotConfirmed Reason = "not_confirmed"
	// AuthDiverged means that a member denies a read which other members allow
	// for the same user. Users and roles are replicated through the raft log just
	// as keys are, so this is a form of divergence.
	AuthDiverged Reason = "auth_diverged"
	// NoSpaceAlarm means that the full scan is waiting for a NOSPACE alarm to be
	// disarmed.
	NoSpaceAlarm Reason = "nospace_alarm"
	// ScanDisabled means that periodic full scans are disabled, and that no
	// incident requires one.
	ScanDisabled Reason = "scan_disabled"
)

// Message returns an explanation of r for users. It is a complete clause that
// can follow a colon, as in "m2 was not compared: the request timed out". If
// there is no predefined message, Message returns r itself.
func (r Reason) Message() string {
	if message := reasonMessages[r]; message != "" {
		return message
	}
	return string(r)
}

var reasonMessages = map[Reason]string{
	FutureRevision.Reason(): "the member has not reached the revision being compared, so it is lagging " +
		"or has lost writes; run 'parallax check'",
	Compacted.Reason(): "the revision being compared has already been compacted, so one member may be " +
		"far behind the others; run 'parallax check'",
	PermissionDenied.Reason(): "permission was denied; set --user to an etcd user that can read all keys",
	ServerError.Reason():      "the member returned an error; check its etcd log",
	Unreachable.Reason():      "the member is unreachable",
	Timeout.Reason():          "the request timed out",
	ResourceExhausted.Reason(): fmt.Sprintf("the response was larger than %d MiB, or the member is overloaded",
		cluster.MaxResponseBytes>>20),
	ConnChanged.Reason(): "the connection to the member was interrupted",
	InvalidResponse.Reason(): "the member returned an invalid response; either a stored record is corrupt, " +
		"or the server at its address is not etcd",
	BackingOff.Reason():   "Parallax is backing off because the member recently responded slowly",
	RateLimited.Reason():  "the read rate limit is too low for the amount of data",
	NoSpareVoter.Reason(): "the cluster cannot spare a voter, and reading a damaged key can crash a member",
	ReadsSuspended.Reason(): "key reads are suspended because a member disconnected during a read " +
		"and may have crashed; they resume once that member has shown that it still has all keys",
	Paused.Reason(): "comparisons are paused",
	TooFewMembers:   "fewer than two members are available to compare",
	NoRevision:      "nothing has been written to the cluster yet",
	ChangedOnReread: "a mismatch could not be confirmed because a second read returned different data",
	NotConfirmed:    "a mismatch could not be confirmed because a member did not respond to a second read",
	AuthDiverged: "the member denies a read that other members allow, so its users or roles have diverged; " +
		"see 'parallax runbook auth'",
	NoSpaceAlarm: "etcd has an active NOSPACE alarm",
	ScanDisabled: "periodic full scans are disabled (--scan-interval=0) and no incident is open",
}
