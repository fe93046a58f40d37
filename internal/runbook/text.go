package runbook

import (
	"regexp"
	"strings"

	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	// textWidth is the column at which prose is wrapped.
	textWidth = 80
	// docsURL is the base for the runbook's relative links.
	docsURL = "https://github.com/etcd-parallax/parallax/blob/main/docs/"
)

var (
	// blockPattern matches one Markdown block. Its alternatives are a fenced code block (content in
	// group 1), a table (group 2), and any other run of non-empty lines, which is a paragraph or a
	// list.
	blockPattern = regexp.MustCompile("(?m)^ *```.*\n((?s:.*?)) *```\n|^((?: *\\|.*\n)+)|^(?:.+\n)+")
	// itemPattern matches a line's indentation and its list marker, if any, such as "- " or "1. ".
	// It captures the marker. Every string matches.
	itemPattern = regexp.MustCompile(`^ *(- |\d+\. )?`)
	// linkPattern matches an inline link, "[label](target)".
	linkPattern = regexp.MustCompile(`\[([^]]+)\]\(([^)]+)\)`)
	// emphasisPattern matches an asterisk or a code span, and captures only the code span.
	// Replacing matches with "$1" thus strips emphasis, but keeps the asterisk in `etcd-*`.
	emphasisPattern = regexp.MustCompile("(`[^`]*`)|\\*")
	// wordPattern matches a word with its leading spaces. It treats a code span as one word, so that
	// a command stays on one line.
	wordPattern = regexp.MustCompile(" *(?:`[^`]*`|\\S)+")
)

// plainText converts the subset of Markdown that the runbook uses to text for a terminal. Code
// blocks are indented but not wrapped, so that they can be pasted into a shell.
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

// formatTable renders a Markdown table as aligned columns, keeping the table's indentation.
func formatTable(table string) string {
	var rows [][]string
	for line := range strings.Lines(table) {
		rows = append(rows, strings.Split(formatInline(strings.Trim(line, "| \n")), " | "))
	}

	margin := itemPattern.FindString(table)
	lines := report.FormatTable(rows[0], rows[2:]) // rows[1] is the |---|---| separator
	return margin + strings.Join(lines, "\n"+margin) + "\n"
}

// formatProse wraps a paragraph, or each item of a list.
func formatProse(prose string) (text string) {
	// Undo the source's line breaks. A line without a list marker continues the previous item.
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
		words := wordPattern.FindAllString(formatInline(item[len(marker):]), -1)
		text += report.WrapWords(marker, words, textWidth) + "\n"
	}
	return text
}

// formatInline strips emphasis and rewrites each link as "label (target)". A link to another
// section becomes the command that prints the section, and a relative link becomes a full URL.
func formatInline(text string) string {
	return linkPattern.ReplaceAllStringFunc(emphasisPattern.ReplaceAllString(text, "$1"), func(link string) string {
		label, target, _ := strings.Cut(link[1:len(link)-1], "](")
		if topic, ok := strings.CutPrefix(target, "#"); ok {
			target = "`parallax runbook " + topic + "`"
		} else if !strings.Contains(target, "://") {
			target = docsURL + target
		}

		// Some labels already spell out the command. Don't print it twice.
		if label == target {
			return label
		}
		return label + " (" + target + ")"
	})
}
