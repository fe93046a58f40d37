package incidentlog

import (
	"bytes"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/incidentlogtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestEventReport_DocumentedExampleIsValid(t *testing.T) {
	document, err := os.ReadFile("../../../docs/reference/api.md")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(document), "```json\n")
	example, _, _ = strings.Cut(example, "```")
	incidentlogtest.RequireValidLine(t, []byte(strings.ReplaceAll(example, "\n", "")+"\n"))
}

// Each rule's divergences must appear in its own counter and in no other.
func TestEveryRule_HasOwnCounter(t *testing.T) {
	if numFields := reflect.TypeFor[incident.Counts]().NumField(); numFields != int(incident.NumCategories) {
		t.Fatalf("incident.Counts has %d fields for %d categories; each rule needs a field and an entry in Field",
			numFields, incident.NumCategories)
	}

	if len(categories) != int(incident.NumCategories) {
		t.Fatalf("message.go describes %d of %d categories", len(categories), incident.NumCategories)
	}

	for _, info := range monitor.PeriodicRules {
		tracker, now := incident.New(incident.Config{}), time.Now()
		voters := []incident.Member{{ID: 1, IsVoter: true}, {ID: 2, IsVoter: true}, {ID: 3, IsVoter: true}}
		tracker.SetMembers(1, voters, true, true, now)
		tracker.RecordDivergence(verify.Finding{Rule: info.Rule, Groups: []verify.Group{
			{Members: []quorum.MemberID{1}},
			{Members: []quorum.MemberID{2, 3}},
		}}, now)

		snapshot := tracker.Status(now)
		for c := range incident.NumCategories {
			if own, _ := incident.CategoryFor(info.Rule); (*snapshot.Members[0].Field(c) != 0) != (c == own) {
				t.Errorf("shadow/incident: %s is counted as %+v", info.Rule, snapshot.Members[0].Counts)
			}
		}

		// The report must have a difference of the right type, and count it.
		wantType := map[verify.Rule]report.DifferenceType{
			verify.RuleRevision:   report.RevisionOffset,
			verify.RuleLease:      report.LeaseMismatch,
			verify.RuleMembership: report.MemberListMismatch,
		}[info.Rule]
		var wantCounts report.DifferenceCounts
		wantCounts.Add(wantType, 1)
		got := reporttest.Decode(t, report.JSONLine(Renderer{}.StatusReport(snapshot, nil)))
		if len(got.Differences) != 1 || got.Differences[0].Type != wantType || got.DifferenceCounts != wantCounts ||
			got.Member("1").DifferenceCounts != wantCounts || got.Member("1").Status != report.MemberDivergent {
			t.Errorf("%s: want one difference of type %q on member 1: %s", info.Rule, wantType, report.JSONLine(got))
		}
	}
}

// A fixture is a tracker for the members m1, m2 and m3, with a fake clock.
type fixture struct {
	*incident.Tracker
	t         *testing.T
	now       time.Time
	lastState incident.State
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{Tracker: incident.New(incident.Config{}), t: t, now: time.Date(2026, 12, 20, 3, 0, 0, 0, time.UTC)}
	f.setMembers(1, 1, 2, 3)
	return f
}

func (f *fixture) setMembers(clusterID uint64, ids ...quorum.MemberID) {
	var members []incident.Member
	for _, id := range ids {
		members = append(members, incident.Member{ID: id, Name: "m" + id.String(), IsVoter: true})
	}
	f.SetMembers(clusterID, members, true, true, f.now)
}

// restart replaces the tracker and restores the last event.
func (f *fixture) restart() {
	f.Tracker = incident.New(incident.Config{})
	f.Restore(f.lastState, f.now)
	f.setMembers(1, 1, 2, 3)
}

// compare records the values of the key /a on m1, m2 and so on. An empty value
// means that the key is missing.
func (f *fixture) compare(values ...string) {
	key := []byte("/a")
	f.now = f.now.Add(time.Second)
	var responses []kvcheck.Response
	for i, value := range values {
		response := kvcheck.Response{MemberID: quorum.MemberID(i + 1), Epoch: 1}
		if value != "" {
			response.KVs, response.Count = []kvcheck.KV{{Key: key, Value: []byte(value)}}, 1
		}
		responses = append(responses, response)
	}
	f.RecordResult(compareResponses(kvcheck.Range{Key: key, Revision: 9}, responses), f.now, f.now)
}

// scan records a full scan of the given members, two minutes from now.
func (f *fixture) scan(ids ...quorum.MemberID) {
	f.now = f.now.Add(2 * time.Minute)
	since := map[quorum.MemberID]time.Time{}
	for _, id := range ids {
		since[id] = f.now
	}
	f.RecordCoverage(since)
}

// next returns the event that is due, which must have the given type and status.
func (f *fixture) next(wantEvent report.LogEventType, wantStatus report.Status) *report.Report {
	f.t.Helper()
	event, _ := f.NextEvent(f.now)
	if event == nil {
		f.t.Fatalf("no event is due, want %s", wantEvent)
	}
	f.lastState = event.State()
	line := LineEncoder(Renderer{}.EventReport(*event, reachable(event.ClusterMembers)))(1, true)
	got := incidentlogtest.RequireValidLine(f.t, line)
	if got.Event != wantEvent || got.Status != wantStatus {
		f.t.Fatalf("want event %s with status %s, got %s", wantEvent, wantStatus, line)
	}
	return got
}

// reachable describes members with every field that package status sets.
func reachable(members []incident.Member) []report.Member {
	var described []report.Member
	for _, m := range members {
		described = append(described, report.Member{
			ID: m.ID.String(), Name: m.Name, Endpoint: m.URL, Role: report.RoleFollower, Status: report.MemberOK,
			Version: "3.6.16", Revision: 1 << 40, LastVerifiedAt: report.Time{Time: time.Now()},
		})
	}
	return described
}

func memberStatuses(r *report.Report) string {
	var statuses []string
	for _, m := range r.Members {
		statuses = append(statuses, string(m.Status))
	}
	return strings.Join(statuses, " ")
}

func TestEventReport_HealthyStartIsVerified(t *testing.T) {
	f := newFixture(t)
	for range 2 {
		f.scan(1, 2, 3)
		f.next(report.EventVerified, report.StatusConsistent)
		if event, _ := f.NextEvent(f.now); event != nil {
			t.Errorf("got a second event: %+v", event)
		}
		f.restart()
	}
}

func TestEventReport_IncidentIDIsStable(t *testing.T) {
	f := newFixture(t)
	open := func() string {
		f.compare("x", "x", "")
		return f.next(report.EventOpened, report.StatusDivergent).Incident.ID
	}
	resolve := func() string {
		f.compare("x", "x", "x")
		f.scan(1, 2, 3)
		return f.next(report.EventResolved, report.StatusConsistent).Incident.ID
	}

	first := open()
	f.now = f.now.Add(-time.Hour) // the clock is set back during the restart
	f.restart()
	if got := []string{resolve(), open(), resolve()}; !slices.Equal(got, []string{first, first, first}) {
		t.Errorf("got IDs %q after a restart and a reopening, want %s", got, first)
	}

	// A verified event must not extend the hour in which the incident reopens.
	f.now = f.now.Add(50 * time.Minute)
	f.restart()
	f.scan(1, 2, 3)
	f.next(report.EventVerified, report.StatusConsistent)
	f.now = f.now.Add(20 * time.Minute)
	f.restart()
	if open() == first {
		t.Errorf("a later incident has the same ID %s", first)
	}
}

func TestEventReport_ResolvedClaimsOnlyWhatWasVerified(t *testing.T) {
	for _, tt := range []struct {
		name        string
		end         func(*fixture)
		wantStatus  report.Status
		wantCode    report.NoticeCode
		wantMembers string
	}{
		{"member not scanned", func(f *fixture) {
			f.compare("x", "x", "x")
			f.scan(2, 3)
		}, report.StatusInconclusive, report.CodeMemberNotCompared, "unverified ok ok"},
		{"member removed", func(f *fixture) {
			f.setMembers(1, 1, 2)
			f.compare("x", "x")
			f.scan(1, 2)
		}, report.StatusConsistent, report.CodeVoterMissing, "ok ok"},
		{"one member left", func(f *fixture) {
			f.setMembers(1, 1)
		}, report.StatusInconclusive, report.CodeTooFewMembers, "unverified"},
		{"cluster replaced", func(f *fixture) {
			f.setMembers(2, 4, 5)
		}, report.StatusInconclusive, report.CodeClusterReplaced, "unverified unverified unverified"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture(t)
			f.compare("x", "x", "")
			f.next(report.EventOpened, report.StatusDivergent)
			tt.end(f)
			got := f.next(report.EventResolved, tt.wantStatus)
			if !got.HasNotice(tt.wantCode) || memberStatuses(got) != tt.wantMembers {
				t.Errorf("want code %s and members %q, got %s", tt.wantCode, tt.wantMembers, report.JSONLine(got))
			}
		})
	}
}

func TestEventReport_CountsEachKeyOnce(t *testing.T) {
	f := newFixture(t)
	f.setMembers(1, 1, 2, 3, 4, 5)
	f.compare("x", "x", "x", "", "")
	got := f.next(report.EventOpened, report.StatusDivergent)
	if got.DifferenceCounts != (report.DifferenceCounts{MissingKeys: 1}) ||
		memberStatuses(got) != "ok ok ok divergent divergent" {
		t.Errorf("want one key that is missing on two members, got %s", report.JSONLine(got))
	}
}

func TestEventReport_NoMajority(t *testing.T) {
	f := newFixture(t)
	f.compare("x", "y")
	got := f.next(report.EventOpened, report.StatusDivergent)
	if !got.HasNotice(report.CodeNoMajority) || memberStatuses(got) != "conflicting conflicting ok" {
		t.Errorf("want a conflict between m1 and m2, got %s", report.JSONLine(got))
	}
}

func TestLineEncoder_WarnsUntilSynced(t *testing.T) {
	f := newFixture(t)
	f.compare("x", "x", "")
	encode := LineEncoder(f.next(report.EventOpened, report.StatusDivergent))
	for _, synced := range []bool{false, true} {
		if line := encode(1, synced); reporttest.Decode(t, line).HasNotice(report.CodeLogNotDurable) == synced {
			t.Errorf("synced is %t, but the line is %s", synced, line)
		}
	}
}

func TestStatusReport_DescribesCurrentState(t *testing.T) {
	f := newFixture(t)
	status := func() *report.Report {
		s := f.Status(f.now)
		return reporttest.Decode(t, report.JSONLine(Renderer{}.StatusReport(s, reachable(s.ClusterMembers))))
	}
	if got := status(); got.Status != report.StatusConsistent || got.Incident != nil {
		t.Errorf("want a consistent report without an incident, got %s", report.JSONLine(got))
	}

	f.compare("x", "x", "")
	opened := f.next(report.EventOpened, report.StatusDivergent)
	got := status()
	if got.Event != "" || got.Incident.ID != opened.Incident.ID || got.Summary != "m3 is missing 1 key (/a)" ||
		len(got.Differences[0].AgreeingGroups) != 2 || memberStatuses(got) != "ok ok divergent" ||
		got.NextCommand == "" {
		t.Errorf("want the open incident, got %s", report.JSONLine(got))
	}

	f.compare("x", "x", "x")
	if got := status(); got.Status != report.StatusDivergent || memberStatuses(got) != "ok ok unverified" {
		t.Errorf("want m3 to be unverified until the next scan, got %s", report.JSONLine(got))
	}
}

// Every event of an incident must be a valid log line, for arbitrary member
// names, keys and divergences.
func TestEventReport_RandomInputsProduceValidLogLines(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		anyText := rapid.OneOf(
			rapid.String(),
			rapid.StringOfN(rapid.RuneFrom([]rune("a/é\"\\\x00\u3164😀")), 0, 900, 900),
			rapid.Custom(func(t *rapid.T) string {
				return string(rapid.SliceOfN(rapid.Byte(), 0, 900).Draw(t, "bytes"))
			}),
		)
		now := time.Now()
		tracker := incident.New(incident.Config{})
		renderer := Renderer{
			ClusterName:   anyText.Draw(t, "cluster"),
			DiagnoseFlags: []string{"--cacert=" + anyText.Draw(t, "file")},
		}
		var members []incident.Member
		for i := range rapid.IntRange(2, 15).Draw(t, "members") {
			members = append(members, incident.Member{
				ID:      1<<63 + quorum.MemberID(i),
				Name:    anyText.Draw(t, "name"),
				URL:     "http://" + anyText.Draw(t, "url"),
				IsVoter: true,
			})
		}
		tracker.SetMembers(1<<63, members, true, true, now)

		numEvents := 0
		validateDueEvents := func() {
			for range 20 {
				event, _ := tracker.NextEvent(now)
				if event == nil {
					return
				}
				encode := LineEncoder(renderer.EventReport(*event, reachable(event.ClusterMembers)))
				got := incidentlogtest.RequireValidLine(t, encode(now.UnixMilli(), rapid.Bool().Draw(t, "synced")))
				if len(got.Members) != len(event.ClusterMembers) && !got.HasNotice(report.CodeMembersOmitted) {
					t.Fatalf("the event lists %d of %d members", len(got.Members), len(event.ClusterMembers))
				}
				numEvents++
			}
			t.Fatalf("NextEvent does not stop returning events")
		}

		for range rapid.IntRange(1, 30).Draw(t, "keys") {
			key := []byte(anyText.Draw(t, "key") + "k")
			responses := make([]kvcheck.Response, len(members))
			for i, m := range members {
				responses[i] = kvcheck.Response{MemberID: m.ID, Epoch: 1}
				if value := rapid.IntRange(0, 2).Draw(t, "value"); value > 0 {
					responses[i].KVs, responses[i].Count = []kvcheck.KV{{Key: key, Value: []byte{byte(value)}}}, 1
				}
			}
			result := compareResponses(kvcheck.Range{Key: key, Revision: 9}, responses)
			tracker.RecordResult(result, now, now)
			validateDueEvents()
		}

		firstMember := verify.Group{Members: []quorum.MemberID{members[0].ID}, State: verify.State{Revision: 1}}
		otherMembers := verify.Group{State: verify.State{Revision: 2}}
		for _, m := range members[1:] {
			otherMembers.Members = append(otherMembers.Members, m.ID)
		}
		tracker.RecordDivergence(verify.Finding{
			Rule:        rapid.SampledFrom(monitor.PeriodicRules).Draw(t, "rule").Rule,
			Subject:     anyText.Draw(t, "subject"),
			RevisionGap: rapid.Int64Range(0, 1<<62).Draw(t, "gap"),
			Groups:      []verify.Group{firstMember, otherMembers},
		}, now)
		now = now.Add(time.Hour)
		validateDueEvents()

		// Leaving only one member abandons the incident.
		tracker.SetMembers(1<<63, members[:1], true, true, now)
		validateDueEvents()
		if numEvents < 2 {
			t.Fatalf("got %d events, want at least an opening and a closing one", numEvents)
		}
	})
}

// An event must be valid and within the size limit, no matter what member names
// and keys contain.
func TestEventReport_StaysValidWithHostileNames(t *testing.T) {
	for name, hostile := range map[string]string{
		"long":      strings.Repeat("a/", 5000),
		"binary":    strings.Repeat("\x00\xff", 400),
		"quotes":    strings.Repeat(`"\`, 400),
		"invisible": strings.Repeat("\u3164\u202e", 300),
	} {
		now := time.Now()
		tracker := incident.New(incident.Config{})
		renderer := Renderer{
			ClusterName:   hostile,
			DiagnoseFlags: []string{"--cacert=" + hostile, "--key=" + hostile[:min(len(hostile), 900)]},
		}
		var members []incident.Member
		for n := range quorum.MemberID(41) {
			members = append(members, incident.Member{
				ID:      1<<63 + n,
				Name:    fmt.Sprint(hostile[:40], n, hostile),
				URL:     "http://" + hostile[:min(len(hostile), 200)] + fmt.Sprint(n),
				IsVoter: true,
			})
		}
		tracker.SetMembers(1<<63, members, true, true, now)

		// Each of 30 keys is missing on the first 19 of the 41 members.
		for n := range 30 {
			key := fmt.Append(nil, n, hostile)
			responses := make([]kvcheck.Response, len(members))
			for i, m := range members {
				responses[i] = kvcheck.Response{MemberID: m.ID, Epoch: 1}
				if i > 18 {
					responses[i].KVs, responses[i].Count = []kvcheck.KV{{Key: key, Value: []byte("x")}}, 1
				}
			}
			result := compareResponses(kvcheck.Range{Key: key, Revision: 9}, responses)
			tracker.RecordResult(result, now, now)
		}

		event, _ := tracker.NextEvent(now)
		line := LineEncoder(renderer.EventReport(*event, reachable(members)))(1<<52, false)
		if got := incidentlogtest.RequireValidLine(t, line); len(got.Members) == 0 {
			t.Errorf("%s: event lists no members: %s", name, line)
		}
		for key := range renderer.KeysJSON(tracker.DivergentKeys()) {
			// Embed the line in a report, so that it is validated against the schema.
			embedded := fmt.Appendf(nil, `"differences":[%s]`, key)
			empty := report.JSONLine(renderer.StatusReport(incident.Snapshot{Closure: &incident.Closure{}}, nil))
			got := reporttest.Decode(t, bytes.Replace(empty, []byte(`"differences":[]`), embedded, 1))
			if len(got.Differences) != 1 || len(got.Differences[0].AgreeingGroups) != 2 {
				t.Errorf("%s: want a difference with two groups: %s", name, key)
			}
		}
	}
}

func TestFormatKey(t *testing.T) {
	for key, want := range map[string]string{
		"/registry/pods/a": "/registry/pods/a",
		"\x01":             "base64:AQ==",
		`\x01`:             `\x01`,
		"a\u3164b":         "base64:YeOFpGI=",
		"ключ":             "ключ",
		"base64:":          "base64:YmFzZTY0Og==",
	} {
		if got := formatKey(key); got != want {
			t.Errorf("formatKey(%q) = %q, want %q", key, got, want)
		}
	}
}

// compareResponses returns the result of a key comparison in which the members
// returned the same responses on both the first and the confirming read.
func compareResponses(r kvcheck.Range, responses []kvcheck.Response) kvcheck.Result {
	result := kvcheck.CompareResponses(r, responses, responses)
	result.Range = r
	result.Responses = responses
	return result
}
