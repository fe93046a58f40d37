package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/yuin/goldmark"
	"github.com/yuin/goldmark/ast"
	"github.com/yuin/goldmark/text"
)

// root of the repository.
const root = "../.."

// documents are all that an operator may copy commands from, in the order in which they are followed here.
func documents(t *testing.T) []string {
	t.Helper()
	found := []string{"README.md", "SECURITY.md"}
	pages, err := filepath.Glob(filepath.Join(root, "docs", "*.md"))
	if err != nil || len(pages) == 0 {
		t.Fatalf("no pages in docs: %v", err)
	}
	for _, page := range pages {
		found = append(found, "docs/"+filepath.Base(page))
	}
	return found
}

// command is one command of a document, as a reader would paste it.
type command struct {
	line int
	text string
}

// commandsIn a document are those of its indented blocks. What is no command (a picture, an output, YAML) stands in a
// fence that says so.
func commandsIn(t *testing.T, document string) (all []command) {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(root, document))
	if err != nil {
		t.Fatal(err)
	}
	err = ast.Walk(goldmark.DefaultParser().Parse(text.NewReader(source)),
		func(n ast.Node, entering bool) (ast.WalkStatus, error) {
			if !entering {
				return ast.WalkContinue, nil
			}
			switch n := n.(type) {
			case *ast.FencedCodeBlock:
				if language := string(n.Language(source)); language != "text" && language != "yaml" &&
					language != "json" {
					t.Errorf("%s: a fence of %q: commands are indented, so that they are followed here; "+
						"fences are text, yaml or json", document, language)
				}
			case *ast.CodeBlock:
				all = append(all, split(source, n.Lines())...)
			}
			return ast.WalkContinue, nil
		})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// unfinished lines go on in the next one.
var unfinished = regexp.MustCompile(`[\\|]\s*$`)

func split(source []byte, lines *text.Segments) (all []command) {
	begun := false
	for i := range lines.Len() {
		segment := lines.At(i)
		line := string(segment.Value(source))
		if strings.TrimSpace(line) == "" {
			continue
		}
		if begun {
			all[len(all)-1].text += line
		} else {
			all = append(all, command{line: 1 + strings.Count(string(source[:segment.Start]), "\n"), text: line})
		}
		begun = unfinished.MatchString(line)
	}
	return all
}
