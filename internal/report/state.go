package report

import (
	"fmt"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// DescribeState describes what a group of members returned for the given rule. The phrase is meant
// to follow their names, as in "m1, m3: has the lease". It never includes a key or a value, and is
// empty for an unknown rule.
func DescribeState(rule divergence.Rule, s divergence.State) string {
	switch rule {
	case divergence.RuleKey:
		return DescribeKeyMetadata(keyMetadata(s))
	case divergence.RuleAuth:
		return describeAuth(s)
	case divergence.RuleIntegrity:
		return "has the damage"
	case divergence.RuleRevision:
		return describeRevision(s)
	case divergence.RuleMembership:
		return describeMemberListEntry(s.Entry)
	}
	return describeItem(rule.Kind().Item(), s)
}

// describeItem says whether a member has a list item. item is a noun such as "lease".
func describeItem(item string, s divergence.State) string {
	switch {
	case item == "":
		return ""
	case s.LeaseTTL != 0:
		// The TTL is known only if the lease was read from a database.
		return fmt.Sprintf("has the lease with a TTL of %ds", s.LeaseTTL)
	case s.IsListed:
		return "has the " + item
	}
	return "does not have the " + item
}

// describeRevision describes a member's store revision. s.Side is set if the comparison could
// establish only that the member is ahead or behind, and not its exact revision.
func describeRevision(s divergence.State) string {
	switch s.Side {
	case divergence.Ahead:
		return "a higher revision after the same raft entries"
	case divergence.Behind:
		return "a lower revision after the same raft entries"
	}
	return fmt.Sprintf("revision %d after applying raft entry %d", s.Revision, s.Index)
}

func describeMemberListEntry(entry divergence.MemberListEntry) string {
	text := "does not list the member"
	switch entry.Role {
	case divergence.Voter:
		text = "lists the member as a voter"
	case divergence.Learner:
		text = "lists the member as a learner"
	}
	if entry.PeerURLsDiffer {
		text += " with peer URLs " + entry.PeerURLs
	}
	return text
}

// describeAuth describes one item of the auth data. The field that is set in s shows whether the
// item is the enabled flag, the auth revision, or a user or role.
func describeAuth(s divergence.State) string {
	switch {
	case s.IsAbsent():
		return "does not have it"
	case s.IsAuthEnabled:
		return "has authentication enabled"
	case s.Revision != 0:
		return fmt.Sprintf("is at auth revision %d", s.Revision)
	}
	return fmt.Sprintf("has grants with hash %.4x", s.Digest.Hash)
}
