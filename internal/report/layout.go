package report

import (
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"
)

// WrapSentences breaks the lines of text between words, so that they fit into width
// columns. Zero means no limit. It leaves tables and commands as they are.
func WrapSentences(text string, width int) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		// Commands are indented, and the columns of a table are two spaces apart.
		if !strings.Contains(line, "  ") {
			lines[i] = wrap("", line, width)
		}
	}
	return strings.Join(lines, "\n")
}

// wordPattern matches a unit that wrap must not break, along with its leading spaces. A unit is a
// word, a double-quoted string, or an unquoted shell command, which extends to the end of the line.
// Keeping a command on one line lets the operator copy and paste it.
var wordPattern = regexp.MustCompile(` *(?:(?:parallax |etcdctl |sudo |ETCDCTL_\w+=).*|(?:"[^"]*"|[^ ])+)`)

// wrap calls [WrapWords] with the words of text.
func wrap(label, text string, width int) string {
	return WrapWords(label, wordPattern.FindAllString(text, -1), width)
}

// WrapWords returns label followed by words, wrapped at width columns with a hanging indent as wide
// as the label. Each word includes the spaces before it. A word that is too long overflows its line.
// A width of zero disables wrapping.
func WrapWords(label string, words []string, width int) string {
	var lines []string
	line := label
	for i, word := range words {
		if i > 0 && width > 0 && utf8.RuneCountInString(line+word) > width {
			lines = append(lines, line)
			line = strings.Repeat(" ", len(label))
			word = strings.TrimLeft(word, " ")
		}
		line += word
	}
	return strings.Join(append(lines, line), "\n")
}

// FormatTable aligns a header and rows in columns, and returns the lines. It
// returns nil if there are no rows. The cells must already be escaped, and only
// the last column may contain color codes.
func FormatTable(header []string, rows [][]string) []string {
	if len(rows) == 0 {
		return nil
	}

	// One very long key must not push the other columns off the screen in every
	// row, which is what text/tabwriter would do.
	const maxColumnWidth = 72
	rows = append([][]string{header}, rows...)
	widths := make([]int, len(header))
	for _, row := range rows {
		for i, cell := range row {
			widths[i] = max(widths[i], min(utf8.RuneCountInString(cell), maxColumnWidth))
		}
	}

	lines := make([]string, len(rows))
	for n, row := range rows {
		last := len(row) - 1
		for i, cell := range row[:last] {
			lines[n] += fmt.Sprintf("%-*s  ", widths[i], cell)
		}
		lines[n] += row[last]
	}
	return lines
}
