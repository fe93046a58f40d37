// Package describe puts the typed results of the consistency checks into words.
// Its text is for operators only, and no decision may depend on it.
package describe

import (
	"fmt"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

// State returns a phrase that follows the names of the members that returned the
// given state to a check, such as "has the lease". It never includes a key or a
// value.
func State(rule verify.Rule, s verify.State) string {
	switch rule {
	case verify.RuleKey:
		return record(s.KV)
	case verify.RuleRevision:
		return revision(s)
	case verify.RuleLease:
		if s.HasLease {
			return "has the lease"
		}
		return "does not have the lease"
	case verify.RuleMembership:
		return memberListEntry(s.Entry)
	}
	return ""
}

func record(kv *verify.KV) string {
	if kv == nil {
		return "absent"
	}
	return fmt.Sprintf("mod_revision %d, version %d, %d bytes", kv.ModRevision, kv.Version, len(kv.Value))
}

func revision(s verify.State) string {
	switch s.IndexKind {
	case verify.CommitIndex:
		return fmt.Sprintf("revision %d at raft commit index %d", s.Revision, s.Index)
	case verify.AppliedIndex:
		return fmt.Sprintf("revision %d at raft applied index %d", s.Revision, s.Index)
	}
	return fmt.Sprintf("revision %d after applying raft entry %d", s.Revision, s.Index)
}

func memberListEntry(entry verify.MemberListEntry) string {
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
