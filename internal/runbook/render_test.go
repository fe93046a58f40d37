package runbook

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

func TestRender_FormatsMarkdownForTerminal(t *testing.T) {
	const markdown = "**Warning:** Read\n[the rules](#rules) and [an *old* issue](https://example.com).\n\n" +
		"1. Find the files named\n   `a-*.json` or `b-*.json`:\n\n" +
		"   ```sh\n   # A comment.\n   ls --a-long-flag --another-long-flag \\\n     a-*.json\n   ```\n\n" +
		"   - One\n   - Two\n2. Done.\n"
	const want = "Warning: Read the rules\n(`parallax runbook rules`) and\nan old issue.\n\n" +
		"1. Find the files named\n   `a-*.json` or `b-*.json`:\n\n" +
		"       # A comment.\n       ls --a-long-flag --another-long-flag \\\n         a-*.json\n\n" +
		"   - One\n   - Two\n2. Done.\n"
	if got := render(joinWrappedLines(markdown), 30); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestRender_FormatsTableAsList(t *testing.T) {
	const markdown = "Steps:\n\n| Step | Risk | Rollback |\n|---|---|---|\n" +
		"| Stop | Clients of the member lose access. | `start` |\n| Add | None | Remove it |\n\nDone.\n"
	const want = "Steps:\n\n- Stop\n  - Risk: Clients of the\n    member lose access.\n  - Rollback: `start`\n" +
		"- Add\n  - Risk: None\n  - Rollback: Remove it\n\nDone.\n"
	if got := render(joinWrappedLines(markdown), 30); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

// Rendering must fit prose into the terminal width without losing words, and
// must leave the commands in code blocks unchanged.
func TestRender_PreservesWordsAndCommands(t *testing.T) {
	for _, s := range parseSections() {
		var wantWords, commands []string
		inCode := false
		for line := range strings.Lines(s.body + "\n") {
			switch {
			case isFence(line):
				inCode = !inCode
			case inCode:
				commands = append(commands, "    "+line)
				wantWords = append(wantWords, strings.Fields(line)...)
			default:
				wantWords = append(wantWords, strings.Fields(plainText(line))...)
			}
		}

		for _, width := range []int{40, 80, 100} {
			text := render(s.body+"\n", width)
			if !slices.Equal(strings.Fields(text), wantWords) {
				t.Errorf("%s: words were lost or broken", s.topic)
			}
			for _, command := range commands {
				if !strings.Contains(text, command) {
					t.Errorf("%s: this command was changed: %s", s.topic, command)
				}
			}
			for line := range strings.Lines(text) {
				words := wordPattern.FindAllString(strings.TrimPrefix(line, listMarkerPattern.FindString(line)), -1)
				if utf8.RuneCountInString(line) > width+1 && len(words) > 1 && !slices.Contains(commands, line) {
					t.Errorf("%s: more than %d columns: %s", s.topic, width, line)
				}
			}
		}
	}
}
