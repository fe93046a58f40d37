package status

import (
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// SharedDamageWarning is a suffix for the message that the members agree again. It applies when
// [incident.State.MayShareDamage] is set. Raft snapshots may then have spread the damage, so
// agreement doesn't prove that the data is correct.
const SharedDamageWarning = `, but that data may be damaged, because most voters differed from the others ` +
	`at some time; see "parallax runbook sides"`

// addHistory describes the open incident in r.Incident, or the last closed incident in
// r.LastIncident. It must run after addVerdict, and s.Detector must not be nil.
func addHistory(r *report.Report, s InstanceState) {
	history := s.Detector.History
	names := s.Names
	if history.ID == "" {
		return // this process has seen no incident
	}

	out := &report.Incident{
		ID: history.ID, OpenedAt: report.Time{Time: history.OpenedAt}, ResolvedAt: report.Time{Time: history.ClosedAt},
	}
	if s.Proxy != nil {
		out.Drain = s.Proxy.Drain
	}

	// Replace the stub that AddIncident created. Neither branch applies if the incident opened
	// between ReadDetectorState's reads of Incident and History; the next report will show it.
	if r.Incident != nil {
		out.IsConfirming = r.Incident.IsConfirming
		r.Incident = out
	} else if !history.ClosedAt.IsZero() {
		r.LastIncident = out
	}

	add := func(label, text string) {
		if text != "" {
			out.Details = append(out.Details, report.Detail{Label: label, Text: escape.Text(text)})
		}
	}

	// Only the first key is named, and the other keys are just counted.
	findings := report.Findings{MaxPerKind: 1}
	for _, f := range history.Findings {
		findings.Add(*f)
	}

	// When did it happen?
	add("Resolved", describeResolution(history, r.CreatedAt.Time))
	add("Detected", formatPast(history.OpenedAt, r.CreatedAt.Time))
	if !history.AgreedAt.IsZero() && history.ClosedAt.IsZero() {
		// This tells the operator which crashes and raft snapshots are too old to matter.
		add("Last consistent", formatPast(history.AgreedAt, r.CreatedAt.Time))
	}

	// What differs? Prefer a key, because its write revision dates the divergence. Otherwise,
	// fall back to the first finding that was recorded.
	if f := findings.EarliestKey(); f != nil {
		out.EarliestKey = names.formatKey(f.Key, f.MaxCreateRevision())
		key := report.KeyText(out.EarliestKey)
		text := names.describe(f, key)
		if !history.ClosedAt.IsZero() {
			// describe uses the present tense, which would be wrong for a closed incident.
			text = key + " differed on " + report.JoinWords(names.Members(f.Suspects()))
		}
		add("First key", fmt.Sprintf("%s (revision %d)", text, f.WriteRevision))
	} else if len(history.Findings) > 0 {
		add("Difference", names.Describe(history.Findings[0]))
	}
	add("Other keys", findings.DescribeOtherKeys(names.formatKey))

	// What happened to the clients? addClientSafety describes their current state.
	if out.Drain != nil {
		add("Drain", describeDrain(out.Drain))
	} else if len(history.Avoided) > 0 {
		// This process drained nobody, for example because it is an observer or has restarted.
		text := "any client that used " + report.JoinWords(names.Members(history.Avoided)) +
			" may have cached wrong data"
		if s.Proxy != nil {
			text = "this proxy has moved no client since it started; " + text
		}
		add("Drain", text)
	}

	// Were writes lost? The question arises only for avoided members, whose keys or revision
	// differ. Once they have been removed, their repair has answered it.
	isListed := func(id quorum.MemberID) bool { return r.Member(id.String()) != nil }
	// After --force-new-cluster on a member that is behind, Parallax keeps waiting for the old cluster.
	mayBeReplaced := r.Cause == report.CauseSplit && r.HasNotice(report.CodeNoQuorum)
	switch {
	case len(history.Avoided) > 0 && provesNoLostWrite(s) && !mayBeReplaced:
		// A rollback takes seconds to detect, and longer while the comparisons are paused.
		add("Writes", "none that this proxy acknowledged were lost since the members last agreed, unless the "+
			"cluster was restored or rebuilt from one member; other clients may have lost some")
	case !slices.ContainsFunc(history.Avoided, isListed):
	case r.Incident != nil && !hasSeenRollback(s.Detector) && !mayBeReplaced:
		add("Writes", "some may have been lost; a repair can list them")
	default:
		add("Writes", "some may have been lost")
	}
}

// describeResolution says when and why the incident closed, or returns "" if it is still open.
func describeResolution(history incident.History, now time.Time) string {
	if history.ClosedAt.IsZero() {
		return ""
	}

	text := formatPast(history.ClosedAt, now)
	if !history.IsVerified {
		return text + "; no repair was verified, because the cluster was replaced or only one member remains"
	}
	text += "; the members' data matched again"
	if history.MayShareDamage {
		text += SharedDamageWarning
	}
	return text
}

// formatPast returns a phrase such as "2026-12-29 03:27:38 UTC, 4 minutes ago".
func formatPast(t, now time.Time) string {
	return t.UTC().Format(time.DateTime) + " UTC, " + formatAge(now.Sub(t))
}

// formatAge returns a phrase such as "4 minutes ago". A negative age counts as zero.
func formatAge(age time.Duration) string {
	var then time.Time
	return humanize.RelTime(then, then.Add(max(age, 0)), "ago", "")
}
