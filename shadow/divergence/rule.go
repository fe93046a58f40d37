package divergence

import "cmp"

// A Rule identifies a comparison. Its value is the name that is used in
// output and in metric labels.
type Rule string

// These rules compare running members. Package compare implements the key comparison, and package
// monitor implements the other three.
const (
	RuleRevision   Rule = "revision"
	RuleKey        Rule = "key"
	RuleLease      Rule = "lease"
	RuleMembership Rule = "membership"
)

// These rules need a database, so only package database implements them.
const (
	RuleAuth Rule = "auth"
	// RuleIntegrity finds damage within one member. Its findings have one group, of
	// the members that have the damage, and need no majority.
	RuleIntegrity Rule = "integrity"
)

// singleKindRules describes the rules that produce only one kind of finding.
var singleKindRules = map[Rule]struct {
	kind Kind
	item string
}{
	RuleRevision:   {kind: RevisionOffset},
	RuleAuth:       {kind: AuthMismatch},
	RuleLease:      {kind: LeaseMismatch, item: "lease"},
	RuleMembership: {kind: MemberListMismatch, item: "member list entry"},
}

// Kind returns the kind of r's findings. If r has several kinds or is unknown, Kind returns the
// name of r, so that output never mislabels a finding.
func (r Rule) Kind() Kind { return cmp.Or(singleKindRules[r].kind, Kind(r)) }

// Item returns the noun that output uses for the subject of a finding of kind k: "lease" or "member
// list entry". It returns "" for all other kinds.
func (k Kind) Item() string {
	for _, rule := range singleKindRules {
		if rule.kind == k {
			return rule.item
		}
	}
	return ""
}
