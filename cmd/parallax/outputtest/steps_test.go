package outputtest

import (
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// check returns the report of the scenario's command.
func (f *fixture) check(t *testing.T, s scenario, flags ...string) *report.Report {
	t.Helper()
	name := "check"
	if s.hasFiles {
		name = "check-snapshot"
	}
	var stdout strings.Builder
	command.RunOn(t.Context(), f.system, slices.Concat([]string{name, "-ojson"}, f.args, flags), &stdout, io.Discard)
	return reporttest.Decode(t, stdout.String())
}

// expectAccepted fails the test unless parallax accepts args. A repair must also pass its
// safety checks, whereas any other command is only parsed.
func (f *fixture) expectAccepted(t *testing.T, args []string) {
	t.Helper()
	isFlag := func(arg string) bool { return strings.HasPrefix(arg, "-") }
	if args[0] == "repair" && args[1] != "lost-writes" {
		args = append(args, "--dry-run", "--repair-dir="+t.TempDir())
	} else {
		args = slices.Insert(args, slices.IndexFunc(append(args, "-"), isFlag), "--help")
	}
	var stderr strings.Builder
	if code := command.RunOn(t.Context(), f.system, args, io.Discard, &stderr); code != command.ExitOK {
		t.Errorf("%q exits with code %d:\n%s", args, code, &stderr)
	}
}

func TestCheck_PrintsOnlyCommandsThatAreAccepted(t *testing.T) {
	numRepairs := map[string]int{
		"missing-key": 1, "divergent-leader": 1, "extra-key": 1, "different-value": 1, "revision-skew": 1,
		"lease-difference": 1, "member-list-difference": 1, "two-of-five": 2, "divergent-learner": 1,
		"independence-unknown": 1, "independent-majority": 1, "file-and-divergent-cluster": 1,
		"unreachable-member": 1,
	}
	// Most of these flags must not be passed on to a repair.
	common := []string{"--verbose", "--limit=5", "--rate=0", "--wait=9s", "--max-memory=1GiB", "--redact-keys=/x$y/"}
	for _, s := range scenarios {
		for _, variant := range []string{"snapshots", "keys"} {
			readsKeys := variant == "keys"
			if s.hasFiles && readsKeys {
				continue
			}
			t.Run(s.name+"/"+variant, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := &fixture{tempDir: t.TempDir()}
					s.setUp(t, f)
					f.system.RootDir = t.TempDir()
					if readsKeys {
						f.args = append(f.args, "--read-keys")
					}
					r := f.check(t, s, append(common, "--metrics-file="+t.TempDir()+"/check.prom")...)

					want := numRepairs[s.name]
					if readsKeys && s.name == "member-list-difference" {
						want = 0 // the stored lists have to be compared first
					}
					if len(reporttest.Commands(r, "repair remove")) != want {
						t.Errorf("got the steps %q, want %d repairs", r.NextSteps, want)
					}
					script := "DATA_DIR=/data\n" + strings.Join(reporttest.Commands(r, ""), "\n")
					for _, call := range clitest.ShellCalls(t, script) {
						if call[0] == "parallax" {
							f.expectAccepted(t, call[1:])
						}
					}
				})
			})
		}
	}
}
