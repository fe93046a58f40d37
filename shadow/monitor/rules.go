package monitor

import (
	"slices"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

// RuleInfo holds the properties of a check, and the text with which incidents,
// command output and the status page describe it.
type RuleInfo struct {
	Rule verify.Rule

	// ComparedData names what the check compares, as a plural noun for use in
	// messages.
	ComparedData string

	// RequiredPermission describes the access that Parallax needs for the check
	// if authentication is enabled, as a noun phrase that follows "requires".
	RequiredPermission string
}

// Rules describes all checks. To add one, declare its rule in package verify,
// add an entry here and run the following tests, which report what else is
// missing:
//
//	go test ./shadow/monitor ./internal/... -run EveryRule
var Rules = []RuleInfo{{
	Rule:               verify.RuleRevision,
	ComparedData:       "revisions",
	RequiredPermission: permissionAnyUser,
}, {
	Rule:               verify.RuleKey,
	ComparedData:       "keys accessed by clients",
	RequiredPermission: permissionReadAll,
}, {
	Rule:               verify.RuleLease,
	ComparedData:       "leases",
	RequiredPermission: permissionReadAll,
}, {
	Rule:               verify.RuleMembership,
	ComparedData:       "member lists",
	RequiredPermission: permissionAnyUser,
}}

const (
	permissionAnyUser = "an etcd user (with the root role in etcd 3.4.42-3.4.45, 3.5.28-3.5.31 and 3.6.0-3.6.11)"
	permissionReadAll = "read permission on all keys"
)

// PeriodicRules lists the checks that a [Monitor] runs: all except the key
// check.
var PeriodicRules = slices.DeleteFunc(slices.Clone(Rules), func(info RuleInfo) bool {
	return info.Rule == verify.RuleKey
})

// InfoFor returns the rule's entry in [Rules]. It panics if there is none, so
// that an unregistered rule is never reported with the text of another.
func InfoFor(r verify.Rule) RuleInfo {
	return Rules[ruleIndex(r)]
}

func ruleIndex(r verify.Rule) int {
	i := slices.IndexFunc(Rules, func(info RuleInfo) bool { return info.Rule == r })
	if i < 0 {
		panic("monitor: rule " + string(r) + " is not in Rules")
	}
	return i
}
