package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/yuin/goldmark"
	"github.com/yuin/goldmark/ast"
	"github.com/yuin/goldmark/text"
)

// repoRoot is the path of the repository root, relative to this package.
const repoRoot = "../../.."

// operatorDocuments returns the documents that an operator may copy commands
// from, in the order in which they are tested.
func operatorDocuments(t *testing.T) []string {
	t.Helper()
	paths := []string{"README.md"}
	pages, err := filepath.Glob(filepath.Join(repoRoot, "docs", "*.md"))
	if err != nil || len(pages) == 0 {
		t.Fatalf("no pages in docs: %v", err)
	}
	for _, page := range pages {
		paths = append(paths, "docs/"+filepath.Base(page))
	}

	// The other reference pages are generated, and contain only synopses.
	return append(paths, "docs/reference/api.md")
}

// docCommand is one shell command in a document.
type docCommand struct {
	line int // where the command starts, counting from 1
	text string
}

// parseCommands returns the commands in the fenced sh blocks of a document.
// Other blocks hold output, diagrams or configuration, and must be labeled
// console, text, yaml, json or mermaid, so that no command escapes testing by accident.
func parseCommands(t *testing.T, document string) (commands []docCommand) {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(repoRoot, document))
	require.NoError(t, err)

	err = ast.Walk(goldmark.DefaultParser().Parse(text.NewReader(source)),
		func(n ast.Node, entering bool) (ast.WalkStatus, error) {
			if !entering {
				return ast.WalkContinue, nil
			}
			switch n := n.(type) {
			case *ast.FencedCodeBlock:
				switch language := string(n.Language(source)); language {
				case "sh":
					commands = append(commands, splitCommands(source, n.Lines())...)
				case "console", "text", "yaml", "json", "mermaid":
				default:
					t.Errorf("%s: a fenced block is labeled %q, want sh, console, text, yaml, json or mermaid",
						document, language)
				}
			case *ast.CodeBlock:
				t.Errorf("%s has an indented code block, want a fenced one: %s", document, n.Lines().Value(source))
			}
			return ast.WalkContinue, nil
		})
	require.NoError(t, err)
	return commands
}

// continuedLine matches a line that ends in a backslash or a pipe, and so
// continues on the next line.
var continuedLine = regexp.MustCompile(`[\\|]\s*$`)

// splitCommands divides the lines of a code block into commands, and drops
// blank lines and comment lines.
func splitCommands(source []byte, lines *text.Segments) (commands []docCommand) {
	continued, inQuotes := false, false
	for i := range lines.Len() {
		segment := lines.At(i)
		line := string(segment.Value(source))
		if trimmed := strings.TrimSpace(line); trimmed == "" || strings.HasPrefix(trimmed, "#") {
			continue
		}
		if continued {
			commands[len(commands)-1].text += line
		} else {
			lineNumber := 1 + strings.Count(string(source[:segment.Start]), "\n")
			commands = append(commands, docCommand{line: lineNumber, text: line})
		}
		// A single-quoted string can also span several lines.
		code, _, _ := strings.Cut(line, " # ")
		isQuoteOpen := inQuotes != (strings.Count(code, "'")%2 == 1)
		continued, inQuotes = continuedLine.MatchString(line) || isQuoteOpen, isQuoteOpen
	}
	return commands
}

var headingLine = regexp.MustCompile(`(?m)^##+ (.*)$`)

// guideSection returns the text and the commands between the heading that has the given anchor and the
// next heading.
func guideSection(t *testing.T, document, anchor string) (body string, commands []docCommand) {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(repoRoot, document))
	require.NoError(t, err)
	for _, match := range headingLine.FindAllSubmatchIndex(source, -1) {
		if strings.ReplaceAll(strings.ToLower(string(source[match[2]:match[3]])), " ", "-") != anchor {
			continue
		}
		body = headingLine.Split(string(source[match[1]:]), 2)[0]
		firstLine := 1 + strings.Count(string(source[:match[1]]), "\n")
		for _, c := range parseCommands(t, document) {
			if c.line >= firstLine && c.line < firstLine+strings.Count(body, "\n") {
				commands = append(commands, c)
			}
		}
		return body, commands
	}
	t.Fatalf("%s has no section %s", document, anchor)
	return "", nil
}
