package divergencelog_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

var (
	eventTime = time.Date(2026, 12, 27, 8, 7, 55, 120e6, time.UTC)
	names     = status.Namer{
		ClusterName: "prod",
		MemberName:  func(id quorum.MemberID) string { return "m" + id.String() },
		Redactor:    redact.New([]string{"/app/"}, false),
	}
)

// missingKey returns the event for a key that member 2 of three lacks.
func missingKey(key string) incident.Event {
	present := divergence.State{
		KV: &compare.KV{Value: []byte("hunter2"), CreateRevision: 3, ModRevision: 459, Version: 3},
	}
	groups := []divergence.Group{{Members: []quorum.MemberID{1, 3}, State: present}, {Members: []quorum.MemberID{2}}}
	groups[0] = groups[0].WithoutValue([]byte("key"))
	f := divergence.Finding{
		Rule: divergence.RuleKey, Key: []byte(key), Revision: 461, Fields: divergence.FieldPresence, Groups: groups,
	}.Judge([]quorum.MemberID{1, 2, 3})
	return incident.Event{Type: incident.Found, Time: eventTime, IncidentID: "770c91d2", Finding: &f}
}

func violation(key string) guarantee.ViolationEvent {
	return guarantee.ViolationEvent{DetectedAt: eventTime, TotalViolations: 1, Violation: guarantee.Violation{
		Guarantee: guarantee.WatchOrder, Reason: guarantee.ReasonEventOutOfOrder,
		MemberID: 1, Revision: math.MinInt64, MinAllowedRevision: math.MinInt64, Key: []byte(key),
	}}
}

// encode returns the line for e, which must be valid and safe to print.
func encode(t *testing.T, e divergencelog.Event) string {
	t.Helper()
	e.Seq = 42
	line := report.JSONLine(&e)
	servetest.CheckEscaped(t, "event", string(line)+servetest.DecodeEvent(t, line).String())
	return string(line)
}

func TestEvent_Format(t *testing.T) {
	const want = `{"time":"2026-12-27T08:07:55.120Z","seq":42,"event":"divergence","cluster":"prod",` +
		`"incident":"770c91d2","kind":"missing_key","key":"/a","revision":461,"divergent":["m2"],` +
		`"summary":"the key is missing on m2","groups":[{"members":["m1","m3"],"create_revision":3,` +
		`"mod_revision":459,"version":3,"value_hash":"05d210d8"},{"members":["m2"],"absent":true}],` +
		`"write_revision":459}` + "\n"
	if got := encode(t, divergencelog.FromIncident(missingKey("/a"), names)); got != want {
		t.Errorf("got  %swant %s", got, want)
	}
}

func TestEvent_DescribesCountsAndBounds(t *testing.T) {
	voters := []quorum.MemberID{1, 2, 3}
	groups := func(majority, minority divergence.State) []divergence.Group {
		return []divergence.Group{{Members: voters[:2], State: majority}, {Members: voters[2:], State: minority}}
	}
	for _, tt := range []struct {
		finding divergence.Finding
		want    string
	}{
		{
			divergence.Finding{
				Rule: divergence.RuleKey, Kind: divergence.KeyCountMismatch, Revision: 9,
				Groups: groups(divergence.State{Revision: 9, KeyCount: 1}, divergence.State{Revision: 9}),
			},
			`"key_count_mismatch","revision":9,"divergent":["m3"],"summary":"the number of keys differs on m3",` +
				`"groups":[{"members":["m1","m2"],"keys":1},{"members":["m3"],"keys":0}]`,
		},
		{
			divergence.Finding{
				Rule: divergence.RuleRevision, RevisionGap: 5,
				Groups: groups(divergence.State{Side: divergence.Ahead}, divergence.State{Side: divergence.Behind}),
			},
			`by at least 5 on m3 after the same raft entries","groups":[{"members":["m1","m2"]},{"members":["m3"]}]`,
		},
	} {
		e := missingKey("")
		e.Finding = new(tt.finding.Judge(voters))
		if got := encode(t, divergencelog.FromIncident(e, names)); !strings.Contains(got, tt.want) {
			t.Errorf("%s does not contain %s", got, tt.want)
		}
	}
}

func TestEvent_DistinguishesOutcomes(t *testing.T) {
	tie, scanned := missingKey("/a"), []quorum.MemberID{2, 1}
	tie.Finding.Divergent = nil
	for want, e := range map[string]incident.Event{
		`"divergent":[],`:                          tie,
		`"incident":"a","verified":["m1","m2"],`:   {Type: incident.Resolved, IncidentID: "a", Scanned: scanned},
		`"incident":"a","verified":[],`:            {Type: incident.Abandoned, IncidentID: "a"},
		`"cluster":"prod","verified":["m1","m2"],`: {Type: incident.Verified, Scanned: scanned},
	} {
		e.Time = eventTime
		if got := encode(t, divergencelog.FromIncident(e, names)); !strings.Contains(got, want) {
			t.Errorf("%s does not contain %s", got, want)
		}
	}
}

func TestEvent_EncodesBinaryAndHugeKeys(t *testing.T) {
	for _, tt := range []struct {
		key, want   string
		isTruncated bool
	}{
		{"\x00\xff", "base64:AP8=", false},
		{"base64:", "base64:YmFzZTY0Og==", false},
		{strings.Repeat("a", 768), strings.Repeat("a", 768), false},
		{"a" + strings.Repeat("é", 1<<20), "a" + strings.Repeat("é", 383), true},
		{strings.Repeat("\x00", 1<<20), "base64:" + strings.Repeat("A", 1024), true},
	} {
		e := divergencelog.FromIncident(missingKey(tt.key), names)
		if line := encode(t, e); e.Key != tt.want || e.KeyTruncated != tt.isTruncated {
			t.Errorf("key %.20q: got %s", tt.key, line)
		}
	}
}

func TestEvent_FitsIntoLine(t *testing.T) {
	for _, unit := range []string{"a", `"`, "<", "\x00", "\x80", "\xff", "\u2028", servetest.HostileText} {
		text, hostile := strings.Repeat(unit, 10000), names
		hostile.ClusterName, hostile.MemberName = text, func(quorum.MemberID) string { return text }
		encode(t, divergencelog.FromIncident(missingKey(text), hostile))
		encode(t, divergencelog.FromViolation(violation(text), 7, hostile))
	}
}

func TestEvent_RedactsKeys(t *testing.T) {
	for _, prefix := range []string{"/app/", "/registry/secrets/default/"} {
		events := []divergencelog.Event{divergencelog.FromViolation(violation(prefix+"token"), 7, names)}
		for _, kind := range []divergence.Kind{
			divergence.MissingKey, divergence.KeyRevisionMismatch, divergence.MoreKeys,
		} {
			e := missingKey(prefix + "token")
			e.Finding.Kind = kind
			events = append(events, divergencelog.FromIncident(e, names))
		}
		for _, e := range events {
			if line := encode(t, e); strings.Contains(line, "token") || !strings.Contains(line, prefix+"<redacted") {
				t.Errorf("the key is not redacted: %s", line)
			}
		}
	}
}
