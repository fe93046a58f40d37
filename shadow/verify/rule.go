package verify

// A Rule identifies a consistency check. Its value is the name that is used in
// output and in metric labels.
type Rule string

// The consistency checks. Package compare implements the key check, and package
// monitor the others. Each must have an entry in monitor.Rules.
const (
	RuleRevision   Rule = "revision"
	RuleKey        Rule = "key"
	RuleLease      Rule = "lease"
	RuleMembership Rule = "membership"
)

// These checks need a database, so only package database implements them.
const (
	RuleAuth Rule = "auth"
	// RuleIntegrity finds damage within one member. Its findings have one group, of
	// the members that have the damage, and need no majority.
	RuleIntegrity Rule = "integrity"
)
