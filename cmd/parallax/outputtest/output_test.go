// Package outputtest contains only tests. They run "parallax check" and
// "parallax check-snapshot" against clusters and files in known states, and
// compare the exit code, stdout and stderr with golden files in testdata.
//
// After an intended change to the output, rewrite the golden files and review
// the differences:
//
//	go test ./cmd/parallax/outputtest -update
package outputtest

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// A scenario describes the state of a cluster or of snapshot files.
type scenario struct {
	// name is also the directory in testdata that holds the golden files.
	name string
	// setUp creates the cluster or the files. It is called for each command run.
	setUp func(t *testing.T, f *fixture)
	// hasFiles is set for snapshot files, which check-snapshot checks.
	hasFiles bool
}

// A fixture holds the inputs for one run of a command.
type fixture struct {
	system etcdclient.System
	// tempDir holds the snapshot files.
	tempDir string
	// args holds the endpoints and the paths of the snapshot files.
	args []string
}

func TestCommands_MatchGoldenFiles(t *testing.T) {
	for _, s := range scenarios {
		for _, format := range []string{"text", "json"} {
			name := s.name + "/check-" + format
			t.Run(name, func(t *testing.T) {
				testCommand(t, s, format, filepath.Join("testdata", name+".golden"))
			})
		}
	}
}

// testCommand compares the output of a command with the file at goldenPath. With
// the -update flag, it writes that file instead.
func testCommand(t *testing.T, s scenario, format, goldenPath string) {
	var got string
	synctest.Test(t, func(t *testing.T) { got = runCommand(t, s, format) })

	testutil.Golden(t, goldenPath, got)
}

// runCommand sets up the scenario and runs its command. It returns the
// exit code, stdout and stderr as one text, with the varying fields masked.
func runCommand(t *testing.T, s scenario, format string) string {
	f := &fixture{tempDir: t.TempDir()}
	s.setUp(t, f)
	// An empty root directory hides any etcd that is installed on this machine.
	f.system.RootDir = t.TempDir()

	newCommand, args := command.NewCheck, f.args
	if s.hasFiles {
		newCommand = command.NewCheckSnapshot
	}
	if format == "json" {
		args = append(args, "--output=json")
	}

	var stdout, stderr strings.Builder
	err := clitest.Execute(t.Context(), newCommand(f.system, &stdout, &stderr), args...)
	// An ExitError without a cause means that the command printed its result.
	if exitErr, ok := errors.AsType[cli.ExitError](err); !ok || exitErr.Err != nil {
		require.NoError(t, err, "the command failed:\n%s", &stderr)
	}

	if format == "json" {
		reporttest.Decode(t, stdout.String())
	}

	output := fmt.Sprintf("exit code: %d\n-- stdout --\n%s-- stderr --\n%s", clitest.ExitCode(err), &stdout, &stderr)
	return maskVaryingFields(output, f)
}

// A mask replaces a field whose value differs from one run to the next.
type mask struct {
	pattern     *regexp.Regexp
	replacement string
}

var masks = []mask{
	// Durations.
	{regexp.MustCompile(`(read in) [0-9.]+m?s`), "$1 DURATION"},
	{regexp.MustCompile(`("duration_seconds":) [0-9.]+`), "$1 DURATION"},
	{regexp.MustCompile(`("bytes_read":) \d+`), "$1 SIZE"},

	// The time of the run, which also appears in generated names.
	{regexp.MustCompile(`("time": ")[0-9T:.+-]+Z?`), "${1}TIME"},
	{regexp.MustCompile(`(restored?)-\d{8}-\d+`), "$1-TIME"},

	// The address of a fake member.
	{regexp.MustCompile(`127\.[0-9.]+:\d+`), "ADDRESS"},

	// The size of a snapshot file depends on the page size of the machine.
	{regexp.MustCompile(`\([\d.]+ KiB\)`), "(SIZE)"},
	{regexp.MustCompile(`("size_bytes":) \d+`), "$1 SIZE"},
}

// valueHashPattern matches the hash of a value, which has a random HMAC key.
var valueHashPattern = regexp.MustCompile(`\b[0-9a-f]{32}\b|hash [0-9a-f]{8}\b`)

// maskVaryingFields replaces the parts of output that differ between runs.
func maskVaryingFields(output string, f *fixture) string {
	output = strings.ReplaceAll(output, f.tempDir, "TEMPDIR")
	if strings.Contains(output, "\nSNAPSHOT ") {
		// The width of the columns depends on the length of the directory's name.
		output = regexp.MustCompile(`(\S)  +`).ReplaceAllString(output, "$1  ")
	}
	for _, m := range masks {
		output = m.pattern.ReplaceAllString(output, m.replacement)
	}

	// Number the hashes, so that the output still shows which values are equal.
	var hashes []string
	return valueHashPattern.ReplaceAllStringFunc(output, func(hash string) string {
		hash = strings.TrimPrefix(hash, "hash ")[:8] // Descriptions abbreviate the hash.
		if !slices.Contains(hashes, hash) {
			hashes = append(hashes, hash)
		}
		return fmt.Sprintf("HASH%d", slices.Index(hashes, hash)+1)
	})
}
