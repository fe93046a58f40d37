package diagnosis

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Scripts parse the JSON report, which embeds types from package monitor. A
// change to those types must not change the report's field names.
func TestObservations_JSONFieldNamesAreStable(t *testing.T) {
	ahead := []Group{{Members: memberIDs{0xa, 0xb}, State: "ahead", Revision: 9}}
	absent := []Group{{Members: memberIDs{0xc}, State: "absent", HasNewerWrite: true}}
	list := []monitor.MemberInfo{{ID: 0xb, Name: "m", IsLearner: true, PeerURLs: []string{"u"}}}
	obs := Observations{
		Members:         []Member{{ID: 0xa, MemberList: list}},
		UnverifiedPairs: []monitor.MemberPair{{A: 0xa, B: 0xb}},
		Divergences: []Divergence{
			{Rule: verify.RuleRevision, RevisionGap: 1, Groups: ahead},
			{Rule: verify.RuleKey, Subject: "k", RevisionsOnly: true, Groups: absent},
		},
	}
	got, err := json.Marshal(obs)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		`"lists":[{"id":"b","name":"m","learner":true,"peer_urls":["u"]}]`,
		`"unequal":[{"a":"a","b":"b"}]`,
		`"found":[{"rule":"revision","groups":[{"members":["a","b"],"shows":"ahead","revision":9}],"gap":1},` +
			`{"rule":"key","subject":"k","groups":[{"members":["c"],"shows":"absent"}],"shifted":true}]`,
	} {
		if !strings.Contains(string(got), want) {
			t.Errorf("%s\ndoes not contain %s", got, want)
		}
	}
}

func TestMetadataResults_UsesRuleAndFlagOfFailedCheck(t *testing.T) {
	// The reason is worded like the failure of another check.
	failure := FailedCheck{Rule: verify.RuleLease, Reason: "membership: too old", Unsupported: true}
	obs := Observations{Members: []Member{{ID: 0xa, FailedChecks: []FailedCheck{failure}}}}
	for _, result := range obs.MetadataResults() {
		if want := result.Rule == verify.RuleLease; result.Unsupported != want {
			t.Errorf("%s: Unsupported = %v, want %v", result.Rule, result.Unsupported, want)
		}
	}

	got, err := json.Marshal(obs)
	if want := `"refused":["lease: membership: too old"]`; err != nil || !strings.Contains(string(got), want) {
		t.Errorf("got %s and error %v, want it to contain %s", got, err, want)
	}
}
