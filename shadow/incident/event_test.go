package incident

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// eventFieldTypes maps the JSON path of each event field to its type. A field
// must always have the same type, because Elasticsearch rejects a document in
// which it has another.
var eventFieldTypes = func() map[string]string {
	types := map[string]string{
		"schema":             "string",
		"seq":                "number",
		"time":               "time",
		"synced":             "bool",
		"level":              "string",
		"event":              "string",
		"reason":             "string",
		"message":            "string",
		"cluster_id":         "string",
		"cluster_name":       "string",
		"opened":             "time",
		"next":               "string",
		"members[].name":     "string",
		"members[].id":       "string",
		"members[].at_least": "bool",
		"keys[].key":         "string",
		"keys[].key_base64":  "string",
		"keys[].differs":     "string",
		"keys[].members[]":   "string",
		"timeline[].time":    "time",
		"timeline[].message": "string",
	}
	for c := range numCategories {
		types["members[]."+c.String()] = "number"
	}
	return types
}()

var (
	// Timestamps have a fixed width, so that they can be compared as strings.
	timestampPattern = regexp.MustCompile(`^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$`)
	integerPattern   = regexp.MustCompile(`^-?\d+$`)
)

// A fataler is the part of the interface that testing.T and rapid.T share.
type fataler interface {
	Fatalf(format string, args ...any)
}

// requireValidLogLine fails the test unless an encoded event can pass through
// common log pipelines intact. CRI-O splits lines at 8 KiB, containerd and
// Docker split them at 16 KiB, and Fluent Bit stops reading a file at a line of
// more than 32 KiB. A field that changes its type, or whose name log agents use
// for Pod metadata, is dropped or causes the entire line to be rejected.
func requireValidLogLine(t fataler, line []byte) {
	if len(line) >= maxEventBytes || bytes.IndexByte(line, '\n') != len(line)-1 || !utf8.Valid(line) {
		t.Fatalf("got %d bytes, want one line of valid UTF-8 below %d bytes: %q", len(line), maxEventBytes, line)
	}

	decoder := json.NewDecoder(bytes.NewReader(line))
	decoder.UseNumber()
	var fields map[string]any
	if err := decoder.Decode(&fields); err != nil {
		t.Fatalf("%v: %s", err, line)
	}

	for _, name := range []string{"kubernetes", "host", "log", "stream", "source", "cluster", "labels", "tags"} {
		if _, exists := fields[name]; exists {
			t.Fatalf("field %s collides with the Pod metadata that log agents add: %s", name, line)
		}
	}
	for _, name := range []string{"members", "keys", "timeline"} {
		if _, isArray := fields[name].([]any); !isArray {
			t.Fatalf("field %s is not an array: %s", name, line)
		}
	}
	requireFieldTypes(t, "", fields, line)
}

// requireFieldTypes fails the test unless the decoded JSON value at path, and
// everything within it, has the type that eventFieldTypes specifies.
func requireFieldTypes(t fataler, path string, value any, line []byte) {
	gotType := fmt.Sprintf("%T", value)
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			requireFieldTypes(t, strings.TrimPrefix(path+"."+name, "."), field, line)
		}
		return
	case []any:
		for _, element := range value {
			requireFieldTypes(t, path+"[]", element, line)
		}
		return
	case json.Number:
		if integerPattern.MatchString(value.String()) {
			gotType = "number"
		}
	case string:
		if timestampPattern.MatchString(value) && eventFieldTypes[path] == "time" {
			gotType = "time"
		}
	}
	if wantType := eventFieldTypes[path]; gotType != wantType {
		t.Fatalf("field %s has type %q, want %q: %s", path, gotType, wantType, line)
	}
}

func TestEvent_FieldsOfEveryRuleAreDocumented(t *testing.T) {
	document, err := os.ReadFile("../../docs/divergence-log.md")
	if err != nil {
		t.Fatal(err)
	}
	for field := range eventFieldTypes {
		if !bytes.Contains(document, []byte("\n| `"+strings.TrimSuffix(field, "[]")+"` |")) {
			t.Errorf("docs/divergence-log.md does not document %s", field)
		}
	}
}

// Each rule's divergences must appear in its own counter and in no other.
func TestEveryRule_HasOwnCounter(t *testing.T) {
	if numFields := reflect.TypeFor[Counts]().NumField(); numFields != int(numCategories) {
		t.Fatalf("counts.go: Counts has %d fields for %d categories; each rule needs a field and an entry in Field",
			numFields, numCategories)
	}

	for _, info := range monitor.PeriodicRules {
		tracker, now := New(Config{}), time.Now()
		voters := []Member{{ID: 1, IsVoter: true}, {ID: 2, IsVoter: true}, {ID: 3, IsVoter: true}}
		tracker.SetMembers(1, voters, true, true, now)
		tracker.RecordDivergence(verify.Divergence{Rule: info.Rule, Groups: []verify.Group{
			{Members: []quorum.MemberID{1}},
			{Members: []quorum.MemberID{2, 3}},
		}}, noTransfers, now)

		event := tracker.Status(now)
		var got map[string]int
		if err := json.Unmarshal(encodeJSONLine(event.Members[0].Counts), &got); err != nil {
			t.Fatal(err)
		}
		maps.DeleteFunc(got, func(_ string, count int) bool { return count == 0 })
		if want := map[string]int{info.Counter.Name: 1}; !maps.Equal(got, want) {
			t.Errorf("counts.go: %s is counted as %v, want %v", info.Rule, got, want)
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
		tracker := New(Config{
			ClusterName:   anyText.Draw(t, "cluster"),
			DiagnoseFlags: []string{"--cacert=" + anyText.Draw(t, "file")},
		})
		var members []Member
		for i := range rapid.IntRange(2, 15).Draw(t, "members") {
			members = append(members, Member{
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
				requireValidLogLine(t, event.JSON(now.UnixMilli(), rapid.Bool().Draw(t, "synced")))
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
