package report

import (
	"fmt"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

// DescribeState returns a phrase that follows the names of the members that returned the
// given state to a check, such as "has the lease". It never includes a key or a
// value.
func DescribeState(rule verify.Rule, s verify.State) string {
	switch rule {
	case verify.RuleKey:
		return DescribeKeyMetadata(keyMetadata(s))
	case verify.RuleAuth:
		return describeAuth(s)
	case verify.RuleIntegrity:
		return "has the damage"
	case verify.RuleRevision:
		return describeRevision(s)
	case verify.RuleMembership:
		return describeMemberListEntry(s.Entry)
	}
	return describeItem(rule.Kind().Item(), s)
}

func describeItem(item string, s verify.State) string {
	switch {
	case item == "":
		return ""
	case s.LeaseTTL != 0:
		return fmt.Sprintf("has the lease with a TTL of %ds", s.LeaseTTL)
	case s.IsListed:
		return "has the " + item
	}
	return "does not have the " + item
}

func describeRevision(s verify.State) string {
	switch s.Side {
	case verify.Ahead:
		return "a higher revision after the same raft entries"
	case verify.Behind:
		return "a lower revision after the same raft entries"
	}
	return fmt.Sprintf("revision %d after applying raft entry %d", s.Revision, s.Index)
}

func describeMemberListEntry(entry verify.MemberListEntry) string {
	text := "does not list the member"
	switch entry.Role {
	case verify.Voter:
		text = "lists the member as a voter"
	case verify.Learner:
		text = "lists the member as a learner"
	}
	if entry.PeerURLsDiffer {
		text += " with peer URLs " + entry.PeerURLs
	}
	return text
}

func describeAuth(s verify.State) string {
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
