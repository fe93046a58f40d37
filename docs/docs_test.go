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
	documentPattern   = regexp.MustCompile(`(docs/[\w/-]+\.md)(?:#([\w-]+))?`)
	headingPattern    = regexp.MustCompile(`(?m)^#+ (.*)$`)
	htmlAnchorPattern = regexp.MustCompile(`<a id="([^"]+)">`)

	// nonAnchorPattern matches the parts of a heading that GitHub omits from its
	// anchor: link targets and punctuation.
	nonAnchorPattern = regexp.MustCompile(`\]\([^)]*\)|[^\p{L}\p{N} _-]`)
)

// readFiles returns the text of every file in the repository, keyed by path. Fenced code blocks are
// removed from Markdown files.
func readFiles(t *testing.T) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir("..", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "bin" || entry.Name() == ".git"):
			return fs.SkipDir // build output, downloads and history
		case !entry.Type().IsRegular():
			return nil
		}
		text, err := os.ReadFile(path)
		if filepath.Ext(path) == ".md" {
			text = codeFencePattern.ReplaceAll(text, nil)
		}
		files[path] = string(text)
		return err
	})
	if err != nil || files["../README.md"] == "" {
		t.Fatalf("failed to read the repository: %v", err)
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

// Every relative link in a Markdown file must point to an existing file and, if it has an anchor, to
// a heading in that file. The same goes for the documents that messages, comments, manifests and the
// chart name by their path or URL.
func TestLinks_PointToExistingHeadings(t *testing.T) {
	files := readFiles(t)
	anchors := map[string][]string{}
	check := func(source, target, anchor string) {
		if anchor != "" && anchors[target] == nil {
			anchors[target] = headingAnchors(files[target])
		}
		if _, err := os.Stat(target); err != nil {
			t.Errorf("%s refers to the missing file %s", source, target)
		} else if anchor != "" && !slices.Contains(anchors[target], anchor) {
			t.Errorf("%s refers to the missing heading %s#%s", source, target, anchor)
		}
	}

	for path, text := range files {
		for _, match := range documentPattern.FindAllStringSubmatch(text, -1) {
			check(path, filepath.Join("..", match[1]), match[2])
		}
		if filepath.Ext(path) != ".md" {
			continue
		}
		for _, match := range linkTargetPattern.FindAllStringSubmatch(text, -1) {
			switch file, anchor, _ := strings.Cut(match[1], "#"); {
			case strings.Contains(file, ":"): // an absolute URL
			case file == "":
				check(path, path, anchor)
			default:
				check(path, filepath.Join(filepath.Dir(path), file), anchor)
			}
		}
	}
}
