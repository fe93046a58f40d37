package deploy

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A query for a metric or label that does not exist returns nothing, and the
// test helpers that sum up series return 0. After a rename, a test could
// therefore keep passing without checking anything.
func TestRepository_MentionsOnlyKnownMetrics(t *testing.T) {
	metrics := exportedMetrics(t)
	namePattern := regexp.MustCompile(`\bparallax_\w*[a-z]\b`) // does not match a prefix that ends in "_"
	labelPattern := regexp.MustCompile("[`{,](\\w+)=\"([\\w-]*)")

	checkLine := func(path, line string) {
		names := namePattern.FindAllString(line, -1)
		for _, name := range names {
			if _, ok := metrics[name]; !ok && !strings.HasPrefix(name, "parallax_test_") {
				t.Errorf("%s: unknown metric %s", path, name)
				return
			}
		}
		// Labels can be attributed only if the line has a single metric. Other
		// tests check the labels in rules and dashboards.
		if len(names) != 1 || filepath.Ext(path) != ".go" || strings.HasPrefix(names[0], "parallax_test_") {
			return
		}
		for _, label := range labelPattern.FindAllStringSubmatch(line, -1) {
			if !slices.Contains(commonLabels, label[1]) && !metrics[names[0]].Allows(label[1], label[2]) {
				t.Errorf("%s: %s has no series with %s=%q", path, names[0], label[1], label[2])
			}
		}
	}

	extensions := []string{".go", ".md", ".yaml", ".yml", ".json", ".js", ".mk"}
	err := filepath.WalkDir("..", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == ".git" || entry.Name() == "bin"):
			return filepath.SkipDir
		case slices.Contains(extensions, filepath.Ext(path)):
			for line := range strings.Lines(readFile(t, path)) {
				checkLine(path, line)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
