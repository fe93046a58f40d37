package server

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
)

// The tables of flags in docs/reference.md are generated from the
// code, so that none is left undocumented. Run "make reference" to update them.
func TestReferenceDocIsUpToDate(t *testing.T) {
	const (
		docPath = "../../docs/reference.md"
		marker  = "<!-- Made by make reference, from here to the end. -->\n"
	)
	doc, err := os.ReadFile(docPath)
	if err != nil {
		t.Fatal(err)
	}
	handWritten, got, found := strings.Cut(string(doc), marker)
	if !found {
		t.Fatalf("%s does not contain the line %s", docPath, marker)
	}

	want := flagTables()
	if *update {
		if err := os.WriteFile(docPath, []byte(handWritten+marker+want), 0o600); err != nil {
			t.Fatal(err)
		}
		return
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s is out of date; run make reference (-want +got):\n%s", docPath, diff)
	}
}

// flagTables returns a Markdown table for each group of flags of the serve
// command.
func flagTables() string {
	var b strings.Builder
	for _, section := range config.Default().FlagSections() {
		fmt.Fprintf(&b, "\n## Flags: %s\n\n| flag | default | SIGHUP | what it sets |\n|---|---|---|---|\n",
			section.Name())
		section.VisitAll(func(f *pflag.Flag) {
			name, defaultValue, reloadable := f.Name, "none", ""
			if valueType := f.Value.Type(); valueType != "bool" {
				name += " " + strings.ReplaceAll(valueType, "|", `\|`)
			}
			if f.DefValue != "" {
				defaultValue = "`" + f.DefValue + "`"
			}
			if slices.Contains(config.ReloadableOptions(), f.Name) {
				reloadable = "yes"
			}
			fmt.Fprintf(&b, "| `--%s` | %s | %s | %s |\n", name, defaultValue, reloadable, f.Usage)
		})
	}
	return b.String()
}
