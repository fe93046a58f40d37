// Package runbook implements the "parallax runbook" command, which prints parts
// of docs/runbook.md from a copy that is embedded in the binary.
//
// A chapter is a section of that document with a level-2 heading. Chapters are
// grouped into parts, which have level-1 headings.
package runbook

import (
	"fmt"
	"io"
	"iter"
	"regexp"
	"strings"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/cli"
)

// A chapter is a level-2 section of the runbook.
type chapter struct {
	part string // the title of the enclosing level-1 section
	name string // the title of the chapter
	text string // Markdown, including the heading
}

// parseChapters returns the chapters of the runbook in document order.
func parseChapters() []chapter {
	var chapters []chapter
	for _, part := range strings.Split("\n"+docs.Runbook, "\n# ")[1:] {
		title, rest, _ := strings.Cut(part, "\n")
		for _, text := range strings.Split("\n"+rest, "\n## ")[1:] {
			name, _, _ := strings.Cut(text, "\n")
			chapters = append(chapters, chapter{part: title, name: name, text: "## " + strings.TrimSpace(text) + "\n"})
		}
	}
	return chapters
}

// summary returns the first sentence of the chapter, without the final period.
func (c chapter) summary() string {
	_, text, _ := strings.Cut(c.text, "\n\n")
	text, _, _ = strings.Cut(text, "\n\n")
	text = strings.ReplaceAll(text, "\n", " ")
	sentence, _, _ := strings.Cut(text+" ", ". ")
	return strings.TrimSuffix(strings.TrimSpace(sentence), ".")
}

// Chapters yields the name and a one-sentence summary of each chapter, in
// document order.
func Chapters() iter.Seq2[string, string] {
	return func(yield func(name, summary string) bool) {
		for _, c := range parseChapters() {
			if !yield(c.name, c.summary()) {
				return
			}
		}
	}
}

// Run prints the chapter that args selects, or the list of chapters if args is
// empty. A chapter is selected by one argument: its name, the name of an alert,
// or the number of an etcd issue. Anything else is a usage error.
func Run(w io.Writer, args []string) error {
	chapters := parseChapters()
	if len(args) == 0 {
		return printChapterList(w, chapters)
	}

	var text string
	if len(args) == 1 {
		text = findChapter(chapters, strings.TrimPrefix(args[0], "#"))
	}
	if text == "" {
		var names []string
		for _, c := range chapters {
			names = append(names, c.name)
		}
		return cli.UsageErrorf("the runbook has no %s: give an alert, the number of an issue of etcd, or one of %s",
			endpoint.QuoteRedacted(strings.Join(args, " ")), strings.Join(names, ", "))
	}

	// The chapter "shell" defines the variables that other chapters use.
	if shellChapter := findChapter(chapters, "shell"); text != shellChapter && usesShellVariables(text) {
		text += "\n" + shellChapter
	}
	_, err := io.WriteString(w, wrapMarkdown(text, outputWidth(w)))
	return err
}

func usesShellVariables(text string) bool {
	return strings.Contains(text, "$ALL") || strings.Contains(text, "${ALL") || strings.Contains(text, "$KEEP")
}

// findChapter returns the text of the chapter that matches query, or "" if
// there is none. The query is a chapter name, the name of an alert that a
// chapter mentions, or an etcd issue number. For an issue, the result is its
// entry in the list of known bugs, followed by the chapter that the entry
// refers to.
func findChapter(chapters []chapter, query string) string {
	// Invalid UTF-8 would make the regular expressions below fail to compile.
	if !utf8.ValidString(query) {
		return ""
	}
	for _, c := range chapters {
		if strings.EqualFold(c.name, query) {
			return c.text
		}
	}

	isAlertName := strings.HasPrefix(strings.ToLower(query), "parallax")
	alertPattern := regexp.MustCompile("(?i)`" + regexp.QuoteMeta(query) + "`")
	issuePattern := regexp.MustCompile(`(?m)^- .*\[` + regexp.QuoteMeta(query) + `\].*` + "`parallax runbook (.*)`$")
	for _, c := range chapters {
		if isAlertName && alertPattern.MatchString(c.text) {
			return c.text
		}
		if match := issuePattern.FindStringSubmatch(c.text); match != nil {
			entry, referencedChapter := match[0], match[1]
			return entry + "\n\n" + findChapter(chapters, referencedChapter)
		}
	}
	return ""
}

// printChapterList prints the name and summary of each chapter, grouped by
// part.
func printChapterList(w io.Writer, chapters []chapter) error {
	var b strings.Builder
	part := ""
	for _, c := range chapters {
		if c.part != part {
			part = c.part
			fmt.Fprintf(&b, "%s\n", part)
		}
		fmt.Fprintf(&b, "  %-12s %s\n", c.name, c.summary())
	}
	b.WriteString("\nparallax runbook NAME prints one of them. NAME may also be an alert, or the number of an etcd " +
		"issue. Members differ? Restart nothing, which mends no data: parallax diagnose leads to a whole cluster.\n")
	_, err := io.WriteString(w, b.String())
	return err
}

const (
	defaultColumns = 80
	maxColumns     = 100 // longer lines are hard to read
)

// outputWidth returns the number of columns at which to wrap text for w. If w
// is a terminal, that is its width, up to maxColumns.
func outputWidth(w io.Writer) int {
	if f, ok := w.(interface{ Fd() uintptr }); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
			return min(int(size.Col), maxColumns)
		}
	}
	return defaultColumns
}

var (
	markdownLinkPattern = regexp.MustCompile(`\[([^\]]*)\]\([^)]*\)`)

	// listMarkerPattern matches the indentation of a line and any list marker.
	listMarkerPattern = regexp.MustCompile(`^ *(?:- |\d+\. |)`)

	// wordPattern treats a code span as one word, so that an inline command is
	// not split across lines and can be pasted.
	wordPattern = regexp.MustCompile("(?:`[^`]*`|[^\\s`])+")
)

// wrapMarkdown wraps the lines of text at width columns, and replaces links
// with their labels. Indented code blocks are not wrapped.
func wrapMarkdown(text string, width int) string {
	var out strings.Builder
	for line := range strings.Lines(markdownLinkPattern.ReplaceAllString(text, "$1")) {
		prefix := listMarkerPattern.FindString(line)
		if isCodeBlock := strings.HasPrefix(line, "    "); isCodeBlock || prefix == line {
			out.WriteString(line)
			continue
		}

		out.WriteString(prefix)
		column := len(prefix)
		for i, word := range wordPattern.FindAllString(line[len(prefix):], -1) {
			wordWidth := utf8.RuneCountInString(word)
			if i > 0 && column+1+wordWidth > width {
				out.WriteString("\n" + strings.Repeat(" ", len(prefix)))
				column = len(prefix)
			} else if i > 0 {
				out.WriteByte(' ')
				column++
			}
			out.WriteString(word)
			column += wordWidth
		}
		out.WriteByte('\n')
	}
	return out.String()
}
