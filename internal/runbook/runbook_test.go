package runbook

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

const repoRoot = "../.."

func runRunbook(args ...string) (string, error) {
	var out strings.Builder
	err := Run(&out, args)
	return out.String(), err
}

// findSection returns the section that has the given topic.
func findSection(topic string) (s section, found bool) {
	for _, s := range parseSections() {
		if s.topic == topic {
			return s, true
		}
	}
	return section{}, false
}

// A heading without an anchor would be printed as part of the previous section,
// and a repeated topic would hide a section.
func TestRunbook_EverySectionHasUniqueTopic(t *testing.T) {
	topics := map[string]bool{}
	for topic := range TitlesByTopic() {
		topics[topic] = true
	}
	if want := strings.Count(docs.Runbook, "\n### "); len(topics) != want {
		t.Errorf("found %d distinct topics for %d sections", len(topics), want)
	}
}

// Every alert and every cause that the check command can report must have a
// section that states the impact and lists steps.
func TestRunbook_ExplainsEveryCauseAndAlert(t *testing.T) {
	topics := []string{
		string(report.CauseApply),
		string(report.CauseStorage),
		"replication",
		string(report.CauseMembership),
		string(report.CauseLease),
		"auth",
		"member-down",
		"quorum-lost",
		string(report.CauseMemberLost),
		"alarm",
		"restore",
	}
	for _, s := range parseSections() {
		if s.alertNames != nil {
			topics = append(topics, s.topic)
		}
	}

	_, symptoms, _ := strings.Cut(docs.Runbook, "\n## Find your symptom\n")
	symptoms, _, _ = strings.Cut(symptoms, "\n## ")
	for _, topic := range topics {
		if s, _ := findSection(topic); !strings.Contains(s.body, "**Impact:**") || !strings.Contains(s.body, "\n1. ") {
			t.Errorf("section %s is missing, or has no impact or no steps:\n%s", topic, s.body)
		}
		if !strings.Contains(symptoms, "(#"+topic+")") {
			t.Errorf("the table of symptoms does not link to %s", topic)
		}
	}
}

func TestRun_ListsTopics(t *testing.T) {
	text, err := runRunbook()
	require.NoError(t, err)
	for _, s := range parseSections() {
		for _, want := range []string{
			s.parentHeading + ":\n", "\n  " + s.topic + " ", " " + s.title + "\n",
		} {
			if !strings.Contains(text, want) {
				t.Errorf("the list does not contain %q:\n%s", want, text)
			}
		}
	}
}

func TestRun_RejectsUnknownTopic(t *testing.T) {
	for _, args := range [][]string{{"nonsense"}, {"apply", "storage"}, {"Alerts"}, {"1866"}, {""}, {"\xff"}} {
		text, err := runRunbook(args...)
		assert.Equal(t, 2, clitest.ExitCode(err), "%q: %v", args, err)
		assert.Empty(t, text, "%q", args)
		assert.ErrorContains(t, err, "to list the topics", "%q", args)
	}
}

// Messages, alerts, documents and the status page send operators to the runbook
// with a command or a URL. Each of them must select a section.
func TestRunbook_ReferencesInRepositoryExist(t *testing.T) {
	// A command's argument is a topic, an alert or an issue. Placeholders such as
	// TOPIC do not match.
	commandPattern := regexp.MustCompile(`parallax runbook ([a-z0-9][\w-]*|Parallax\w+)`)
	// A URL and a refusal of a repair name a topic.
	topicPattern := regexp.MustCompile(`(?:runbook\.md#|\brefuse\(")([\w-]+)`)
	sections := parseSections()

	numReferences := 0
	err := filepath.WalkDir(repoRoot, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && slices.Contains([]string{".git", "bin", "dist"}, entry.Name()) {
			return filepath.SkipDir
		}
		if !entry.Type().IsRegular() {
			return nil
		}
		content, err := os.ReadFile(path)
		for _, match := range commandPattern.FindAllSubmatch(content, -1) {
			numReferences++
			if lookUpText(sections, string(match[1])) == "" {
				t.Errorf("%s: %q selects no section", path, match[0])
			}
		}
		for _, match := range topicPattern.FindAllSubmatch(content, -1) {
			numReferences++
			if !slices.ContainsFunc(sections, func(s section) bool { return s.topic == string(match[1]) }) {
				t.Errorf("%s: %q is not a topic", path, match[0])
			}
		}
		return err
	})
	if err != nil || numReferences < 50 {
		t.Errorf("found %d references, want at least 50: %v", numReferences, err)
	}
}

// The operator may see only one section, so its output must define every shell
// variable that its commands use. The exception is a value that only the operator
// knows, written as ${NAME:?} so that the command fails until the variable is set.
// Every shell has PATH.
func TestRun_DefinesShellVariablesItUses(t *testing.T) {
	for topic := range TitlesByTopic() {
		text, err := runRunbook(topic)
		for _, match := range regexp.MustCompile(`\$\{?([A-Z_]+)(:\?)?`).FindAllStringSubmatch(text, -1) {
			isLeftToOperator := match[2] != "" || match[1] == "PATH"
			if err != nil || !isLeftToOperator && strings.Count(text, "\n    "+match[1]+"=") != 1 {
				t.Errorf("%s does not define %s exactly once (error: %v)", topic, match[1], err)
			}
		}
	}
}

// An on-call operator may know only the name of the alert, or an etcd issue
// number from a log or a forum. Both must select a section.
func TestRun_FindsSectionByAlertOrIssue(t *testing.T) {
	rules, err := os.ReadFile(repoRoot + "/deploy/prometheus/parallax.rules.yaml")
	require.NoError(t, err)
	rulePattern := regexp.MustCompile(`(?s)- alert: (\w+)\n.*?runbook\.md#([\w-]+)\n`)
	alerts := rulePattern.FindAllStringSubmatch(string(rules), -1)
	for _, alert := range alerts {
		s, found := findSection(alert[2])
		require.True(t, found, "%s links to the unknown section %s", alert[1], alert[2])
		text, err := runRunbook(alert[1])
		require.NoError(t, err, alert[1])
		assert.True(t, strings.HasPrefix(text, s.title+"\n"),
			"%s does not select the section %s:\n%.200s", alert[1], alert[2], text)
	}

	issues := regexp.MustCompile(`etcd/issues/(\d+)`).FindAllStringSubmatch(docs.Runbook, -1)
	for _, issue := range issues {
		text, err := runRunbook(issue[1])
		require.NoError(t, err, issue[1])
		entry, rest, _ := strings.Cut(text, "\n\n")
		assert.Contains(t, entry, issue[1])
		assert.Contains(t, rest, "\n===", issue[1])
	}
	if len(alerts) < 9 || len(issues) < 14 {
		t.Errorf("found only %d alerts and %d issues; the patterns may be out of date", len(alerts), len(issues))
	}

	apply, _ := findSection("apply")
	text, err := runRunbook("#18667")
	require.NoError(t, err)
	assert.Regexp(t, `^Issue 18667 \(https:`, text)
	assert.Contains(t, text, "\n\n"+apply.title+"\n")
}

// A check names this topic whenever keys differ at equal revisions, which etcd
// issue 18667 causes too.
func TestRunbook_StorageTopicCoversTransactionBug(t *testing.T) {
	s, _ := findSection(string(report.CauseStorage))
	meaning, rest, _ := strings.Cut(s.body, "**Impact:**")
	if !strings.Contains(meaning, "18667") || !strings.Contains(rest, "(#lost-writes)") {
		t.Errorf("the section does not give issue 18667 as a cause, or does not lead to the lost writes:\n%s", s.body)
	}
}

func TestPlainText(t *testing.T) {
	longItem := "- " + strings.Repeat("x", 70)
	for markdown, want := range map[string]string{
		"**Impact:** A *raft*\n`etcd-*`.\n":       "Impact: A raft `etcd-*`.\n",
		"Use [your\nshell](#shell).\n":            "Use your shell (`parallax runbook shell`).\n",
		"See [`parallax runbook stop`](#stop).\n": "See `parallax runbook stop`.\n",
		"[TLS](proxy.md#tls)\n":                   "TLS (" + docsURL + "proxy.md#tls)\n",
		"1. a\n   b\n2. c\n\n   d\n":              "1. a b\n2. c\n\n   d\n",
		"| A | B |\n|---|---|\n| long | x |\n":    "A     B\nlong  x\n",
		"```sh\nls * [a](b) \\\n  c\n```\n":       "    ls * [a](b) \\\n      c\n",

		longItem + " `parallax check`\n": longItem + "\n  `parallax check`\n",
	} {
		if got := plainText(markdown); got != want {
			t.Errorf("plainText(%q) = %q, want %q", markdown, got, want)
		}
	}
}

func TestRun_PrintsCommandsWithoutMarkup(t *testing.T) {
	markupPattern := regexp.MustCompile("\\]\\(|\\*\\*|```|\\|---|<a |<!--|##")
	codePattern := regexp.MustCompile("(?s)```\\w+\n(.*?) *```")
	for _, s := range parseSections() {
		text, err := runRunbook(s.topic)
		if markup := markupPattern.FindString(text); err != nil || markup != "" {
			t.Errorf("%s contains %q (error: %v)", s.topic, markup, err)
		}
		for _, code := range codePattern.FindAllStringSubmatch(s.body, -1) {
			// An indented here-document would never end.
			if !strings.Contains(text, indent(code[1])) || strings.Contains(code[1], "<<") {
				t.Errorf("%s does not print these commands in a form that can be pasted:\n%s", s.topic, code[1])
			}
		}
	}
}
