package check

import (
	"context"
	"encoding/base64"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

func TestCheck_KeysFlagAcceptsOnlyJSON(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)
	args := []string{"--endpoints", c.URLs()[0], "--rate", "0", "-ojson"}
	firstRun := runCheck(t, args...)
	var differenceLines string
	for _, d := range firstRun.decodeReport(t).Differences {
		differenceLines += string(report.JSONLine(&d))
	}

	for _, content := range []string{firstRun.stdout, differenceLines} {
		got := runCheck(t, append(args, "--keys", clitest.WriteFile(t, "keys", content))...).
			expectFacts(t, 1, "changed_key /k/0007 on C", "divergent_keys=2", "keys_compared=2")
		if got.HasNotice(report.CodeDifferentClusters) {
			t.Errorf("unexpected warnings: %v", got.Warnings)
		}
	}

	text := runCheck(t, append(args, "-otext")...).stdout
	runCheck(t, append(args, "--keys", clitest.WriteFile(t, "keys", text))...).expectUsageError(t)
}

func TestReadKeysFile_ExtractsKeyRanges(t *testing.T) {
	redactedAfterFF := base64.StdEncoding.EncodeToString([]byte("\xff<redacted, created at revision 812>"))
	for name, tc := range map[string]struct {
		content    string
		wantRanges string
		wantErr    string
	}{
		"divergence log events": {
			content: `{"seq":1,"differences":[{"key":"/b"},{"key":"base64:YQA="},{"subject":"7"}]}` + "\n" +
				`{"seq":2,"differences":[{"key":"/b"}]}`,
			wantRanges: `"/b"-"/b\x00" "a\x00"-"a\x00\x00"`,
		},
		"violation events are ignored": {
			content: `{"seq":1,"differences":[{"key":"/b"}]}` + "\n" +
				`{"seq":2,"event":"violation","differences":[],"violation":{"key":"/c"}}`,
			wantRanges: `"/b"-"/b\x00"`,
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
		"consistent report": {content: `{"differences":[]}`, wantErr: "does not list any"},
		"truncated JSON":    {content: `{"key":`, wantErr: "is not a JSON report"},
		"empty file":        {content: "", wantErr: "does not list any"},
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
