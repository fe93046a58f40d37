// Package incidentlog renders the typed events of packages incident and
// guarantee as reports, which are the lines of the divergence log. It redacts
// sensitive key names.
package incidentlog

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"iter"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/describe"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Renderer converts the events and keys of an [incident.Tracker] to reports.
type Renderer struct {
	// ClusterName is the value of --cluster-name.
	ClusterName string

	// RedactKey returns a key's name as it may appear in output. If nil, names
	// are not redacted.
	RedactKey func(key string, createRevision int64) string

	// DiagnoseFlags are added to the "parallax diagnose" command that reports
	// suggest.
	DiagnoseFlags []string
}

// StatusReport returns a report on the current state of the incident. It is
// divergent while an incident is open, and otherwise consistent: the caller has
// to add the reasons, if any, why the members have not been fully compared.
//
// members lists all members, each with the status ok or unreachable. It is not
// modified.
func (r Renderer) StatusReport(s incident.Snapshot, members []report.Member) *report.Report {
	out := r.newReport(s, members)
	if !s.IsOpen() {
		out.Summary = "no divergence has been confirmed"
		return out
	}

	r.describeOpenIncident(out, s)
	for _, key := range s.Keys {
		out.Differences = append(out.Differences, r.keyDifference(key))
	}
	slices.SortFunc(out.Differences, func(a, b report.Difference) int { return cmp.Compare(a.Key, b.Key) })
	out.Differences = append(out.Differences, metadataDifferences(s)...)
	return out
}

// EventReport returns the report for one line of the divergence log. It is
// small enough to be passed to [LineEncoder], and lists the first
// [NumListedKeys] of e.Keys. members is as for [Renderer.StatusReport].
func (r Renderer) EventReport(e incident.Event, members []report.Member) *report.Report {
	if !e.IsOpen() && e.Closure.Cause.Kind == incident.CauseClusterReplaced {
		// Do not list the current members. They belong to the new cluster, whereas
		// the incident concerns the cluster that it replaced.
		members = nil
	}
	out := r.newReport(e.Snapshot, members)

	switch e.Type {
	case incident.EventOpened:
		out.Event = report.EventOpened
		r.describeOpenIncident(out, e.Snapshot)
	case incident.EventChanged:
		out.Event = report.EventUpdated
		r.describeOpenIncident(out, e.Snapshot)
	case incident.EventClosed:
		out.Event = report.EventResolved
		r.describeClosedIncident(out, e.Snapshot)
	case incident.EventVerified:
		out.Event = report.EventVerified
		out.Summary = fmt.Sprintf("a full scan found the same data on all %d members", len(e.ClusterMembers))
	}

	var keys []report.Difference
	for _, key := range e.Keys {
		keys = append(keys, r.keyDifference(key))
	}
	fitEventToLineLimit(out, keys, metadataDifferences(e.Snapshot))
	return out
}

// KeysJSON yields each key that differs as a [report.Difference] that is encoded
// as one line of JSON.
func (r Renderer) KeysJSON(keys iter.Seq[incident.DivergentKey]) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for key := range keys {
			if len(key.Groups) < 2 {
				// Skip a key on which the remaining members agree. The members that
				// disagreed have left the cluster.
				continue
			}
			difference := r.keyDifference(key)
			if !yield(report.JSONLine(&difference)) {
				return
			}
		}
	}
}

// newReport returns a base report whose status is [report.StatusConsistent]
// until the caller changes it. The report lists the given members, or
// s.ClusterMembers if members is empty.
func (r Renderer) newReport(s incident.Snapshot, members []report.Member) *report.Report {
	out := report.New(s.Time)
	out.Cluster.Name = r.ClusterName
	if s.ClusterID != 0 {
		out.Cluster.ID = formatID(s.ClusterID)
	}

	out.Members = slices.Clone(members)
	if len(members) == 0 {
		for _, m := range s.ClusterMembers {
			findOrAddMember(out, incident.MemberRef{ID: m.ID, Name: m.Name}).Endpoint = m.URL
		}
	}
	return out
}

// findOrAddMember returns the report's entry for a member. A restored incident
// can concern a member before any member list has been obtained.
func findOrAddMember(out *report.Report, m incident.MemberRef) *report.Member {
	id := m.ID.String()
	if out.Member(id) == nil {
		out.Members = append(out.Members, report.Member{ID: id, Name: m.Name, Status: report.MemberUnverified})
	}
	return out.Member(id)
}

// downgradeOKToUnverified changes a member's status from ok to unverified.
func downgradeOKToUnverified(m *report.Member) {
	if m != nil && m.Status == report.MemberOK {
		m.Status = report.MemberUnverified
	}
}

func markAllMembersUnverified(out *report.Report) {
	for i := range out.Members {
		downgradeOKToUnverified(&out.Members[i])
	}
}

// describeOpenIncident adds everything about an open incident to out, except for
// the list of differences.
func (r Renderer) describeOpenIncident(out *report.Report, s incident.Snapshot) {
	out.Status = report.StatusDivergent
	out.Summary = r.summarizeOpenIncident(s)
	out.DifferenceCounts = convertCounts(s.DistinctDivergenceCounts, s.TotalsAreLowerBound)
	out.NextCommand = r.diagnoseCommand(s.ClusterMembers)
	out.Incident = convertIncident(s)

	if len(s.Members) == incident.MaxMembersPerEvent {
		// The list of divergent members has reached its limit and may be truncated,
		// so a member that it omits may have diverged too.
		markAllMembersUnverified(out)
	}
	for _, id := range s.MembersToScan {
		downgradeOKToUnverified(out.Member(id.String()))
	}
	for _, id := range s.MembersInNoMajorityDiffs {
		if m := out.Member(id.String()); m != nil {
			m.Status = report.MemberConflicting
		}
	}

	var notDrained []incident.MemberRef
	for _, summary := range s.Members {
		if summary.IsUnattributed() {
			out.Warn(noMajorityNotice().WithMembers(
				formatIDs(s.MembersInNoMajorityDiffs[:min(len(s.MembersInNoMajorityDiffs), maxNoticeIDs)])...))
			continue
		}
		m := findOrAddMember(out, summary.MemberRef)
		m.Status = report.MemberDivergent
		m.RevisionOffset = summary.RevisionGap
		m.DifferenceCounts = convertCounts(summary.Counts, summary.IsLowerBound)
		if summary.DrainWithheld {
			notDrained = append(notDrained, summary.MemberRef)
		}
	}
	if len(notDrained) > 0 {
		out.Warn(drainWithheldNotice(notDrained))
	}
}

// describeClosedIncident adds the outcome of an incident to out. The result is
// consistent only if the final scan covered every member.
func (r Renderer) describeClosedIncident(out *report.Report, s incident.Snapshot) {
	closure := s.Closure
	out.Incident = convertIncident(s)

	if closure.Reason == incident.ReasonAbandoned {
		var reason report.Notice
		out.Summary, reason = describeUnverifiedClosure(closure.Cause)
		out.MarkInconclusive(reason)
		markAllMembersUnverified(out)
		return
	}

	out.Summary = summarizeResolution(s)
	if len(closure.UnscannedMembers) > 0 {
		out.MarkInconclusive(notScannedNotice(closure.UnscannedMembers))
	}
	for _, m := range closure.UnscannedMembers {
		downgradeOKToUnverified(out.Member(m.ID.String()))
	}
	if closure.NumVoters < closure.NumVotersAtOpen {
		// The cluster has fewer voters than when the incident opened. Warn about
		// that, so that the operator does not conclude that the repair is finished.
		out.Warn(voterCountDecreasedNotice(closure))
		out.NextCommand = r.diagnoseCommand(s.ClusterMembers)
	}
}

// convertIncident returns the identity and history of the snapshot's incident,
// or nil if it has not been opened yet.
func convertIncident(s incident.Snapshot) *report.Incident {
	if s.FirstOpenedAt.IsZero() {
		return nil
	}
	out := &report.Incident{ID: fmt.Sprintf("%016x", s.IncidentID), OpenedAt: report.Time{Time: s.FirstOpenedAt}}
	for _, entry := range s.Timeline {
		out.Timeline = append(out.Timeline,
			report.TimelineEntry{Time: report.Time{Time: entry.Time}, Message: describeEntry(entry)})
	}
	if !s.IsOpen() {
		out.Resolution = report.ResolutionConsistent
		if s.Closure.Reason == incident.ReasonAbandoned {
			out.Resolution = report.ResolutionAbandoned
		}
	}
	return out
}

func convertCounts(counts incident.Counts, isLowerBound bool) report.DifferenceCounts {
	out := report.DifferenceCounts{IsLowerBound: isLowerBound}
	for c := range incident.NumCategories {
		out.Add(categories[c].differenceType, *counts.Field(c))
	}
	return out
}

func (r Renderer) redactedKeyName(key incident.DivergentKey) string {
	if r.RedactKey == nil {
		return formatKey(string(key.Key))
	}
	return formatKey(r.RedactKey(string(key.Key), key.CreateRevision))
}

// keyDifference describes a key, including what each group of members stores.
func (r Renderer) keyDifference(key incident.DivergentKey) report.Difference {
	difference := report.Difference{
		Type:               categories[key.Category].differenceType,
		Key:                r.redactedKeyName(key),
		ComparedAtRevision: key.Revision,
		DivergentMemberIDs: memberIDs(key.Minority),
	}
	for _, g := range key.Groups {
		record := convertRecord(g.State)
		difference.AgreeingGroups = append(difference.AgreeingGroups,
			report.AgreeingGroup{
				MemberIDs: memberIDs(g.Members), DataDescription: report.DescribeKeyMetadata(record), Record: record,
			})
	}
	return difference
}

// convertRecord converts the key-value pair in state, on which a group of
// members agrees, to the metadata that a report shows. It returns nil if the
// key does not exist on those members.
func convertRecord(state verify.State) *report.KeyMetadata {
	if state.KV == nil {
		return nil
	}
	record := &report.KeyMetadata{
		ValueSizeBytes: state.Digest.Size,
		ValueHash:      hex.EncodeToString(state.Digest.Hash[:]),
		CreateRevision: state.KV.CreateRevision,
		ModRevision:    state.Revision,
		Version:        state.KV.Version,
	}
	if state.KV.Lease != 0 {
		record.Lease = formatID(uint64(state.KV.Lease))
	}
	return record
}

// metadataDifferences describes the differences that do not concern a key.
func metadataDifferences(s incident.Snapshot) []report.Difference {
	var differences []report.Difference
	for _, d := range s.NonKeyDivergences {
		difference := report.Difference{
			Type:               categories[d.Category].differenceType,
			NonKeySubject:      d.Subject,
			DivergentMemberIDs: memberIDs(d.Minority),
		}
		for _, g := range d.Groups {
			group := report.AgreeingGroup{MemberIDs: memberIDs(g.Members),
				DataDescription: describe.State(d.DetectedBy, g.State)}
			if d.DetectedBy == verify.RuleRevision {
				group.StoreRevision = g.Revision
			}
			difference.AgreeingGroups = append(difference.AgreeingGroups, group)
		}
		differences = append(differences, difference)
	}
	if len(s.NonKeyDivergences) > 0 && s.NonKeyDivergences[0].Category == incident.RevisionGap {
		return differences
	}

	// Add a revision offset difference for each member that has a nonzero
	// RevisionGap. That field is saved with the incident, so it is the only
	// record of an offset after Parallax has restarted.
	for _, m := range s.Members {
		if m.RevisionGap == 0 {
			continue
		}
		difference := report.Difference{Type: report.RevisionOffset}
		if !m.IsUnattributed() {
			difference.DivergentMemberIDs = []string{m.ID.String()}
		}
		differences = append(differences, difference)
	}
	return differences
}

// memberIDs returns the sorted IDs of members.
func memberIDs(members []incident.MemberRef) []string {
	var ids []quorum.MemberID
	for _, m := range members {
		ids = append(ids, m.ID)
	}
	slices.Sort(ids)
	return formatIDs(ids)
}

func formatIDs(ids []quorum.MemberID) []string {
	var formatted []string
	for _, id := range ids {
		formatted = append(formatted, id.String())
	}
	return formatted
}

func formatID(id uint64) string {
	return strconv.FormatUint(id, 16)
}
