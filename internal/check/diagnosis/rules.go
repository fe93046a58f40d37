package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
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
			for _, failure := range m.FailedChecks {
				if failure.Rule != info.Rule {
					continue
				}
				if failure.Unsupported {
					result.Unsupported = true
				}
				if result.InconclusiveReasons != nil {
					result.InconclusiveReasons = append(result.InconclusiveReasons,
						o.memberNames(m.ID)+": "+failure.Reason)
				}
			}
		}
		for _, d := range o.Divergences {
			if d.Rule == info.Rule {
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
	return slices.ContainsFunc(o.Divergences, func(d Divergence) bool { return d.Rule == rule })
}

// hasMembersToCompare reports whether at least two members responded.
func (o *Observations) hasMembersToCompare() bool { return len(o.respondingMembers()) >= 2 }

// inconclusiveReasons explains why a check could not show that the members are
// equal. It returns nil if nothing prevented that.
func (o *Observations) inconclusiveReasons(rule verify.Rule) []string {
	switch rule {
	case verify.RuleRevision:
		return o.revisionInconclusiveReasons()
	case verify.RuleKey:
		return o.keyInconclusiveReasons()
	case verify.RuleLease:
		return o.leaseInconclusiveReasons()
	case verify.RuleMembership:
		return o.membershipInconclusiveReasons()
	}
	// A check that is not handled above must not appear to have passed (the
	// explicit outcomes guarantee in docs/design/guarantees.md).
	return []string{"not looked at"}
}

// revisionInconclusiveReasons explains why the members could not be shown to be
// at the same revision after the same raft log entry.
func (o *Observations) revisionInconclusiveReasons() []string {
	var reasons []string
	unverifiedVoters := slices.DeleteFunc(slices.Clone(o.UnverifiedMembers), func(id quorum.MemberID) bool {
		m := o.member(id)
		return m == nil || m.Learner
	})
	if len(unverifiedVoters) > 0 {
		reasons = append(reasons, "no write was seen at "+o.memberNames(unverifiedVoters...)+
			", and no linearizable read was answered there")
	}

	var pairs []string
	for _, pair := range o.UnverifiedPairs {
		pairs = append(pairs, o.memberNames(pair.A)+" with "+o.memberNames(pair.B))
	}
	if len(pairs) > 0 {
		reasons = append(reasons,
			"never seen at the same revision after the same entry of the log: "+strings.Join(pairs, ", "))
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

func (o *Observations) keyInconclusiveReasons() []string {
	if !o.KeyScan.Complete && o.KeyScan.NumCompared == 0 && len(o.KeyScan.SkipReasons) == 0 {
		return []string{"no key was compared in time"}
	}
	return o.KeyScan.SkipReasons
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
	return []string{"some were on a part of the members for as long as was looked, and it could not be proved " +
		"that this lasts: look again when fewer come and go"}
}

func (o *Observations) membershipInconclusiveReasons() []string {
	reasons := o.describeMissingData("member list", reportedMemberList)
	if len(o.groupByMemberList()) > 1 {
		reasons = append(reasons, "lists differ, and it could not be proved that this lasts")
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
	return []string{"no " + dataName + " of " + o.memberNames(missingFrom...)}
}

// describeCoverageGaps lists the reasons why finding no divergence does not
// show that the cluster is consistent. It returns nil if there are none.
func (o *Observations) describeCoverageGaps() []string {
	var gaps []string
	if !o.hasMembersToCompare() {
		gaps = append(gaps, "fewer than two members could be asked")
	}
	for _, m := range o.Members {
		if m.SkipReason != "" {
			gaps = append(gaps, o.memberNames(m.ID)+" could not be asked: "+m.SkipReason)
		}
	}
	gaps = append(gaps, o.UnlistedEndpoints...)
	if o.Interrupted {
		gaps = append(gaps, "interrupted before everything was looked at")
	}
	if !o.hasMembersToCompare() {
		return gaps
	}

	if reasons := o.revisionInconclusiveReasons(); reasons != nil {
		gaps = append(gaps, "revisions: "+strings.Join(reasons, "; "))
	}
	if reasons := o.keyInconclusiveReasons(); reasons != nil && o.KeyScan.NumCompared == 0 {
		gaps = append(gaps, "keys: "+strings.Join(reasons, "; "))
	}
	// The first result is that of the revision check, which is handled above.
	for _, result := range o.MetadataResults()[1:] {
		if result.InconclusiveReasons != nil && !result.Unsupported {
			gaps = append(gaps, result.Subject+": "+strings.Join(result.InconclusiveReasons, "; "))
		}
	}
	return gaps
}

// describeNotChecked lists everything that the diagnosis did not or could not
// verify.
func (o *Observations) describeNotChecked() []string {
	var notChecked []string
	for _, info := range monitor.Rules {
		// With fewer than two members no check can run, and the conclusion
		// already reports that.
		reasons := o.inconclusiveReasons(info.Rule)
		if reasons == nil || o.hasDivergence(info.Rule) || !o.hasMembersToCompare() {
			continue
		}
		subject := info.ComparedData
		if info.Rule == verify.RuleKey {
			// Unlike the proxy, a diagnosis is not limited to keys that clients use.
			subject = "keys"
		}
		notChecked = append(notChecked, subject+": "+strings.Join(reasons, "; "))
	}

	for _, m := range o.respondingMembers() {
		if m.Learner && slices.Contains(o.UnverifiedMembers, m.ID) {
			notChecked = append(notChecked, "the revision of learner "+o.memberNames(m.ID)+
				": no write was seen there, and learners take no linearizable read")
		}
	}
	if caveat := o.TransferCaveat(); caveat != "" {
		notChecked = append(notChecked, caveat)
	}
	if !o.KeyScan.Complete {
		notChecked = append(notChecked, fmt.Sprintf("keys behind %s: parallax check compares them",
			cmp.Or(o.KeyScan.StoppedAtKey, "the first that could not be compared")))
	}
	for _, m := range o.Members {
		for _, failure := range m.FailedChecks {
			notChecked = append(notChecked, o.memberNames(m.ID)+": "+failure.String())
		}
	}
	// Without a divergence, describeCoverageGaps reports these endpoints.
	if len(o.Divergences) > 0 {
		notChecked = append(notChecked, o.UnlistedEndpoints...)
	}
	for _, endpoint := range o.UnusableEndpoints {
		notChecked = append(notChecked, endpoint.URL+": "+endpoint.Reason)
	}
	return append(notChecked, "users and roles: where they differ, keys come to differ, too")
}
