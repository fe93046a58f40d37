package diagnosis

import (
	"fmt"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// validReport returns the report for obs, after validating it against the schema.
func validReport(t *testing.T, obs Observations) *report.Report {
	t.Helper()
	result := NewResult(obs, time.Now(), time.Second)
	return reporttest.Decode(t, report.JSONLine(result.Report()))
}

func TestReport_CountsKeysThatAreNotListed(t *testing.T) {
	c := newOfflineCollector()
	c.observations = healthyObservations("3.7.3")
	record := func(n int, fields verify.FieldMask, majority, minority *verify.KV) {
		for i := range n {
			c.recordKeyDivergence(verify.Finding{
				Rule: verify.RuleKey, Key: fmt.Append(nil, n, "/", i), Fields: fields,
				Groups: []verify.Group{
					{Members: memberIDs{1, 2}, State: verify.State{KV: majority}},
					{Members: memberIDs{3}, State: verify.State{KV: minority}},
				},
			})
		}
	}
	current, stale := &verify.KV{ModRevision: 5, Value: []byte("b")}, &verify.KV{ModRevision: 4, Value: []byte("a")}
	record(50, verify.FieldPresence, current, nil)
	record(3, verify.FieldValue, current, stale)
	record(2, verify.FieldPresence, nil, current)

	r := validReport(t, c.observations)
	want := report.DifferenceCounts{MissingKeys: 50, KeyContentMismatches: 3, ExtraKeys: 2}
	if m := r.Member("3"); r.DifferenceCounts != want || m.DifferenceCounts != want ||
		m.Status != report.MemberDivergent || r.Member("1").Status != report.MemberOK {
		t.Errorf("got counts %+v and members %+v, want %+v for member 3 only", r.DifferenceCounts, r.Members, want)
	}
}

func TestReport_WarnsAboutLostQuorum(t *testing.T) {
	for name, tc := range map[string]struct {
		modify func(*Observations)
		want   bool
	}{
		"one member is down": {func(o *Observations) { o.Members[2].SkipReason = "down" }, false},
		"two members are down": {
			func(o *Observations) { o.Members[1].SkipReason, o.Members[2].SkipReason = "down", "down" }, true,
		},
		"no leader": {func(o *Observations) { o.updateAllMembers(func(m *Member) { m.Leader = 0 }) }, true},
	} {
		obs := healthyObservations("3.7.3")
		tc.modify(&obs)
		if got := validReport(t, obs).HasNotice(report.CodeNoQuorum); got != tc.want {
			t.Errorf("%s: warns about quorum = %t, want %t", name, got, tc.want)
		}
	}
}

func TestMetadataResults_UsesRuleAndFlagOfFailedCheck(t *testing.T) {
	// The reason is worded like the failure of another check.
	failure := SkippedCheck{Rule: verify.RuleLease, Reason: "membership: too old", Unsupported: true}
	obs := Observations{Members: []Member{{ID: 0xa, SkippedChecks: []SkippedCheck{failure}}}}
	for _, result := range obs.MetadataResults() {
		if want := result.Rule == verify.RuleLease; result.Unsupported != want {
			t.Errorf("%s: Unsupported = %v, want %v", result.Rule, result.Unsupported, want)
		}
	}
}
