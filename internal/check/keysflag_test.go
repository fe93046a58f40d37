package check

import (
	"context"
	"encoding/base64"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

func TestCheck_KeysFlagAcceptsEveryOutputFormat(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)
	args := []string{"--endpoints", c.URLs()[0], "--rate", "0"}
	for _, format := range []string{"table", "json", "ndjson"} {
		t.Run(format, func(t *testing.T) {
			firstRun := runCheck(t, append(args, "--output", format)...)
			keysFile := clitest.WriteFile(t, "report", firstRun.stdout)

			run := runCheck(t, append(args, "--keys", keysFile)...)
			run.expect(t, 1,
				"/k/0007: other value on C",
				"DIVERGENT: of a part, the keys of --keys: 2 keys differ of 2 compared on 3 members")
			run.expectNotInOutput(t, "two clusters")
		})
	}
}

func TestReadKeysFile_ExtractsKeyRanges(t *testing.T) {
	redactedAfterFF := base64.StdEncoding.EncodeToString([]byte("\xff<redacted, created at revision 812>"))
	for name, tc := range map[string]struct {
		content    string
		wantRanges string
		wantErr    string
	}{
		"divergence log events": {
			content: `{"schema":"parallax.divergence/v1",` +
				`"keys":[{"key":"/b"},{"key":"a\\x00","key_base64":"YQA="}]}` + "\n" +
				`{"schema":"parallax.divergence/v1","keys":[{"key":"/b"}]}`,
			wantRanges: `"/b"-"/b\x00" "a\x00"-"a\x00\x00"`,
		},
		"redacted key": {
			content: `{"key":"/registry/secrets/ns/<redacted, created at revision 812>"} ` +
				`{"key":"/registry/secrets/ns/x"}`,
			wantRanges: `"/registry/secrets/ns/"-"/registry/secrets/ns0"`,
		},
		"redacted key whose range has no end": {
			content:    `{"key":"base64:/w=="} {"key":"base64:` + redactedAfterFF + `"}`,
			wantRanges: `"\xff"-"\x00"`,
		},
		"table": {
			content: "  'it'\\''s: so': other value on C\n" +
				"  'z'\\''': missing on C\n" +
				"      A: 8 bytes\n" +
				"  base64:AP8=: missing on C\n" +
				"DIVERGENT: 2 keys\n" +
				"  - c: does not answer\n",
			wantRanges: `"\x00\xff"-"\x00\xff\x00" "it's: so"-"it's: so\x00" "z'"-"z'\x00"`,
		},
		"consistent result": {
			content: "CONSISTENT: 5 keys compared on 3 members, and none differs",
			wantErr: "names no key that differs",
		},
		"truncated JSON": {content: `{"key":`, wantErr: "is no report"},
		"empty file":     {content: "", wantErr: "names no key that differs"},
	} {
		t.Run(name, func(t *testing.T) {
			ranges, err := ReadKeysFile(t.Context(), clitest.WriteFile(t, "report", tc.content))
			if tc.wantErr != "" {
				if err == nil || !strings.Contains(err.Error(), tc.wantErr) {
					t.Errorf("error = %v, want %q", err, tc.wantErr)
				}
				return
			}

			var formatted []string
			for _, r := range ranges {
				formatted = append(formatted, fmt.Sprintf("%q-%q", r.Key, r.End))
			}
			if got := strings.Join(formatted, " "); err != nil || got != tc.wantRanges {
				t.Errorf("ranges = %s with error %v, want %s", got, err, tc.wantRanges)
			}
		})
	}

	t.Run("missing file", func(t *testing.T) {
		runCheck(t, "--keys", filepath.Join(t.TempDir(), "none")).expectUsageError(t)
	})
}

// The file may be a pipe whose writer never sends anything. Ctrl-C must still
// stop the command.
func TestReadKeysFile_CanBeCanceledWhileBlockedOnPipe(t *testing.T) {
	pipe := testkit.IdlePipe(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := ReadKeysFile(ctx, pipe); err == nil || !strings.Contains(err.Error(), "interrupted") {
		t.Errorf("error = %v, want an interruption", err)
	}
}
