// Package runbook implements the "parallax runbook" command, which prints
// sections of docs/runbook.md from a copy that is embedded in the binary.
//
// A section has a level-3 heading that is preceded by an HTML anchor. The ID of
// the anchor is the section's topic, which selects it both on the command line
// and in a URL. Sections are grouped under level-2 headings.
package runbook

import (
	"fmt"
	"io"
	"iter"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A section is the part of the runbook that covers one topic.
type section struct {
	parentHeading string // the enclosing level-2 heading
	topic         string
	title         string
	alertNames    []string // the alerts that the section explains
	body          string   // Markdown
}

var (
	// headingPattern matches a level-2 heading and captures its text (1), or matches a section's
	// anchor and heading and captures the topic (2) and the title (3).
	headingPattern = regexp.MustCompile(`(?m)^(?:## (.*)|<a id="([a-z0-9-]+)"></a>\n\n### (.*))$`)

	// alertPattern matches a line such as "**Alert:** `ParallaxMemberDivergent`", which may list
	// several alerts. It captures everything between the outermost backquotes.
	alertPattern = regexp.MustCompile("(?m)^\\*\\*Alerts?:\\*\\* `(.+)`$")

	// knownBugPattern matches an entry in the list of known bugs, and captures the topic that the
	// entry links to at its end. An entry may span several lines, and looks like this:
	//
	//	- [Issue 11613](URL): An interrupted defragmentation [revives leases](#lease).
	knownBugPattern = regexp.MustCompile(`(?ms)^- \[Issue .*?\(#([a-z-]+)\)\.$`)

	// shellVariablePattern matches a use of $ALL or $KEEP, which the "shell" section defines.
	shellVariablePattern = regexp.MustCompile(`\$\{?(ALL|KEEP)\b`)
)

// parseSections returns the sections of the runbook in document order.
func parseSections() []section {
	var sections []section
	var group string

	// Drop the text before the first heading, so that bodies[i] follows heading i.
	bodies := headingPattern.Split(docs.Runbook, -1)[1:]
	for i, heading := range headingPattern.FindAllStringSubmatch(docs.Runbook, -1) {
		if heading[1] != "" {
			group = heading[1]
			continue
		}

		s := section{
			parentHeading: group,
			topic:         heading[2],
			title:         heading[3],
			body:          strings.TrimSpace(bodies[i]),
		}
		if match := alertPattern.FindStringSubmatch(s.body); match != nil {
			s.alertNames = strings.Split(match[1], "`, `")
		}
		sections = append(sections, s)
	}
	return sections
}

// text returns the section as plain text, with an underlined title.
func (s section) text() string {
	return s.title + "\n" + strings.Repeat("=", len(s.title)) + "\n\n" + plainText(s.body+"\n")
}

// TitlesByTopic yields the topic and the title of each section, in document
// order.
func TitlesByTopic() iter.Seq2[string, string] {
	return func(yield func(topic, title string) bool) {
		for _, s := range parseSections() {
			if !yield(s.topic, s.title) {
				return
			}
		}
	}
}

// Run prints the section that args selects, or the list of topics if args is
// empty. A section is selected by one argument: its topic, the name of an
// alert, or the number of an etcd issue. Anything else is a usage error.
func Run(w io.Writer, args []string) error {
	sections := parseSections()
	if len(args) == 0 {
		return printTopics(w, sections)
	}
	if len(args) > 1 {
		return cli.UsageErrorf(`expected one topic, alert name or etcd issue number, but got %d arguments; `+
			`run "parallax runbook" to list the topics`, len(args))
	}

	// Accept a leading "#", as in the issue number "#18667".
	text := lookUpText(sections, strings.TrimPrefix(args[0], "#"))
	if text == "" {
		return cli.UsageErrorf(`the runbook has no topic, alert or etcd issue %s; `+
			`run "parallax runbook" to list the topics`, endpoint.QuoteRedacted(args[0]))
	}

	// If the text uses the runbook's shell variables, append the "shell" section
	// that defines them, because the reader may see only this output.
	if shell := lookUpText(sections, "shell"); text != shell && shellVariablePattern.MatchString(text) {
		text += "\n" + shell
	}
	_, err := io.WriteString(w, text)
	return err
}

// lookUpText returns the text for a topic, an alert name or an etcd
// issue number, or "" if there is none. For an issue, the result is its entry
// in the list of known bugs, followed by the section that the entry refers to.
func lookUpText(sections []section, query string) string {
	for _, s := range sections {
		isQuery := func(name string) bool { return strings.EqualFold(name, query) }
		if isQuery(s.topic) || slices.ContainsFunc(s.alertNames, isQuery) {
			return s.text()
		}

		// Match up to the link's closing parenthesis, so that 1866 does not select issue 18667.
		for _, match := range knownBugPattern.FindAllStringSubmatch(s.body, -1) {
			if entry, topic := match[0], match[1]; strings.Contains(entry, "/issues/"+query+")") {
				return plainText(strings.TrimPrefix(entry, "- ")+"\n") + "\n" + lookUpText(sections, topic)
			}
		}
	}
	return ""
}

// printTopics prints each section's topic, title and alerts, grouped by level-2 heading.
func printTopics(w io.Writer, sections []section) error {
	topicWidth := 0
	for _, s := range sections {
		topicWidth = max(topicWidth, len(s.topic))
	}

	var b strings.Builder
	group := ""
	for _, s := range sections {
		if s.parentHeading != group {
			group = s.parentHeading
			fmt.Fprintf(&b, "%s:\n", group)
		}
		fmt.Fprintf(&b, "  %-*s  %s\n", topicWidth, s.topic, s.title)
		for _, name := range s.alertNames {
			fmt.Fprintf(&b, "  %-*s  (%s)\n", topicWidth, "", name)
		}
	}

	b.WriteString(`
To read a section, run "parallax runbook TOPIC". You can also pass an alert name
or an etcd issue number. If etcd members have different data, start with
"parallax runbook divergent".
`)
	_, err := io.WriteString(w, b.String())
	return err
}
