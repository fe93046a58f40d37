package kvcheck

import (
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// In a divergent result, the keys on which all members agree count as equal.
// Ambiguous keys and keys outside the range do not.
func TestAgreement_KeyEqualInDivergentRange(t *testing.T) {
	r := Range{Key: []byte("a"), End: []byte("z"), Revision: 9}
	kv := func(key, value string) KV { return KV{Key: []byte(key), Value: []byte(value)} }
	responses := []Response{
		{MemberID: 1, Epoch: 1, KVs: []KV{kv("b", "red"), kv("d", "red")}, AmbiguousKeys: [][]byte{[]byte("e")}},
		{MemberID: 2, Epoch: 1, KVs: []KV{kv("b", "red"), kv("c", "red"), kv("d", "blue")}},
	}
	equalKeysAfter := func(mutate func(*Result)) (keys string) {
		res := CompareResponses(r, responses, responses)
		res.Range = r
		res.Responses = slices.Clone(responses)
		mutate(&res)
		for _, key := range []string{"a", "b", "c", "d", "e", "z"} {
			if res.Agreement().KeyEqual([]byte(key)) {
				keys += key
			}
		}
		return keys
	}

	if got := equalKeysAfter(func(*Result) {}); got != "ab" {
		t.Errorf("equal keys = %q, want %q", got, "ab")
	}
	for name, mutate := range map[string]func(*Result){
		"only one member responded": func(res *Result) { res.Responses[1].Status = Timeout },
		"values were not read":      func(res *Result) { res.keysOnly = true },
		"mismatch is unconfirmed":   func(res *Result) { res.Verdict = verify.Inconclusive },
	} {
		if got := equalKeysAfter(mutate); got != "" {
			t.Errorf("%s: equal keys = %q, want none", name, got)
		}
	}
}

// A member that does not respond makes the verdict inconclusive. The others can
// still agree, but that member must not be counted among them.
func TestAgreement_OmitsMembersThatDidNotRespond(t *testing.T) {
	r := Range{Key: []byte("a"), Revision: 9}
	responses := []Response{
		{MemberID: 1, Epoch: 1, Status: Timeout},
		{MemberID: 2, Epoch: 1},
		{MemberID: 3, Epoch: 1},
	}
	res := CompareResponses(r, responses, nil)
	res.Range = r
	res.Responses = responses
	if res.Verdict != verify.Inconclusive {
		t.Errorf("verdict = %v, want %v", res.Verdict, verify.Inconclusive)
	}

	agreement := res.Agreement()
	if got, want := agreement.Members(), []quorum.MemberID{2, 3}; !slices.Equal(got, want) {
		t.Errorf("Members() = %v, want %v", got, want)
	}
	if !agreement.KeyEqual(r.Key) {
		t.Error("the members that responded do not agree on the key")
	}
}
