package runbook

import (
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"golang.org/x/sys/unix"
)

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
	topicLinkPattern = regexp.MustCompile(`\[([^\]]*)\]\(#([a-z-]+)\)`)
	otherLinkPattern = regexp.MustCompile(`\[([^\]]*)\]\([^)]*\)`)
	emphasisPattern  = regexp.MustCompile(`\*\*?(\w[^*]*)\*\*?`)

	// listMarkerPattern matches the indentation of a line and any list marker.
	listMarkerPattern = regexp.MustCompile(`^ *(?:- |\d\. |)`)

	// wordPattern treats a code span as one word, so that an inline command is
	// not split across lines and can be pasted.
	wordPattern = regexp.MustCompile("(?:`[^`]*`|[^\\s`])+")
)

func isFence(line string) bool { return strings.HasPrefix(strings.TrimSpace(line), "```") }

// tablePattern matches a Markdown table that is not indented.
var tablePattern = regexp.MustCompile(`(?m)^\|.*\|\n\|[-|]+\|(?:\n\|.*\|)+$`)

// tablesToLists replaces each table in markdown with a list, which can be
// wrapped to any width. The first cell of a row becomes an item, and the other
// cells become nested items that are labeled with their column.
func tablesToLists(markdown string) string {
	cellsOf := func(row string) []string { return strings.Split(strings.Trim(row, "| "), " | ") }
	return tablePattern.ReplaceAllStringFunc(markdown, func(table string) string {
		rows := strings.Split(table, "\n")
		columns := cellsOf(rows[0])
		var items []string
		for _, row := range rows[2:] {
			cells := cellsOf(row)
			items = append(items, "- "+cells[0])
			for i := 1; i < min(len(cells), len(columns)); i++ {
				items = append(items, "  - "+columns[i]+": "+cells[i])
			}
		}
		return strings.Join(items, "\n")
	})
}

// joinWrappedLines joins the lines of each paragraph and list item in markdown,
// and turns tables into lists. It leaves fenced code blocks unchanged.
func joinWrappedLines(markdown string) string {
	var lines []string
	inCode, inParagraph := false, false
	for line := range strings.SplitSeq(tablesToLists(markdown), "\n") {
		if isFence(line) {
			inCode = !inCode
		}
		isProse := !inCode && !isFence(line) && line != ""
		startsItem := strings.TrimSpace(listMarkerPattern.FindString(line)) != ""
		if isProse && inParagraph && !startsItem {
			lines[len(lines)-1] += " " + strings.TrimSpace(line)
		} else {
			lines = append(lines, line)
		}
		inParagraph = isProse
	}
	return strings.Join(lines, "\n")
}

// render formats unwrapped Markdown for a terminal that has width columns. Code
// blocks are indented but never wrapped, so that they can be pasted.
func render(markdown string, width int) string {
	var out strings.Builder
	inCode := false
	for line := range strings.Lines(markdown) {
		switch {
		case isFence(line):
			inCode = !inCode
		case inCode:
			out.WriteString("    " + line)
		case strings.HasPrefix(line, "="):
			out.WriteString(line[:min(len(line)-1, width)] + "\n")
		default:
			writeWrapped(&out, plainText(line), width)
		}
	}
	return out.String()
}

// plainText removes emphasis and link targets from Markdown. A link to another
// section is followed by the command that prints that section.
func plainText(markdown string) string {
	text := topicLinkPattern.ReplaceAllString(markdown, "$1 (`parallax runbook $2`)")
	text = otherLinkPattern.ReplaceAllString(text, "$1")
	return emphasisPattern.ReplaceAllString(text, "$1")
}

// writeWrapped wraps a paragraph or a list item at width columns.
func writeWrapped(out *strings.Builder, line string, width int) {
	prefix := listMarkerPattern.FindString(line)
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
