package status

import (
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// AddMajority describes --wait-for-majority, after [AddClientStatus]. numUntapped and
// untappedAt are the results of [proxy.Proxy.UntappedConns].
func AddMajority(r *report.Report, s majority.Status, numUntapped int, untappedAt time.Time, names Namer) {
	m := &report.MajorityStatus{
		Protected: s.Protected, Unprotected: s.Unprotected, Withheld: s.Withheld,
		UnprotectedConnections: int64(numUntapped), UnprotectedWriteAt: report.Time{Time: s.UnprotectedWriteAt},
	}
	if untappedAt.After(s.UnprotectedWriteAt) {
		m.UnprotectedWriteAt.Time = untappedAt
	}
	list := func(ids []quorum.MemberID) string { return report.JoinWords(names.Members(ids)) }
	warn := func(state report.MajorityState, format string, args ...any) {
		m.State = state
		r.Warn(report.Noticef(report.CodeMajorityWait, format+` See "parallax runbook majority".`, args...))
	}
	switch {
	case s.IsPaused:
		warn(report.MajorityInactive, "Responses do not wait for a majority while the checks are paused.")
	case len(s.WithheldIDs) > 0:
		warn(report.MajorityWithholding, "Parallax withholds the responses of %s, because no majority has made "+
			"the same changes.", list(s.WithheldIDs))
	case len(s.DeniedIDs) > 0:
		warn(report.MajorityInactive, "The responses of %s are unprotected, because Parallax's user may not "+
			"watch all keys there.", list(s.DeniedIDs))
	case len(s.UnprotectedIDs) > 0:
		warn(report.MajorityInactive, "The responses of %s are unprotected, because too few voters report their "+
			"changes in time.", list(s.UnprotectedIDs))
	case len(s.ProtectedIDs) == 0:
		warn(report.MajorityInactive, "Responses are unprotected, because Parallax cannot watch the voters.")
	default:
		m.State = report.MajorityActive
	}

	text := fmt.Sprintf("%s; %s protected, %s unprotected, %s withheld", m.State,
		report.Plural(m.Protected, "response"), report.FormatCount(m.Unprotected), report.FormatCount(m.Withheld))
	if numUntapped > 0 {
		text += "; " + report.Plural(m.UnprotectedConnections, "unprotected connection") + " (HTTP/1.1, or not decoded)"
	}
	clients := r.Monitoring.Clients
	clients.Majority = m
	clients.Account = append(clients.Account, report.AccountLine{Label: "Majority", Text: escape.Text(text)})
}

// provesNoLostWrite reports whether every write that this process has acknowledged since
// the members last agreed was also made by a member that has not diverged. See "The status"
// in docs/design/majority.md.
func provesNoLostWrite(r *report.Report, a incident.Account) bool {
	if r.Monitoring == nil || r.Monitoring.Clients == nil || r.Monitoring.Clients.Majority == nil {
		return false
	}
	return !a.AgreedAt.IsZero() && !r.Monitoring.Clients.Majority.UnprotectedWriteAt.After(a.AgreedAt) &&
		!a.MayShareDamage && !r.HasNotice(report.CodeNoMajority)
}
