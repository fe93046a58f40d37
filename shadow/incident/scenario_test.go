package incident_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/internal/testutil/incidentlogtest"
	. "github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestTracker_Scenarios runs the scripts in testdata/scenarios, which cover the
// behavior that the package comment describes. The expected output of a command
// lists the events that are due after it, each with the time since the start of
// the script. The rendered messages of the events are compared separately, with
// the file of the same name in testdata/messages. "go test -rewrite"
// regenerates both.
//
// These commands report comparison results. With n=N, they are repeated N times
// and %d in the key or name counts from 1. With "late", the key comparison took
// place one second ago.
//
//	key-diverges key=/a rev=7 [n=5] [late]
//	    Each input line describes a group: "m1 -" if the key is missing, or
//	    "m2,m3 VALUE [MOD_REVISION]".
//	key-matches key=/a rev=9 of=(m1,m2,m3) [n=5] [late]
//	key-mismatch key=/a rev=7 of=(m1,m3)
//	    Records an unconfirmed mismatch.
//	monitor-diverges rule=revision [name=SUBJECT] [gap=1] [n=5]
//	    Each input line describes a group: "m1 REVISION DESCRIPTION".
//	monitor-matches rule=revision [name=SUBJECT] of=(m1,m2)
//	monitor-mismatch [cleared]
//	    Sets or clears the monitor's unconfirmed mismatch.
//
// These commands describe the cluster and the passage of time:
//
//	members of=(m1,m2,m3) [cluster=2] [no-quorum] [maybe-foreign]
//	    Sets the member list. With "no-quorum", only one member returned it.
//	    With "maybe-foreign", it is unknown whether clients use this cluster.
//	revision of=(m1,m2) is=5
//	reconnect of=m1
//	scan-start, scan-end of=(m1,m2,m3) [later]
//	    All keys were compared between the two commands. With "later", the
//	    coverage starts one second after scan-start.
//	full-scan of=(m1,m2,m3)
//	    One second passes, and a full scan finds no divergence.
//	tick 1m
//	restart [no-state] [restore-later]
//	    Restarts Parallax and restores the last event, unless a flag is given.
//	restore-drained of=m1
//	restore [closed]
//	    Restores the last event, or a closing event that was just written.
//
// These commands print the tracker's state:
//
//	keys, recheck, open-divergences rule=lease, drained, json
func TestTracker_Scenarios(t *testing.T) {
	datadriven.Walk(t, "testdata/scenarios", func(t *testing.T, path string) {
		s := newScenario()
		datadriven.RunTest(t, path, s.runCommand)

		path = filepath.Join("testdata/messages", filepath.Base(path))
		got := s.messages.String()
		if flag.Lookup("rewrite").Value.String() == "true" {
			if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if want, err := os.ReadFile(path); err != nil || got != string(want) {
			t.Errorf("the messages differ from %s (read error: %v):\n%s", path, err, got)
		}
	})
}

// A scenario drives a Tracker with a fake clock and scripted snapshot
// transfers.
type scenario struct {
	*Tracker
	startedAt, now time.Time
	scanStartedAt  time.Time

	savedState State           // the state of the last event, which a restart restores
	events     []renderedEvent // all emitted events
	messages   strings.Builder // the rendered message and keys of each event

	transfers []quorum.SnapshotTransfer // passed to the Tracker by pollTransfers
}

// A renderedEvent is an event together with its line in the divergence log.
type renderedEvent struct {
	Event
	line *report.Report
}

func newScenario() *scenario {
	s := &scenario{startedAt: time.Date(2026, 12, 20, 3, 0, 0, 0, time.UTC)}
	s.now = s.startedAt
	s.replaceTracker()
	return s
}

// replaceTracker replaces the Tracker with an empty one, as a restart of
// Parallax would.
func (s *scenario) replaceTracker() {
	s.Tracker = New(Config{HashKey: []byte("a key for tests")})
}

// renderer renders the events of a scenario.
var renderer = incidentlog.Renderer{
	ClusterName:   "prod",
	DiagnoseFlags: []string{"--cacert=/etc/etcd/ca.crt", "--key=/my key"},
	RedactKey: func(key string, _ int64) string {
		if prefix, _, isSecret := strings.Cut(key, "/secrets/"); isSecret {
			return prefix + "/secrets/<redacted>"
		}
		return key
	},
}

// pollTransfers passes the scripted snapshot transfers to the Tracker if it
// needs them, as the detector does.
func (s *scenario) pollTransfers() {
	if s.NeedsTransfers() {
		s.RecordTransfers(s.transfers, s.now)
	}
}

// emitDueEvents emits and validates all events that are due, and returns a
// one-line summary of each.
func (s *scenario) emitDueEvents(t *testing.T) string {
	var out strings.Builder
	for range 10 {
		typed, _ := s.NextEvent(s.now)
		if typed == nil {
			return out.String()
		}
		event := renderer.EventReport(*typed, reachableMembers(typed.ClusterMembers))
		s.MarkReported(typed.Keys[:incidentlog.NumListedKeys(event)])

		elapsed := s.now.Sub(s.startedAt)
		fmt.Fprintf(&out, "%v %s\n", elapsed, summarizeEvent(*typed))
		line := incidentlogtest.RequireValidLine(t, incidentlog.LineEncoder(event)(int64(len(s.events)+1), true))
		fmt.Fprintf(&s.messages, "%v %s\n", elapsed, formatLine(line))
		s.events = append(s.events, renderedEvent{*typed, line})
		s.saveState(t, typed.State())
	}
	t.Fatal("NextEvent does not stop returning events")
	return ""
}

// reachableMembers describes members as package status does if all respond.
func reachableMembers(members []Member) []report.Member {
	var described []report.Member
	for _, m := range members {
		described = append(described,
			report.Member{ID: m.ID.String(), Name: m.Name, Endpoint: m.URL, Status: report.MemberOK})
	}
	return described
}

// formatLine returns the text of a rendered event, with its member statuses and
// the first few of its differences.
func formatLine(r *report.Report) string {
	var out strings.Builder
	fmt.Fprintf(&out, "%s, %s: %s\n ", r.Event, r.Status, r.Summary)
	for _, m := range r.Members {
		fmt.Fprintf(&out, " %s=%s", m.DisplayName(), m.Status)
	}
	for i, d := range r.Differences {
		if i == 3 && len(r.Differences) > 5 {
			fmt.Fprintf(&out, " … %d more", len(r.Differences)-i)
			break
		}
		fmt.Fprintf(&out, " [%s %s %s]",
			d.Type, d.Key+d.NonKeySubject, strings.Join(r.MemberNames(d.DivergentMemberIDs), ","))
	}
	for _, n := range slices.Concat(r.InconclusiveReasons, r.Warnings) {
		fmt.Fprintf(&out, "\n  %s: %s", n.Code, n.Message)
	}
	return out.String()
}

// summarizeEvent returns the fields of an event on one line. It does not depend
// on the renderer.
func summarizeEvent(e Event) string {
	words := []string{string(e.Type) + ":"}
	add := func(format string, args ...any) { words = append(words, fmt.Sprintf(format, args...)) }
	if e.Type == EventClosed {
		words = append(words, summarizeClosure(e.Snapshot)...)
	}
	for _, m := range e.Members {
		add("%s", cmp.Or(m.Name, "unattributed"))
		for c := range NumCategories {
			if slices.Contains(m.LowerBounds, c) {
				add("%s>=%d", c, *m.Field(c))
			} else if *m.Field(c) != 0 {
				add("%s=%d", c, *m.Field(c))
			}
		}
		if m.DrainWithheld {
			add("drain-withheld")
		}
	}
	for i, key := range e.Keys {
		if i == 3 && len(e.Keys) > 5 {
			add("… %d more", len(e.Keys)-i)
			break
		}
		add("[%s %s %s]", key.Key, key.Category, joinNames(key.Minority))
	}
	return strings.Join(words, " ")
}

func summarizeClosure(s Snapshot) []string {
	c := s.Closure
	words := []string{string(c.Reason)}
	if !s.FirstOpenedAt.IsZero() {
		words = append(words, "after="+c.At.Sub(s.LastOpenedAt).String())
	}
	if c.Cause.Kind != CauseUnknown {
		words = append(words, "cause="+map[CauseKind]string{
			CauseRestored:        "restored",
			CauseKeyRewritten:    "key-rewritten",
			CauseKeyDeleted:      "key-deleted",
			CauseMemberReplaced:  "replaced:" + c.Cause.Member.Name,
			CauseMemberRemoved:   "removed:" + c.Cause.Member.Name,
			CauseClusterReplaced: fmt.Sprintf("new-cluster:%x", c.Cause.NewClusterID),
			CauseTooFewMembers:   "too-few-members",
		}[c.Cause.Kind])
	}
	if c.NumVoters < c.NumVotersAtOpen {
		words = append(words, fmt.Sprintf("voters=%d/%d", c.NumVoters, c.NumVotersAtOpen))
	}
	if len(c.UnscannedMembers) > 0 {
		words = append(words, "unscanned="+joinNames(c.UnscannedMembers))
	}
	return words
}

func joinNames(members []MemberRef) string {
	var names []string
	for _, m := range members {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	return strings.Join(names, ",")
}

// saveState passes state through its JSON encoding, as a restart would.
func (s *scenario) saveState(t *testing.T, state State) {
	encoded, err := json.Marshal(state)
	if err != nil {
		t.Fatal(err)
	}
	s.savedState = State{}
	if err := errors.Join(json.Unmarshal(encoded, &s.savedState), state.Validate()); err != nil {
		t.Fatal(err)
	}
}

// coverageSince returns an argument for RecordCoverage which states that all
// keys of the members have been compared since the given time.
func coverageSince(since time.Time, members ...quorum.MemberID) map[quorum.MemberID]time.Time {
	coverage := map[quorum.MemberID]time.Time{}
	for _, id := range members {
		coverage[id] = since
	}
	return coverage
}

// parseMemberName returns the ID of a member with a name such as "m1".
func parseMemberName(name string) quorum.MemberID {
	return quorum.MemberID(name[1] - '0')
}

// commandArgs holds the arguments that several scenario commands share.
type commandArgs struct {
	key, name string
	rule      verify.Rule
	revision  int64
	members   []quorum.MemberID // from the "of" argument
}

func parseCommandArgs(t *testing.T, d *datadriven.TestData) commandArgs {
	var args commandArgs
	var rule string
	d.MaybeScanArgs(t, "key", &args.key)
	d.MaybeScanArgs(t, "name", &args.name)
	d.MaybeScanArgs(t, "rule", &rule)
	d.MaybeScanArgs(t, "rev", &args.revision)
	args.rule = verify.Rule(rule)

	for _, arg := range d.CmdArgs {
		if arg.Key == "of" {
			for _, name := range arg.Vals {
				args.members = append(args.members, parseMemberName(name))
			}
		}
	}
	return args
}

// runCommand executes one command of a scenario script. It returns the
// command's output, followed by the events that are due afterwards.
func (s *scenario) runCommand(t *testing.T, d *datadriven.TestData) string {
	args := parseCommandArgs(t, d)
	output := ""
	switch d.Cmd {
	case "key-diverges", "key-matches", "monitor-diverges", "monitor-matches":
		s.recordResults(t, d, args)
	case "key-mismatch":
		s.RecordMismatch([]byte(args.key), args.revision, args.members, s.now)
	case "monitor-mismatch":
		s.SetUnconfirmed(!d.HasArg("cleared"))
	case "members":
		s.setMemberList(t, d, args.members)
	case "revision":
		var revision int64
		d.ScanArgs(t, "is", &revision)
		for _, id := range args.members {
			s.RecordRevision(id, revision, s.now)
		}
	case "reconnect":
		s.RecordReconnect(args.members[0], s.now)
	case "restore-drained":
		s.RestoreDrained(args.members, s.now)
	case "scan-start":
		s.scanStartedAt = s.now
	case "scan-end":
		since := s.scanStartedAt
		if d.HasArg("later") {
			since = since.Add(time.Second)
		}
		s.RecordCoverage(coverageSince(since, args.members...))
	case "full-scan":
		s.now = s.now.Add(time.Second)
		s.RecordCoverage(coverageSince(s.now, args.members...))
	case "tick":
		output = s.advanceClock(t, d.CmdArgs[0].Key)
	case "restart":
		s.replaceTracker()
		if !d.HasArg("no-state") && !d.HasArg("restore-later") {
			s.Restore(s.savedState, s.now)
		}
	case "restore":
		if d.HasArg("closed") {
			s.now = s.now.Add(time.Second)
			openedAt := s.now.Add(-time.Minute)
			s.savedState = State{ClusterID: 0xc1, Time: s.now, FirstOpenedAt: openedAt, LastOpenedAt: openedAt}
		}
		s.Restore(s.savedState, s.now)
	default:
		output = s.runPrintCommand(t, d.Cmd, args)
	}
	s.pollTransfers()
	return output + s.emitDueEvents(t)
}

// recordResults executes a command that reports a comparison result, as many
// times as its "n" argument specifies.
func (s *scenario) recordResults(t *testing.T, d *datadriven.TestData, args commandArgs) {
	var repeat, gap int64
	d.MaybeScanArgs(t, "n", &repeat)
	d.MaybeScanArgs(t, "gap", &gap)

	for i := range max(repeat, 1) {
		key, name := args.key, args.name
		if repeat > 0 {
			key = strings.ReplaceAll(key, "%d", fmt.Sprintf("%05d", i+1))
			name = strings.ReplaceAll(name, "%d", fmt.Sprint(i+1))
		}

		switch d.Cmd {
		case "key-diverges", "key-matches":
			at := s.now
			if d.HasArg("late") {
				at = at.Add(-time.Second)
			}
			s.RecordResult(parseKeyResult(d.Input, key, args.revision, args.members), at, at)
		case "monitor-diverges":
			s.RecordDivergence(parseMonitorDivergence(d.Input, args.rule, name, gap), s.now)
		case "monitor-matches":
			s.RecordMatch(args.rule, name, args.members, s.now)
		}
	}
}

// setMemberList executes the "members" command.
func (s *scenario) setMemberList(t *testing.T, d *datadriven.TestData, ids []quorum.MemberID) {
	clusterID := int64(0xc1)
	d.MaybeScanArgs(t, "cluster", &clusterID)

	var members []Member
	for _, id := range ids {
		name := fmt.Sprint("etcd-", id)
		if id == 5 && !slices.Contains(ids, 1) {
			name = "etcd-1" // m5 is the replacement for m1 and reuses its name
		}
		url := fmt.Sprintf("http://10.0.0.%d:2379", id)
		members = append(members, Member{ID: id, Name: name, URL: url, IsVoter: true})
	}

	hasQuorum := !d.HasArg("no-quorum")
	s.SetMembers(uint64(clusterID), members, hasQuorum, hasQuorum && !d.HasArg("maybe-foreign"), s.now)
}

// advanceClock lets the given duration pass, and returns the events that become
// due in the meantime.
func (s *scenario) advanceClock(t *testing.T, duration string) string {
	d, err := time.ParseDuration(duration)
	if err != nil {
		t.Fatal(err)
	}

	var out strings.Builder
	for end := s.now.Add(d); s.now.Before(end); {
		// All due events have been emitted, so this only returns the next time
		// at which one may be due.
		_, s.now = s.NextEvent(s.now)
		if s.now.IsZero() || s.now.After(end) {
			s.now = end
		}
		out.WriteString(s.emitDueEvents(t))
	}
	return out.String()
}

// runPrintCommand executes a command that prints part of the tracker's state.
func (s *scenario) runPrintCommand(t *testing.T, command string, args commandArgs) string {
	var out strings.Builder
	switch command {
	case "keys":
		for line := range renderer.KeysJSON(s.DivergentKeys()) {
			out.Write(line)
		}
	case "recheck":
		fmt.Fprintf(&out, "%s\n", s.KeysToRecheck(2))
	case "open-divergences":
		fmt.Fprintln(&out, slices.Sorted(maps.Keys(s.OpenDivergences(args.rule))))
	case "drained":
		fmt.Fprintln(&out, s.DivergentMembers(s.now))
	case "json":
		indented, err := json.MarshalIndent(s.events[len(s.events)-1].line, "", " ")
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&out, "%s\n", indented)
	default:
		t.Fatalf("unknown command %s", command)
	}
	return out.String()
}

// compareResponses returns the result of a key comparison in which the members
// returned the same responses on both the first and the confirming read.
func compareResponses(r kvcheck.Range, responses []kvcheck.Response) kvcheck.Result {
	result := kvcheck.CompareResponses(r, responses, responses)
	result.Range = r
	result.Responses = responses
	return result
}

// parseKeyResult returns the result of comparing a key on the groups that the
// input lines describe, and on further members on which the key does not exist.
func parseKeyResult(input, key string, revision int64, membersWithoutKey []quorum.MemberID) kvcheck.Result {
	r := kvcheck.Range{Key: []byte(key), Revision: revision}
	var responses []kvcheck.Response
	for line := range strings.Lines(input) {
		words := strings.Fields(line)
		for name := range strings.SplitSeq(words[0], ",") {
			resp := kvcheck.Response{MemberID: parseMemberName(name), Epoch: 1}
			if words[1] != "-" {
				kv := kvcheck.KV{Key: r.Key, Value: []byte(words[1]), ModRevision: 5, Version: 1}
				if len(words) > 2 {
					kv.ModRevision, _ = strconv.ParseInt(words[2], 10, 64)
				}
				resp.KVs, resp.Count = []kvcheck.KV{kv}, 1
			}
			responses = append(responses, resp)
		}
	}
	for _, id := range membersWithoutKey {
		responses = append(responses, kvcheck.Response{MemberID: id, Epoch: 1})
	}
	return compareResponses(r, responses)
}

// parseMonitorDivergence returns a divergence between the groups that the input
// lines describe.
func parseMonitorDivergence(input string, rule verify.Rule, subject string, gap int64) verify.Finding {
	d := verify.Finding{Rule: rule, Subject: subject, RevisionGap: gap}
	for line := range strings.Lines(input) {
		words := strings.Fields(line)
		var g verify.Group
		for name := range strings.SplitSeq(words[0], ",") {
			g.Members = append(g.Members, parseMemberName(name))
		}
		g.Revision, _ = strconv.ParseInt(words[1], 10, 64)
		d.Groups = append(d.Groups, g)
	}
	slices.SortFunc(d.Groups, func(a, b verify.Group) int { return int(b.Revision - a.Revision) })
	return d
}
