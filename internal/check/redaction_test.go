package check

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestCheck_RedactsKeyNamesInEveryFormat(t *testing.T) {
	t.Parallel()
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
		"range requests": {
			flags:      []string{"--read-keys"},
			wantShown:  []string{"/registry/secrets/default/<redacted, created at revision 3>"},
			wantHidden: []string{"token-"},
		},
		"redaction disabled": {
			flags:      []string{"--show-secret-names"},
			wantShown:  []string{"/app/tenant-aaaa", "/registry/secrets/default/token-bbbb"},
			wantHidden: []string{"<redacted"},
		},
		"prefix is the name of a Secret": {
			flags:      []string{"--limit=1", "--prefix=/registry/secrets/default/token-b"},
			wantShown:  []string{"/registry/secrets/default/"},
			wantHidden: []string{"token-"},
		},
	} {
		for _, format := range []string{"text", "json"} {
			t.Run(name+"/"+format, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := etcdtest.StartWithSecrets(t)
					args := append([]string{"--endpoints", c.URLs()[0], "--rate", "0", "--output", format}, tc.flags...)
					run := runCheck(t, args...)
					run.expect(t, 1, tc.wantShown...)
					run.expectNotInOutput(t, tc.wantHidden...)
				})
			})
		}
	}

	// An invalid prefix must be rejected before any member is contacted.
	for _, flag := range []string{"--redact-keys=/app/*", "--redact-keys=/app/,", "--redact-keys=base64:?"} {
		t.Run(flag, func(t *testing.T) { runCheck(t, "--endpoints=127.0.0.1:1", flag).expectUsageError(t) })
	}
}

// Member A has skipped the entry that created the first of two Secrets, so on A
// the second Secret has the revision of the first.
func TestCheck_RedactsSecretsAlikeInMembersAndFiles(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const lostKey, nextKey = "/registry/secrets/shop/lost", "/registry/secrets/shop/next"
		correctRecords := etcdtest.BaseRecords(
			etcdtest.KeyValueAt(lostKey, "v", 12), etcdtest.KeyValueAt(nextKey, "v", 13))
		divergentRecords := etcdtest.BaseRecords(etcdtest.KeyValueAt(nextKey, "v", 12))
		endpoint := etcdtest.StartWith(t,
			etcdtest.ServeRecords(13, 0, divergentRecords...),
			etcdtest.ServeRecords(13, 0, correctRecords...),
			etcdtest.ServeRecords(13, 0, correctRecords...))
		file := etcdtest.TempSnapshot(t, "a.db", etcdtest.Database{Records: divergentRecords})
		for source, getOutput := range map[string]func() string{
			"check": func() string {
				_, out := runCommand(t, Command, "--endpoints", endpoint, "--verbose")
				return out
			},
			"check with a snapshot file": func() string {
				_, out := runCommand(t, SnapshotCommand, "--endpoints", endpoint, file, "--verbose")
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
	})
}
