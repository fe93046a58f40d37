package incidentlog

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/incidentlogtest"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestEvent_FieldsOfEveryRuleAreDocumented(t *testing.T) {
	document, err := os.ReadFile("../../../docs/divergence-log.md")
	if err != nil {
		t.Fatal(err)
	}
	for field := range incidentlogtest.FieldTypes {
		if !bytes.Contains(document, []byte("\n| `"+strings.TrimSuffix(field, "[]")+"` |")) {
			t.Errorf("docs/divergence-log.md does not document %s", field)
		}
	}
}

// Each rule's divergences must appear in its own counter and in no other.
func TestEveryRule_HasOwnCounter(t *testing.T) {
	if numFields := reflect.TypeFor[incident.Counts]().NumField(); numFields != int(incident.NumCategories) {
		t.Fatalf("incident.Counts has %d fields for %d categories; each rule needs a field and an entry in Field",
			numFields, incident.NumCategories)
	}

	for _, info := range monitor.PeriodicRules {
		tracker, now := incident.New(incident.Config{}), time.Now()
		voters := []incident.Member{{ID: 1, IsVoter: true}, {ID: 2, IsVoter: true}, {ID: 3, IsVoter: true}}
		tracker.SetMembers(1, voters, true, true, now)
		tracker.RecordDivergence(verify.Divergence{Rule: info.Rule, Groups: []verify.Group{
			{Members: []quorum.MemberID{1}},
			{Members: []quorum.MemberID{2, 3}},
		}}, noTransfers, now)

		event := Renderer{}.Status(tracker.Status(now))
		var got map[string]int
		if err := json.Unmarshal(encodeJSONLine(event.Members[0].Counts), &got); err != nil {
			t.Fatal(err)
		}
		maps.DeleteFunc(got, func(_ string, count int) bool { return count == 0 })
		if want := map[string]int{info.Counter.Name: 1}; !maps.Equal(got, want) {
			t.Errorf("shadow/incident: %s is counted as %v, want %v", info.Rule, got, want)
		}

		wantPhrase := fmt.Sprintf(info.Counter.MemberFormat, "1 "+info.Counter.Unit)
		if !strings.Contains(event.Message, wantPhrase) {
			t.Errorf("%s: message %q does not contain %q", info.Rule, event.Message, wantPhrase)
		}
	}
}

// Every event of an incident must be a valid log line, for arbitrary member
// names, keys and divergences.
func TestEvent_RandomInputsProduceValidLogLines(t *testing.T) {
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
				line := renderer.Event(*event).JSON(now.UnixMilli(), rapid.Bool().Draw(t, "synced"))
				incidentlogtest.RequireValidLine(t, line)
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
			tracker.RecordResult(result, &noTransfers, now, now)
			validateDueEvents()
		}

		firstMember := verify.Group{Members: []quorum.MemberID{members[0].ID}, State: verify.State{Revision: 1}}
		otherMembers := verify.Group{State: verify.State{Revision: 2}}
		for _, m := range members[1:] {
			otherMembers.Members = append(otherMembers.Members, m.ID)
		}
		tracker.RecordDivergence(verify.Divergence{
			Rule:        rapid.SampledFrom(monitor.PeriodicRules).Draw(t, "rule").Rule,
			Subject:     anyText.Draw(t, "subject"),
			RevisionGap: rapid.Int64Range(0, 1<<62).Draw(t, "gap"),
			Groups:      []verify.Group{firstMember, otherMembers},
		}, noTransfers, now)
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
func TestEvent_StaysValidWithHostileNames(t *testing.T) {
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
			tracker.RecordResult(result, &noTransfers, now, now)
		}

		event, _ := tracker.NextEvent(now)
		line := renderer.Event(*event).JSON(1<<52, false)
		incidentlogtest.RequireValidLine(t, line)
		if len(event.Members) == 0 {
			t.Errorf("%s: event lists no members: %s", name, line)
		}
		for key := range renderer.KeysJSON(tracker.DivergentKeys()) {
			if !json.Valid(key) {
				t.Errorf("%s: invalid JSON: %s", name, key)
			}
		}
	}
}

func TestEscapeForDisplay(t *testing.T) {
	for _, tt := range []struct {
		input, wantEscaped, wantBase64 string
	}{
		{"/registry/pods/a", "/registry/pods/a", ""},
		{"\x01", `\x01`, "AQ=="},
		{`\x01`, `\x5cx01`, "XHgwMQ=="}, // must be distinguishable from the previous case
		{"a\u3164b", `a\xe3\x85\xa4b`, "YeOFpGI="},
		{"ключ", "ключ", ""},
		{strings.Repeat("x", 40), strings.Repeat("x", 20) + "…", ""},
	} {
		escaped, base64Text := escapeForDisplay(tt.input, 20)
		if escaped != tt.wantEscaped || base64Text != tt.wantBase64 {
			t.Errorf("escapeForDisplay(%q) = %q, %q; want %q, %q",
				tt.input, escaped, base64Text, tt.wantEscaped, tt.wantBase64)
		}
	}
}

// noTransfers says that no member has sent a snapshot to another.
var noTransfers quorum.TransferHistory

// compareResponses returns the result of a key comparison in which the members
// returned the same responses on both the first and the confirming read.
func compareResponses(r kvcheck.Range, responses []kvcheck.Response) kvcheck.Result {
	result := kvcheck.CompareResponses(r, responses, responses)
	result.Range = r
	result.Responses = responses
	return result
}
