package runbook

import (
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	textWidth = 80
	docsURL   = "https://github.com/etcd-parallax/parallax/blob/main/docs/"
)

var (
	// blockPattern matches a code block, a table, or a paragraph or list, and captures the
	// content of the first two.
	blockPattern = regexp.MustCompile("(?m)^ *```.*\n((?s:.*?)) *```\n|^((?: *\\|.*\n)+)|^(?:.+\n)+")
	// itemPattern matches the indentation of a line, and captures any list marker.
	itemPattern = regexp.MustCompile(`^ *(- |\d+\. )?`)
	linkPattern = regexp.MustCompile(`\[([^]]+)\]\(([^)]+)\)`)
	// emphasisPattern matches an asterisk, or captures a code span, in which that is literal.
	emphasisPattern = regexp.MustCompile("(`[^`]*`)|\\*")
	// wordPattern treats a code span as one word, so that a command stays on one line.
	wordPattern = regexp.MustCompile("(?:`[^`]*`|\\S)+")
)

// plainText converts the subset of Markdown that the runbook uses to text for a terminal.
// A code block is only indented, so that it can be pasted into a shell.
func plainText(markdown string) string {
	var blocks []string
	for _, match := range blockPattern.FindAllStringSubmatch(markdown, -1) {
		switch code, table := match[1], match[2]; {
		case code != "":
			blocks = append(blocks, indent(code))
		case table != "":
			blocks = append(blocks, formatTable(table))
		default:
			blocks = append(blocks, formatProse(match[0]))
		}
	}
	return strings.Join(blocks, "\n")
}

func indent(code string) (indented string) {
	for line := range strings.Lines(code) {
		indented += "    " + line
	}
	return indented
}

func formatTable(table string) string {
	var rows [][]string
	for line := range strings.Lines(table) {
		rows = append(rows, strings.Split(formatInline(strings.Trim(line, "| \n")), " | "))
	}
	margin := itemPattern.FindString(table)
	lines := report.FormatTable(rows[0], rows[2:]) // the second row is a rule
	return margin + strings.Join(lines, "\n"+margin) + "\n"
}

// formatProse wraps a paragraph, or each item of a list.
func formatProse(prose string) (text string) {
	var items []string
	for line := range strings.Lines(prose) {
		if items == nil || itemPattern.FindStringSubmatch(line)[1] != "" {
			items = append(items, strings.TrimRight(line, "\n"))
		} else {
			items[len(items)-1] += " " + strings.TrimSpace(line)
		}
	}
	for _, item := range items {
		marker := itemPattern.FindString(item)
		text += wrap(marker, formatInline(item[len(marker):]))
	}
	return text
}

func wrap(marker, text string) (wrapped string) {
	line := marker
	for i, word := range wordPattern.FindAllString(text, -1) {
		switch {
		case i == 0:
			line += word
		case utf8.RuneCountInString(line+word) < textWidth:
			line += " " + word
		default:
			wrapped += line + "\n"
			line = strings.Repeat(" ", len(marker)) + word
		}
	}
	return wrapped + line + "\n"
}

// formatInline removes emphasis, and replaces each link's target with a command or a URL.
func formatInline(text string) string {
	return linkPattern.ReplaceAllStringFunc(emphasisPattern.ReplaceAllString(text, "$1"), func(link string) string {
		label, target, _ := strings.Cut(link[1:len(link)-1], "](")
		if topic, ok := strings.CutPrefix(target, "#"); ok {
			target = "`parallax runbook " + topic + "`"
		} else if !strings.Contains(target, "://") {
			target = docsURL + target
		}
		if label == target {
			return label
		}
		return label + " (" + target + ")"
	})
}
