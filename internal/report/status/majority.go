package status

import (
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/majority"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A MajorityState is the state of --wait-for-majority.
type MajorityState struct {
	majority.Status
	// NumUntapped and UntappedAt are the results of [proxy.Proxy.UntappedConns].
	NumUntapped int
	UntappedAt  time.Time
	// Exposure is nil while a suspect of the open incident can still acknowledge writes.
	Exposure *Exposure
}

// An Exposure describes the period that ended when an incident was closed, or its last
// suspect was removed. A later write cannot be lost through that incident.
type Exposure struct {
	IncidentID string
	// UnprotectedWriteAt is the last time in it at which a write may have lacked a majority.
	UnprotectedWriteAt time.Time
}

func (s *MajorityState) isWithholding() bool { return !s.IsPaused && len(s.WithheldIDs) > 0 }

// LastUnprotectedWrite returns when a write may last have been acknowledged without a majority.
func (s *MajorityState) LastUnprotectedWrite() time.Time {
	if s.UntappedAt.After(s.UnprotectedWriteAt) {
		return s.UntappedAt
	}
	return s.UnprotectedWriteAt
}

// status returns s for a report and, unless the wait is active, a warning.
func (s *MajorityState) status(names Namer) (m *report.MajorityStatus, warning string) {
	m = &report.MajorityStatus{
		Protected: s.Protected, Unprotected: s.Unprotected, Withheld: s.Withheld,
		UnprotectedConnections: int64(s.NumUntapped), UnprotectedWriteAt: report.Time{Time: s.LastUnprotectedWrite()},
	}
	list := func(ids []quorum.MemberID) string { return report.JoinWords(names.Members(ids)) }
	warn := func(state report.MajorityState, format string, args ...any) {
		m.State = state
		warning = fmt.Sprintf(format, args...)
	}
	switch {
	case s.IsPaused:
		warn(report.MajorityInactive, "Responses do not wait for a majority while the checks are paused.")
	case s.isWithholding():
		warn(report.MajorityWithholding, "Parallax withholds the responses of %s, because no majority has made "+
			"the same changes.", list(s.WithheldIDs))
	case s.Tie == majority.TieOverData:
		warn(report.MajorityInactive, "Responses are unprotected, because no majority agrees on the stored data.")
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
		m.AreReadsUnprotected = s.LacksSpareVoter
	}
	return m, warning
}

func describeMajority(m *report.MajorityStatus) string {
	text := fmt.Sprintf("%s; %s protected, %s unprotected, %s withheld", m.State,
		report.Plural(m.Protected, "response"), report.FormatCount(m.Unprotected), report.FormatCount(m.Withheld))
	if m.AreReadsUnprotected {
		text += "; reads are unprotected until a voter can be spared"
	}
	if m.UnprotectedConnections > 0 {
		text += "; " + report.Plural(m.UnprotectedConnections, "unprotected connection") + " (HTTP/1.1, or not decoded)"
	}
	return text
}

// provesNoLostWrite reports whether every write that this process has acknowledged since
// the members last agreed was also made by a member that has not diverged. See "The status"
// in docs/design/majority.md.
func provesNoLostWrite(s InstanceState) bool {
	if s.Proxy == nil || s.Proxy.Majority == nil {
		return false
	}
	open := s.Detector.Incident
	isTie := func(f *verify.Finding) bool { return len(f.Divergent) == 0 }
	lacksMajority := open.IsOpen() && (open.HasLostMajority || slices.ContainsFunc(open.Findings, isTie))
	a := s.Detector.History
	unprotectedAt := s.Proxy.Majority.LastUnprotectedWrite()
	if e := s.Proxy.Majority.Exposure; e != nil && e.IncidentID == a.ID {
		unprotectedAt = e.UnprotectedWriteAt
	}
	wasProtected := !a.AgreedAt.IsZero() && !unprotectedAt.After(a.AgreedAt)
	return wasProtected && !a.MayShareDamage && !lacksMajority
}
