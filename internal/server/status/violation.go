package status

import (
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// violationWarningPeriod is how long a violation remains a warning in status
// reports.
const violationWarningPeriod = 24 * time.Hour

// maxEndpointLen is the length, in bytes, at which an endpoint is truncated in a violation message.
const maxEndpointLen = 300

// guaranteeTexts holds, for each guarantee, the summary of a violation, the code
// of its warning, and its topic in the runbook.
var guaranteeTexts = map[guarantee.APIGuarantee]struct {
	summary      string
	code         report.NoticeCode
	runbookTopic string
}{
	guarantee.Durability: {
		"the cluster has lost committed writes", report.CodeDurabilityViolated, "rollback",
	},
	guarantee.LinearizableRead: {
		"a linearizable read returned stale data", report.CodeStaleRead, "stale-read",
	},
	guarantee.WatchOrder: {
		"a watch received responses out of order", report.CodeWatchOutOfOrder, "watch-order",
	},
	guarantee.WatchCompleteness: {
		"a watch missed an event", report.CodeWatchEventMissed, "missed-event",
	},
}

// RunbookCommand returns the command that explains what to do about a violation.
func RunbookCommand(g guarantee.APIGuarantee) string {
	return "parallax runbook " + guaranteeTexts[g].runbookTopic
}

// addViolations adds a warning for each recent violation that needs attention. A violation doesn't
// show that the members differ, so it doesn't change the report's status.
func addViolations(status *report.Report, events []guarantee.ViolationEvent, names Namer) {
	for _, e := range events {
		// Early progress notifications come from a known race in current etcd versions, so they
		// don't warrant a warning.
		if e.Reason == guarantee.ReasonEarlyProgressNotification ||
			status.CreatedAt.Sub(e.DetectedAt) > violationWarningPeriod {
			continue
		}

		texts := guaranteeTexts[e.Guarantee]
		if e.Reason == guarantee.ReasonLogRollback {
			// A lower raft index proves a restore but not a loss: the backup may have had every write.
			texts.summary = "the cluster was restored, and may have lost writes"
		}

		warning := report.Noticef(texts.code,
			"At %s UTC, Parallax detected that %s (%s since startup). %s",
			e.DetectedAt.UTC().Format(time.DateTime), texts.summary, report.Plural(e.TotalViolations, "violation"),
			names.Violation(e))
		if e.MemberID != 0 {
			warning = warning.WithMembers(e.MemberID.String())
		}
		status.Warn(warning)
	}
}

// Violation explains e in one or more printable sentences. Any key is redacted and shortened.
func (n Namer) Violation(e guarantee.ViolationEvent) string {
	servedBy := "an unknown member"
	switch {
	case e.MemberID != 0:
		servedBy = "member " + n.Member(e.MemberID)
	case e.Endpoint != (endpoint.Endpoint{}):
		servedBy = truncate(e.Endpoint.String(), maxEndpointLen)
	}

	message := escape.Text(describeViolation(e.Violation, servedBy))
	if len(e.Key) > 0 {
		key, _ := n.Key(e.Key, 0)
		message += " The affected key is " + truncate(report.KeyText(key), maxExampleKeyLen) + "."
	}
	return message
}

// describeViolation returns the sentences that explain v, without its key.
// servedBy names the member that sent the response.
func describeViolation(v guarantee.Violation, servedBy string) string {
	switch v.Reason {
	case guarantee.ReasonRevisionRollback:
		return fmt.Sprintf("The cluster is at revision %d, although it had reached revision %d. "+
			"It may have been restored from a backup.", v.Revision, v.MinAllowedRevision)
	case guarantee.ReasonLogRollback:
		return fmt.Sprintf("The raft index of the cluster has decreased, so it was restored from a backup or reset. "+
			"It had reached revision %d, and any writes after that backup are lost.", v.MinAllowedRevision)
	case guarantee.ReasonHistoryRewritten:
		return fmt.Sprintf("The cluster no longer has the data that it had at revision %d. "+
			"It may have been restored from a backup.", v.MinAllowedRevision)
	case guarantee.ReasonStaleRevision:
		return fmt.Sprintf("A read from %s returned revision %d, although the cluster had returned revision %d "+
			"before the read was sent.", servedBy, v.Revision, v.MinAllowedRevision)
	case guarantee.ReasonEventBeforeStartRevision:
		return fmt.Sprintf("A watch on %s received an event at revision %d, although it started at revision %d.",
			servedBy, v.Revision, v.MinAllowedRevision)
	case guarantee.ReasonEventOutOfOrder:
		return fmt.Sprintf("A watch on %s received a repeated or late event at revision %d, when the next event "+
			"had to be at revision %d or later.", servedBy, v.Revision, v.MinAllowedRevision)
	case guarantee.ReasonEventAfterProgressNotification:
		// The first revision allowed after a notification is the notification's revision plus one.
		return fmt.Sprintf("A watch on %s received an event at revision %d after a progress notification for "+
			"revision %d.", servedBy, v.Revision, v.MinAllowedRevision-1)
	case guarantee.ReasonStaleProgressNotification:
		return fmt.Sprintf("A watch on %s received a progress notification for revision %d, although it had "+
			"already reached revision %d.", servedBy, v.Revision, v.MinAllowedRevision)
	case guarantee.ReasonEarlyProgressNotification:
		return fmt.Sprintf("A new watch on %s received a progress notification out of order. The notification "+
			"was probably generated before the watch was created, which is a known race in current etcd versions.",
			servedBy)
	case guarantee.ReasonMissingEvent:
		return fmt.Sprintf("A watch on %s skipped the event at revision %d.", servedBy, v.Revision)
	}
	return fmt.Sprintf("A response from %s at revision %d violates the %s guarantee (%s).",
		servedBy, v.Revision, v.Guarantee, v.Reason)
}
