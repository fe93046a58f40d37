package describe

import (
	"testing"

	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestState(t *testing.T) {
	type (
		state = verify.State
		entry = verify.MemberListEntry
	)
	record := &verify.KV{Key: []byte("k"), Value: []byte("secret"), ModRevision: 5, Version: 2}
	for _, tt := range []struct {
		rule  verify.Rule
		state state
		want  string
	}{
		{verify.RuleKey, state{}, "absent"},
		{verify.RuleKey, state{KV: record}, "mod_revision 5, version 2, 6 bytes"},
		{verify.RuleRevision, state{Revision: 5, Index: 9}, "revision 5 after applying raft entry 9"},
		{
			verify.RuleRevision, state{Revision: 5, Index: 9, IndexKind: verify.CommitIndex},
			"revision 5 at raft commit index 9",
		},
		{
			verify.RuleRevision, state{Revision: 5, Index: 9, IndexKind: verify.AppliedIndex},
			"revision 5 at raft applied index 9",
		},
		{verify.RuleLease, state{HasLease: true}, "has the lease"},
		{verify.RuleLease, state{}, "does not have the lease"},
		{verify.RuleMembership, state{}, "does not list the member"},
		{verify.RuleMembership, state{Entry: entry{Role: verify.Learner}}, "lists the member as a learner"},
		{
			verify.RuleMembership, state{Entry: entry{Role: verify.Voter, PeerURLsDiffer: true, PeerURLs: "u1,u2"}},
			"lists the member as a voter with peer URLs u1,u2",
		},
	} {
		if got := State(tt.rule, tt.state); got != tt.want {
			t.Errorf("State(%s, %+v) = %q, want %q", tt.rule, tt.state, got, tt.want)
		}
	}
}

func TestEveryRule_HasAStateDescription(t *testing.T) {
	for _, info := range monitor.Rules {
		if State(info.Rule, verify.State{}) == "" {
			t.Errorf("State does not handle the rule %s", info.Rule)
		}
	}
}
