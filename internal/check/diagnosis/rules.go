package diagnosis

import (
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A RuleResult is the outcome of the revision, lease or membership check. The
// members are consistent if it has neither divergences nor inconclusive
// reasons.
type RuleResult struct {
	Rule verify.Rule
	// Subject names the data that the check compares, such as "leases".
	Subject string
	// Divergences lists the differences that the check has confirmed.
	Divergences []Divergence
	// InconclusiveReasons explains why the members could not be shown to be
	// equal. It is nil if they were, or if a divergence was confirmed.
	InconclusiveReasons []string
	// Unsupported is true if a member's etcd version is too old for the check.
	Unsupported bool
}

// MetadataResults returns the results of the revision, lease and membership
// checks, in the order of [monitor.PeriodicRules].
func (o *Observations) MetadataResults() []RuleResult {
	var results []RuleResult
	for _, info := range monitor.PeriodicRules {
		result := RuleResult{
			Rule:                info.Rule,
			Subject:             info.ComparedData,
			InconclusiveReasons: o.inconclusiveReasons(info.Rule),
		}
		for _, m := range o.Members {
			for _, failure := range m.SkippedChecks {
				if failure.Rule != info.Rule {
					continue
				}
				if failure.Unsupported {
					result.Unsupported = true
				}
				if result.InconclusiveReasons != nil {
					result.InconclusiveReasons = append(result.InconclusiveReasons,
						"the check failed on "+o.memberNames(m.ID)+": "+failure.Reason)
				}
			}
		}
		for _, d := range o.Divergences {
			if d.DetectedBy == info.Rule {
				result.Divergences = append(result.Divergences, d)
				result.InconclusiveReasons = nil
			}
		}
		results = append(results, result)
	}
	return results
}

// hasDivergence reports whether the given check has confirmed a divergence.
func (o *Observations) hasDivergence(rule verify.Rule) bool {
	return slices.ContainsFunc(o.Divergences, func(d Divergence) bool { return d.DetectedBy == rule })
}

// hasMembersToCompare reports whether at least two members responded.
func (o *Observations) hasMembersToCompare() bool { return len(o.respondingMembers()) >= 2 }

// inconclusiveReasons explains why a periodic check could not show that the
// members are equal. It returns nil if nothing prevented that.
func (o *Observations) inconclusiveReasons(rule verify.Rule) []string {
	switch rule {
	case verify.RuleRevision:
		return o.revisionInconclusiveReasons()
	case verify.RuleLease:
		return o.leaseInconclusiveReasons()
	case verify.RuleMembership:
		return o.membershipInconclusiveReasons()
	}
	// A check that is not handled above must not appear to have passed (the
	// explicit outcomes guarantee in docs/design/guarantees.md).
	return []string{"this check did not run"}
}

// revisionInconclusiveReasons explains why the members could not be shown to be
// at the same revision after the same raft log entry.
func (o *Observations) revisionInconclusiveReasons() []string {
	var reasons []string
	unverifiedVoters := slices.DeleteFunc(slices.Clone(o.MembersWithUnverifiedRevision), func(id quorum.MemberID) bool {
		m := o.member(id)
		return m == nil || m.Learner
	})
	if len(unverifiedVoters) > 0 {
		reasons = append(reasons, o.memberNames(unverifiedVoters...)+
			" neither applied a write nor served a linearizable read during the check")
	}

	var pairs []string
	for _, pair := range o.PairsWithInconclusiveRevisions {
		pairs = append(pairs, o.memberNames(pair.A, pair.B))
	}
	if len(pairs) > 0 {
		reasons = append(reasons,
			"the following members were never observed at the same revision and raft index: "+strings.Join(pairs, ", "))
	}
	return reasons
}

// RevisionCaveat explains why revision skew could be neither confirmed nor
// ruled out, or returns "" if it could. With undetected skew, comparing keys at
// one revision still shows that members differ, but not which of them agree.
func (o *Observations) RevisionCaveat() string {
	if o.hasDivergence(verify.RuleRevision) {
		return ""
	}
	return strings.Join(o.revisionInconclusiveReasons(), "; ")
}

func (o *Observations) leaseInconclusiveReasons() []string {
	if reasons := o.describeMissingData("leases", reportedLeases); reasons != nil {
		return reasons
	}

	numReported := 0
	for _, m := range o.respondingMembers() {
		if reportedLeases(m) {
			numReported++
		}
	}
	// If only one member listed its leases, the others are learners and there
	// is nothing to compare.
	if o.LeasesEqual || numReported == 1 {
		return nil
	}
	return []string{"some leases existed on only some members, but the difference could be temporary; " +
		"try again when fewer leases are being granted and revoked"}
}

func (o *Observations) membershipInconclusiveReasons() []string {
	reasons := o.describeMissingData("member list", reportedMemberList)
	if len(o.groupByMemberList()) > 1 {
		reasons = append(reasons, "the member lists differ, but the difference could be temporary")
	}
	return reasons
}

func reportedLeases(m Member) bool     { return m.NumLeases != nil }
func reportedMemberList(m Member) bool { return len(m.MemberList) > 0 }

// describeMissingData returns a message that names the responding voters for
// which hasData is false, or nil if there are none. Learners are ignored,
// because they reject requests for their leases and member list.
func (o *Observations) describeMissingData(dataName string, hasData func(Member) bool) []string {
	var missingFrom []quorum.MemberID
	for _, m := range o.respondingMembers() {
		if !hasData(m) && !m.Learner {
			missingFrom = append(missingFrom, m.ID)
		}
	}
	if len(missingFrom) == 0 {
		return nil
	}
	return []string{"Parallax could not read the " + dataName + " from " + o.memberNames(missingFrom...)}
}

// coverageGaps lists what could not be compared. Each of inconclusiveReasons
// prevents the verdict that the cluster is consistent; the warnings do not.
func (o *Observations) coverageGaps() (inconclusiveReasons, warnings []report.Notice) {
	for _, m := range o.Members {
		if m.SkipReason != "" {
			inconclusiveReasons = append(inconclusiveReasons, report.Noticef(report.CodeMemberUnreachable,
				"Parallax could not query %s: %s.", o.memberNames(m.ID), m.SkipReason).WithMembers(m.ID.String()))
		}
	}
	for _, problem := range o.UnidentifiedEndpointErrors {
		inconclusiveReasons = append(inconclusiveReasons, report.Noticef(report.CodeEndpointUnusable, "%s", problem))
	}
	for _, endpoint := range o.UnusableEndpoints {
		warnings = append(warnings, report.Noticef(report.CodeEndpointUnusable, "%s", endpoint.Reason))
	}
	if o.Interrupted {
		inconclusiveReasons = append(inconclusiveReasons, report.Noticef(report.CodeInterrupted,
			"The diagnosis was interrupted before all checks had finished."))
	}
	if !o.hasMembersToCompare() {
		return append(inconclusiveReasons, report.Noticef(report.CodeTooFewMembers,
			"There is nothing to compare, because fewer than two members responded.")), warnings
	}

	inconclusiveReasons = append(inconclusiveReasons, o.keyScanGaps()...)
	for _, result := range o.MetadataResults() {
		if result.InconclusiveReasons == nil {
			continue
		}
		notice := report.Noticef(report.CodeCheckSkipped, "The %s could not be compared: %s.",
			result.Subject, strings.Join(result.InconclusiveReasons, "; "))
		if result.Unsupported && result.Rule != verify.RuleRevision {
			warnings = append(warnings, notice)
		} else {
			inconclusiveReasons = append(inconclusiveReasons, notice)
		}
	}
	return inconclusiveReasons, append(warnings, o.memberWarnings()...)
}

// isInconclusiveOnlyByTimeout reports whether the time limit of the key scan is
// the only reason why c is inconclusive.
func (o *Observations) isInconclusiveOnlyByTimeout(c *Conclusion) bool {
	return len(o.KeyScan.SkipReasons) == 0 && len(c.InconclusiveReasons) == 1 &&
		c.InconclusiveReasons[0].Code == report.CodeScanIncomplete
}

// keyScanGaps lists the members and keys that the key scan did not compare.
func (o *Observations) keyScanGaps() []report.Notice {
	gaps := slices.Clone(o.KeyScan.SkipReasons)
	for _, m := range o.Members {
		isAboutMember := func(n report.Notice) bool { return slices.Contains(n.MemberIDs, m.ID.String()) }
		if m.SkipReason != "" {
			// Drop the notices about this member, because it is already reported as
			// unreachable.
			gaps = slices.DeleteFunc(gaps, isAboutMember)
		} else if slices.Contains(o.KeyScan.SkippedMembers, m.ID) && !slices.ContainsFunc(gaps, isAboutMember) {
			gaps = append(gaps, report.Noticef(report.CodeMemberLagging,
				"The keys of %s were not fully compared, because its revision was behind the others.",
				o.memberNames(m.ID)).WithMembers(m.ID.String()))
		}
	}
	switch {
	case o.KeyScan.Complete:
	case o.KeyScan.StoppedAtKey != "":
		gaps = append(gaps, report.Noticef(report.CodeScanIncomplete,
			"The key scan stopped at %s, so later keys were not compared.", o.KeyScan.StoppedAtKey))
	default:
		gaps = append(gaps, report.Noticef(report.CodeScanIncomplete,
			"The key scan ended before it had compared all keys."))
	}
	return gaps
}

// memberWarnings lists the optional checks that failed on individual members.
func (o *Observations) memberWarnings() []report.Notice {
	var warnings []report.Notice
	for _, m := range o.respondingMembers() {
		name := o.memberNames(m.ID)
		if m.Learner && slices.Contains(o.MembersWithUnverifiedRevision, m.ID) {
			warnings = append(warnings, report.Noticef(report.CodeCheckSkipped,
				"The revision of the learner %s was not compared, because it applied no write during the check.",
				name).WithMembers(m.ID.String()))
		}
		for _, failure := range m.SkippedChecks {
			// Warn about the failure unless the check is inconclusive. In that case, the
			// inconclusive reasons already include the failure.
			if o.hasDivergence(failure.Rule) || o.inconclusiveReasons(failure.Rule) == nil {
				warnings = append(warnings, report.Noticef(report.CodeCheckSkipped,
					"The %s check failed on %s: %s.", failure.Rule, name, failure.Reason).WithMembers(m.ID.String()))
			}
		}
	}
	for _, h := range o.Hashes {
		if h.FailureReason != "" {
			warnings = append(warnings, report.Noticef(report.CodeHashUnavailable,
				"The HashKV request to %s failed: %s.",
				o.memberNames(h.Member), h.FailureReason).WithMembers(h.Member.String()))
		}
	}
	return warnings
}
