package docs

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	codeFencePattern  = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	linkTargetPattern = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	headingPattern    = regexp.MustCompile(`(?m)^#+ (.*)$`)
	htmlAnchorPattern = regexp.MustCompile(`<a id="([^"]+)">`)

	// nonAnchorPattern matches the parts of a heading that GitHub omits from its
	// anchor: link targets and punctuation.
	nonAnchorPattern = regexp.MustCompile(`\]\([^)]*\)|[^\p{L}\p{N} _-]`)
)

// readMarkdownFiles returns the text of every Markdown file in the repository,
// keyed by path. Fenced code blocks are removed.
func readMarkdownFiles(t *testing.T) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir("..", func(path string, _ fs.DirEntry, err error) error {
		if filepath.Base(path) == "bin" {
			return fs.SkipDir // build output and downloads
		}
		if err != nil || filepath.Ext(path) != ".md" {
			return err
		}
		text, err := os.ReadFile(path)
		files[path] = codeFencePattern.ReplaceAllString(string(text), "")
		return err
	})
	if err != nil || len(files) < 10 {
		t.Fatalf("found %d Markdown files, want at least 10: %v", len(files), err)
	}
	return files
}

// headingAnchors returns the anchors that GitHub generates for the headings in
// a Markdown document, and the explicit anchors that it defines in HTML.
func headingAnchors(markdown string) []string {
	var anchors []string
	for _, heading := range headingPattern.FindAllStringSubmatch(markdown, -1) {
		title := nonAnchorPattern.ReplaceAllString(strings.ToLower(heading[1]), "")
		anchors = append(anchors, strings.ReplaceAll(title, " ", "-"))
	}
	for _, anchor := range htmlAnchorPattern.FindAllStringSubmatch(markdown, -1) {
		anchors = append(anchors, anchor[1])
	}
	return anchors
}

// Every relative link must point to an existing file and, if it has an anchor,
// to a heading in that file.
func TestMarkdown_HasNoBrokenRelativeLinks(t *testing.T) {
	files := readMarkdownFiles(t)
	for path, text := range files {
		for _, match := range linkTargetPattern.FindAllStringSubmatch(text, -1) {
			link := match[1]
			if strings.Contains(link, ":") {
				continue // an absolute URL
			}
			file, anchor, _ := strings.Cut(link, "#")
			target := path
			if file != "" {
				target = filepath.Join(filepath.Dir(path), file)
			}

			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: link %s points to a missing file", path, link)
				continue
			}
			if anchor != "" && !slices.Contains(headingAnchors(files[target]), anchor) {
				t.Errorf("%s: link %s points to a missing heading", path, link)
			}
		}
	}
}
