package check

import (
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

func TestCheck_RedactsKeyNamesInEveryFormat(t *testing.T) {
	t.Parallel()
	c := clitest.StartClusterWithSecrets(t)
	for name, tc := range map[string]struct {
		flags                 []string
		wantShown, wantHidden []string
	}{
		"default": {
			wantShown:  []string{"/app/tenant-aaaa", "/registry/secrets/default/<redacted, created at revision 3>"},
			wantHidden: []string{"token-"},
		},
		"additional prefix": {
			flags:      []string{"--redact-keys=/app/"},
			wantShown:  []string{"/app/<redacted, created at revision 3>"},
			wantHidden: []string{"token-", "tenant-"},
		},
		"additional prefix in base64": {
			flags:      []string{"--redact-keys=base64:L2FwcC8="},
			wantShown:  []string{"/app/<redacted, created at revision 3>"},
			wantHidden: []string{"token-", "tenant-"},
		},
		"redaction disabled": {
			flags:      []string{"--show-secret-names"},
			wantShown:  []string{"/app/tenant-aaaa", "/registry/secrets/default/token-bbbb"},
			wantHidden: []string{"<redacted"},
		},
		"from-key is the name of a Secret": {
			flags:      []string{"--limit=1", "--from-key=/registry/secrets/default/token-b"},
			wantShown:  []string{"/registry/secrets/default/"},
			wantHidden: []string{"token-"},
		},
	} {
		for _, format := range []string{"text", "json"} {
			t.Run(name+"/"+format, func(t *testing.T) {
				args := append([]string{"--endpoints", c.URLs()[0], "--rate", "0", "--output", format}, tc.flags...)
				run := runCheck(t, args...)
				run.expect(t, 1, tc.wantShown...)
				run.expectNotInOutput(t, tc.wantHidden...)
			})
		}
	}

	// An invalid prefix must be rejected before any member is contacted.
	for _, flag := range []string{"--redact-keys=/app/*", "--redact-keys=/app/,", "--redact-keys=base64:?"} {
		t.Run(flag, func(t *testing.T) { runCheck(t, "--endpoints=127.0.0.1:1", flag).expectUsageError(t) })
	}
}

// If a range bound or the resume key is the name of a Secret, it must be
// widened to the enclosing namespace.
func TestReportBuilder_RedactsSkippedRangesAndResumeKey(t *testing.T) {
	_, redactor, err := (&cli.RedactionFlags{}).NewRedactor()
	if err != nil {
		t.Fatal(err)
	}
	const namespace = "/registry/secrets/default/"
	first, second := []byte(namespace+"token-bbbb"), []byte(namespace+"token-cccc")

	res := newReportBuilder(newDiffSet(0, nil, redactor))
	res.Scan.KeysCompared = 1
	skipped := []scrub.SkippedRange{{From: first, To: second}, {From: second}}
	res.addSkippedRanges(scrub.Report{SkippedRanges: skipped})
	res.setKeySelection(KeySelection{Prefix: first, FromKey: second}, []byte(string(second)+"\x00"))

	wantRanges := []report.SkippedRange{
		{FirstKey: namespace, RangeEnd: "/registry/secrets/default0"},
		{FirstKey: namespace},
	}
	if !slices.Equal(res.Scan.SkippedRanges, wantRanges) {
		t.Errorf("skipped ranges = %+v, want %+v", res.Scan.SkippedRanges, wantRanges)
	}
	if res.Scan.ResumeKey != namespace {
		t.Errorf("resume key = %q, want %q", res.Scan.ResumeKey, namespace)
	}
	res.finish()
	if table := res.formatText(true); strings.Contains(table, "token-") {
		t.Errorf("the output reveals the name of a Secret:\n%s", table)
	}
}

// Member A has skipped the entry that created the first of two Secrets, so on A
// the second Secret has the revision of the first.
func TestCheck_RedactsSecretsAlikeInMembersAndFiles(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	const lostKey, nextKey = "/registry/secrets/shop/lost", "/registry/secrets/shop/next"
	correctRecords := clitest.BaseRecords(clitest.KeyValueAt(lostKey, "v", 12), clitest.KeyValueAt(nextKey, "v", 13))
	divergentRecords := clitest.BaseRecords(clitest.KeyValueAt(nextKey, "v", 12))
	endpoint := clitest.StartClusterWith(t,
		clitest.ServeRecords(13, 0, divergentRecords...),
		clitest.ServeRecords(13, 0, correctRecords...),
		clitest.ServeRecords(13, 0, correctRecords...))
	file := clitest.WriteSnapshot(t, "a.db", snapshottest.Contents{Records: divergentRecords})
	for source, getOutput := range map[string]func() string{
		"check": func() string {
			_, out := clitest.Run(t, Command, "--endpoints", endpoint, "--verbose")
			return out
		},
		"check with a snapshot file": func() string {
			_, out := clitest.Run(t, SnapshotCommand, "--endpoints", endpoint, file, "--verbose")
			return out
		},
	} {
		out := getOutput()
		for _, revision := range []string{"12", "13"} {
			if !strings.Contains(out, "/registry/secrets/shop/<redacted, created at revision "+revision+">") {
				t.Errorf("%s has no placeholder for the Secret created at revision %s:\n%s", source, revision, out)
			}
		}
	}
}
