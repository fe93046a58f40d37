package incident_test

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/template"
	"time"

	"github.com/cockroachdb/datadriven"
	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	. "github.com/etcd-parallax/parallax/shadow/incident"
)

// TestIncidentExamples_AreUpToDate generates docs/design/incidents.md from the
// script in testdata/incidents, and compares it with the checked-in file. The
// document shows the real events, status page headlines and alerts for several
// example incidents. "go test -rewrite" updates it.
//
// In addition to the commands of [TestTracker_Scenarios], the script uses
// "case" to start a section and "narrate" to add an explanation.
func TestIncidentExamples_AreUpToDate(t *testing.T) {
	const path = "../../docs/design/incidents.md"
	checkedIn, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	introduction, _, _ := strings.Cut(string(checkedIn), "\n## ")
	fragments, openEvents := runExampleScript(t)
	fillInHeadlinesAndAlerts(t, fragments, openEvents)
	generated := introduction + strings.Join(fragments, "")

	if flag.Lookup("rewrite").Value.String() == "true" {
		if err := os.WriteFile(path, []byte(generated), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	if generated != string(checkedIn) {
		t.Errorf("%s is out of date. Run `go test ./shadow/incident -run TestIncidentExamples -rewrite`, and check "+
			"that an on-call operator would understand the result:\n%s", path, generated)
	}
}

// runExampleScript runs testdata/incidents and returns the document as a list
// of Markdown fragments. Each event of an open incident is also returned in
// openEvents, and is followed by an empty fragment as a placeholder for its
// headline and alerts.
func runExampleScript(t *testing.T) (fragments []string, openEvents []renderedEvent) {
	add := func(format string, args ...any) { fragments = append(fragments, fmt.Sprintf(format, args...)) }
	var s *scenario
	sawRescanEvent := false

	datadriven.RunTest(t, "testdata/incidents", func(t *testing.T, d *datadriven.TestData) string {
		switch d.Cmd {
		case "case":
			s = newScenario()
			add("\n## %s\n\n", d.Input)
			return ""
		case "narrate":
			add("- *%s*\n", d.Input)
			return ""
		}

		numEventsBefore := len(s.events)
		output := s.runCommand(t, d)
		for _, event := range s.events[numEventsBefore:] {
			// Omit the initial report of a consistent cluster, and show the
			// event that announces the final scan only once in the document.
			isInitialAllClear := event.Type == EventVerified && len(s.events) == 1
			isRescanEvent := event.Type == EventChanged && len(event.Members) == 0
			if isInitialAllClear || isRescanEvent && sawRescanEvent {
				continue
			}
			sawRescanEvent = sawRescanEvent || isRescanEvent

			label := "**" + string(event.line.Event) + "**"
			if !event.IsOpen() {
				label += " (" + string(event.line.Status) + ")"
			}
			add("- %s %s: %s\n", event.Time.Format(time.TimeOnly), label, event.line.Summary)
			if event.IsOpen() {
				fragments = append(fragments, "")
				openEvents = append(openEvents, event)
			}
		}
		return output
	})
	return fragments, openEvents
}

// fillInHeadlinesAndAlerts replaces each empty fragment with the status page
// headline and the alerts for the next element of openEvents. It omits lines
// that already appear in the same section.
func fillInHeadlinesAndAlerts(t *testing.T, fragments []string, openEvents []renderedEvent) {
	headlines := statusPageHeadlines(t, openEvents)
	seenInSection := map[string]bool{}
	next := 0
	for i, fragment := range fragments {
		if strings.HasPrefix(fragment, "\n## ") {
			clear(seenInSection)
		}
		if fragment != "" {
			continue
		}

		lines := slices.Insert(renderAlerts(t, openEvents[next]), 0, "- Status page: **"+headlines[next]+"**\n")
		next++
		for _, line := range lines {
			if !seenInSection[line] {
				fragments[i] += line
			}
			seenInSection[line] = true
		}
	}
}

// statusPageHeadlines runs the status page's JavaScript in Node.js and returns
// the headline that it displays for each event.
func statusPageHeadlines(t *testing.T, events []renderedEvent) []string {
	node := testkit.RequireProgram(t, "node")
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS("../../internal/server/statuspage/assets")); err != nil {
		t.Fatal(err)
	}
	const script = `
		import { createInterface } from 'node:readline';
		import { headline } from './describe.js';
		for await (const line of createInterface({ input: process.stdin })) {
			console.log(headline(JSON.parse(line)));
		}`
	for name, content := range map[string]string{"package.json": `{"type": "module"}`, "test.js": script} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	command := exec.CommandContext(t.Context(), node, filepath.Join(dir, "test.js"))
	var stdin, stderr bytes.Buffer
	for _, event := range events {
		stdin.Write(report.JSONLine(event.line))
	}
	command.Stdin, command.Stderr = &stdin, &stderr
	out, err := command.Output()
	headlines := strings.Split(strings.TrimSpace(string(out)), "\n")
	if err != nil || len(headlines) != len(events) {
		t.Fatalf("got %d headlines for %d events: %v %s", len(headlines), len(events), err, &stderr)
	}
	return headlines
}

// renderAlerts returns the summaries of the Prometheus alerts for an event, as
// Markdown list items. The tests in deploy/prometheus cover when they fire.
func renderAlerts(t *testing.T, event renderedEvent) (lines []string) {
	rulesYAML, err := os.ReadFile("../../deploy/prometheus/parallax.rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Groups []struct {
			Rules []struct {
				Alert       string
				Annotations struct{ Summary string }
			}
		}
	}
	if err := yaml.Unmarshal(rulesYAML, &file); err != nil {
		t.Fatal(err)
	}
	summaries := map[string]string{}
	for _, g := range file.Groups {
		for _, r := range g.Rules {
			summaries[r.Alert] = r.Annotations.Summary
		}
	}

	for _, m := range event.Members {
		alert := "ParallaxMemberDivergent"
		if m.Name == "" {
			alert = "ParallaxDivergenceWithoutMajority"
		}
		summary, err := template.New(alert).Parse(`{{$labels := .Labels}}` + summaries[alert])
		if err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		if err := summary.Execute(&out, map[string]any{
			"Labels": map[string]string{
				"etcd_cluster": event.line.Cluster.Name, "member_id": m.ID.String(), "member_name": m.Name,
			},
		}); err != nil || out.Len() == 0 {
			t.Fatal(alert, err)
		}
		lines = append(lines, fmt.Sprintf("- alert `%s`: %s\n", alert, &out))
	}
	return lines
}
