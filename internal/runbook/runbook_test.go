package runbook

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

func runRunbook(args ...string) (string, error) {
	var out strings.Builder
	err := Run(&out, args)
	return out.String(), err
}

// Every cause that the diagnose command can report must have a chapter.
func TestRunbook_HasChapterForEveryCause(t *testing.T) {
	for _, cause := range []diagnosis.Cause{
		diagnosis.CauseApply,
		diagnosis.CauseStorage,
		diagnosis.CauseReplication,
		diagnosis.CauseMembership,
		diagnosis.CauseLease,
		diagnosis.CauseAuth,
		diagnosis.CauseMemberLost,
		diagnosis.CauseAlarm,
	} {
		text, err := runRunbook(string(cause))
		if err != nil || !strings.HasPrefix(text, "## "+string(cause)+"\n") || !strings.Contains(text, "**First.**") &&
			!strings.Contains(text, "**Look at**") {
			t.Errorf("%s: %v\n%s", cause, err, text)
		}
	}
}

func TestRunbook_ListsChapters(t *testing.T) {
	text, err := runRunbook()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range parseChapters() {
		if !strings.Contains(text, "  "+c.name+" ") || c.summary() == "" || len(c.summary()) > 140 {
			t.Errorf("%s: %q", c.name, c.summary())
		}
	}
	if !strings.Contains(text, "\nLayers\n  apply ") || !strings.Contains(text, "\nProcedures\n  evidence ") {
		t.Errorf("got\n%s", text)
	}
}

func TestRunbook_RejectsUnknownChapter(t *testing.T) {
	for _, args := range [][]string{{"nonsense"}, {"apply", "storage"}, {"Layers"}, {""}, {"\xff"}} {
		text, err := runRunbook(args...)
		if clitest.ExitCode(err) != 2 || text != "" || !strings.Contains(err.Error(), "apply, storage, replication") {
			t.Errorf("%q: %v\n%s", args, err, text)
		}
	}
}

// Every "parallax runbook" command in the runbook must select a chapter.
func TestRunbook_CrossReferencesExist(t *testing.T) {
	for _, match := range regexp.MustCompile(`parallax runbook ([\w-]*)`).FindAllStringSubmatch(docs.Runbook, -1) {
		if match[1] == "" || findChapter(parseChapters(), match[1]) == "" {
			t.Errorf("there is no chapter %q", match[1])
		}
	}
}

// The operator may see only one chapter, so its output must define every shell
// variable that its commands use.
func TestRunbook_DefinesShellVariablesItUses(t *testing.T) {
	for _, c := range parseChapters() {
		text, err := runRunbook(c.name)
		for _, match := range regexp.MustCompile(`\$\{?([A-Z]+)`).FindAllStringSubmatch(text, -1) {
			if err != nil || strings.Count(text, "\n    "+match[1]+"=") != 1 {
				t.Errorf("%s does not define %s exactly once (error: %v)", c.name, match[1], err)
			}
		}
	}
}

// An on-call operator may know only the name of the alert, or an etcd issue
// number from a log or a forum. Both must select a chapter.
func TestRunbook_FindsChapterByAlertOrIssue(t *testing.T) {
	rules, err := os.ReadFile("../../deploy/prometheus/parallax.rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	alerts := regexp.MustCompile(`(?s)- alert: (\w+)\n.*?runbook\.md#([\w-]+)\n`).FindAllSubmatch(rules, -1)
	for _, alert := range alerts {
		if text, err := runRunbook(string(alert[1])); err != nil ||
			!strings.HasPrefix(text, "## "+string(alert[2])+"\n") {
			t.Errorf("%s does not select the chapter %s: %v\n%.200s", alert[1], alert[2], err, text)
		}
	}
	issues := regexp.MustCompile(`(?m)\[(\d+)\]\(https`).FindAllStringSubmatch(docs.Runbook, -1)
	for _, issue := range issues {
		if text, err := runRunbook(issue[1]); err != nil || !strings.HasPrefix(text, "- ") ||
			!strings.Contains(text, issue[1]) || !strings.Contains(text, "\n\n## ") {
			t.Errorf("%s: %v\n%.200s", issue[1], err, text)
		}
	}
	if len(alerts) < 9 || len(issues) < 14 {
		t.Errorf("found only %d alerts and %d issues; the patterns may be out of date", len(alerts), len(issues))
	}
	if text, err := runRunbook("#18667"); err != nil || !strings.HasPrefix(text, "- 18667, all before 3.7.0: ") ||
		!strings.Contains(text, "\n## apply\n") {
		t.Errorf("18667: %v\n%.300s", err, text)
	}
}

// Wrapping must fit prose into the terminal width without losing words, and
// must leave the commands in code blocks unchanged.
func TestWrapMarkdown_PreservesWordsAndCommands(t *testing.T) {
	for _, c := range parseChapters() {
		for _, width := range []int{40, 80, 100} {
			text := wrapMarkdown(c.text, width)
			for line := range strings.Lines(text) {
				line = strings.TrimSuffix(line, "\n")
				words := wordPattern.FindAllString(strings.TrimPrefix(line, listMarkerPattern.FindString(line)), -1)
				if utf8.RuneCountInString(line) > width && len(words) > 1 && !strings.HasPrefix(line, "    ") {
					t.Errorf("%s: more than %d columns: %s", c.name, width, line)
				}
			}
			wantWords := strings.Fields(markdownLinkPattern.ReplaceAllString(c.text, "$1"))
			if !slices.Equal(strings.Fields(text), wantWords) {
				t.Errorf("%s: words were lost or broken", c.name)
			}
			for line := range strings.Lines(c.text) {
				if strings.HasPrefix(line, "    ") && !strings.Contains(text, line) {
					t.Errorf("%s: this command was changed: %s", c.name, line)
				}
			}
		}
	}
}
