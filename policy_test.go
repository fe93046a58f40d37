// Package parallax contains no code. Its tests check properties of the
// repository as a whole, such as that the documents name existing tests.
package parallax

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestGoModExcludesBannedDependencies(t *testing.T) {
	goMod := readFile(t, "go.mod")
	for _, banned := range []string{"go.etcd.io/etcd/client/v3", "go.etcd.io/etcd/server/v3", "gopkg.in/yaml.v3 "} {
		if strings.Contains(goMod, banned) {
			t.Errorf("go.mod requires %s", banned)
		}
	}
}

// TestGuaranteesAreTested checks that every guarantee lists at least one test,
// and that every listed test exists in the package given for it.
func TestGuaranteesAreTested(t *testing.T) {
	doc := readFile(t, "docs/design/guarantees.md")
	sections := regexp.MustCompile(`(?m)^## `).Split(doc, -1)[1:]
	if len(sections) != 9 {
		t.Fatalf("found %d guarantees, want 9", len(sections))
	}

	// A list item has the form "- `TestA`, `TestB` (package)".
	listItem := regexp.MustCompile(`(?m)^- (.*?) \(([\w/]+)\)`)
	testName := regexp.MustCompile("`(Test\\w+)`")
	tests := listTests(t)
	for _, section := range sections {
		guarantee, _, _ := strings.Cut(section, "\n")
		listed := 0
		for _, item := range listItem.FindAllStringSubmatch(section, -1) {
			for _, name := range testName.FindAllStringSubmatch(item[1], -1) {
				listed++
				if test := item[2] + "." + name[1]; !tests[test] {
					t.Errorf("guarantee %q lists %s, which does not exist", guarantee, test)
				}
			}
		}
		if listed == 0 {
			t.Errorf("guarantee %q lists no test", guarantee)
		}
	}
}

// "go test -run" succeeds if no test matches, so renaming a test would silently
// disable the make target that selects it. Likewise, a workflow would stop
// skipping a test that cannot run on its hosts.
func TestMakefilesAndWorkflowsNameExistingTests(t *testing.T) {
	workflows, err := filepath.Glob(".github/workflows/*.yml")
	if err != nil || len(workflows) == 0 {
		t.Fatalf("found no workflows: %v", err)
	}
	existingTests := listTestNames(t)
	for _, path := range append(workflows, "Makefile", "e2e/lab.mk") {
		for _, name := range regexp.MustCompile(`\bTest[A-Z]\w*`).FindAllString(readFile(t, path), -1) {
			if !existingTests[name] {
				t.Errorf("%s names %s, which does not exist", path, name)
			}
		}
	}
}

// listTests returns the set of tests in all modules. Each is named by its
// directory and function, as in "proxy/tap.TestName".
func listTests(t *testing.T) map[string]bool {
	testFunc := regexp.MustCompile(`(?m)^func (Test\w+)`)
	tests := map[string]bool{}
	walkGoFiles(t, ".", func(path string) {
		if !strings.HasSuffix(path, "_test.go") {
			return
		}
		dir := filepath.ToSlash(filepath.Dir(path))
		for _, match := range testFunc.FindAllStringSubmatch(readFile(t, path), -1) {
			tests[dir+"."+match[1]] = true
		}
	})
	return tests
}

// listTestNames is like listTests, but omits the directories.
func listTestNames(t *testing.T) map[string]bool {
	names := map[string]bool{}
	for test := range listTests(t) {
		names[test[strings.LastIndex(test, ".")+1:]] = true
	}
	return names
}

// parseProductSources returns the syntax trees of the product's Go files, keyed
// by path. Tests and test helpers are excluded.
func parseProductSources(t *testing.T) map[string]*ast.File {
	files := map[string]*ast.File{}
	for _, root := range []string{"cluster", "cmd", "config", "internal", "proxy", "shadow"} {
		walkGoFiles(t, root, func(path string) {
			if strings.HasSuffix(path, "_test.go") || strings.HasPrefix(path, "internal/testutil/") {
				return
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
			if err != nil {
				t.Fatal(err)
			}
			files[path] = file
		})
	}
	return files
}

// walkGoFiles calls visit for every Go file in the directory tree at root.
func walkGoFiles(t *testing.T, root string, visit func(path string)) {
	err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && strings.HasSuffix(path, ".go") {
			visit(path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
