package inspect

import (
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cmd/parallax/status"
	"github.com/etcd-parallax/parallax/shadow/member/membertest"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/snapshot/snapshottest"
)

// namesOf four keys, two of them Secrets; the last member lacks half of them.
func namesOf(t *testing.T) *membertest.Cluster {
	c := membertest.Start(t, 3, 10)
	keys := []*mvccpb.KeyValue{
		keyValue("/app/tenant-aaaa", "v"), keyValue("/registry/pods/default/web", "v"),
		keyValue("/registry/secrets/default/token-bbbb", "v"), keyValue("/registry/secrets/default/token-cccc", "v"),
	}
	for _, m := range c.Members {
		m.Change(func(m *membertest.Member) { m.Range = holding(keys...) })
	}
	c.Members[2].Change(func(m *membertest.Member) { m.Range = holding(keys[1], keys[3]) })
	return c
}

func TestCheckHidesNames(t *testing.T) {
	t.Parallel()
	c := namesOf(t)
	for _, tt := range []struct {
		flags         []string
		with, without []string
	}{
		{nil, []string{"/app/tenant-aaaa", "/registry/secrets/default/<redacted, created at revision 3>"},
			[]string{"token-"}},
		{[]string{"--redact-keys=/app/"}, []string{"/app/<redacted, created at revision 3>"},
			[]string{"token-", "tenant-"}},
		{[]string{"--redact-keys=base64:L2FwcC8="}, []string{"/app/<redacted, created at revision 3>"},
			[]string{"token-", "tenant-"}},
		{[]string{"--show-secret-names"}, []string{"/app/tenant-aaaa", "/registry/secrets/default/token-bbbb"},
			[]string{"<redacted"}},
		{[]string{"--limit=1", "--from-key=/registry/secrets/default/token-b"}, []string{"/registry/secrets/default/"},
			[]string{"token-"}},
	} {
		for _, form := range []string{"table", "json", "ndjson"} {
			code, out := check(t, append([]string{"--endpoints", c.URLs()[0], "--rate", "0", "--output", form},
				tt.flags...)...)
			for _, want := range tt.with {
				if code != 1 || !strings.Contains(out, want) {
					t.Errorf("%q, %s, exit %d, without %q:\n%s", tt.flags, form, code, want, out)
				}
			}
			for _, no := range tt.without {
				if strings.Contains(out, no) {
					t.Errorf("%q, %s, with %q:\n%s", tt.flags, form, no, out)
				}
			}
		}
	}
	for _, flag := range []string{"--redact-keys=/app/*", "--redact-keys=/app/,", "--redact-keys=base64:?"} {
		if code, out := check(t, "--endpoints=127.0.0.1:1", flag); code != 2 || out != "" { // nobody is asked before
			t.Errorf("%s: exit %d, %s", flag, code, out)
		}
	}
}

// What could not be compared is named by a range that holds it, and so is where to go on.
func TestCheckHidesNamesInGaps(t *testing.T) {
	_, m, err := (&hidden{}).mask()
	if err != nil {
		t.Fatal(err)
	}
	const b, c = "/registry/secrets/default/token-bbbb", "/registry/secrets/default/token-cccc"
	v := newVerdict()
	v.Keys = 1
	v.gaps(scrub.Report{Gaps: []scrub.Gap{{From: []byte(b), To: []byte(c)}, {From: []byte(c)}}}, m)
	v.part(selection{prefix: []byte(b), from: []byte(c)}, []byte(c+"\x00"), m)
	want := []status.Gap{{From: "/registry/secrets/default/", To: "/registry/secrets/default0"},
		{From: "/registry/secrets/default/"}}
	if !slices.Equal(v.Gaps, want) || v.GoOn != "/registry/secrets/default/" || strings.Contains(v.table(), "token-") {
		t.Errorf("%+v, go on from %q: %q", v.Gaps, v.GoOn, v.Reasons)
	}
}

func TestDiagnoseHidesNames(t *testing.T) {
	t.Parallel() // it waits most of the time
	c := namesOf(t)
	for _, form := range []string{"text", "json"} {
		out, err := diagnosed(t, "--endpoints", c.URLs()[0], "--output", form, "--redact-keys", "/app/")
		for _, name := range []string{"token-", "tenant-"} {
			if exitCode(err) != 1 || strings.Contains(out, name) ||
				!strings.Contains(out, "/registry/secrets/default/<redacted, created at revision 3>") {
				t.Errorf("%v: %s", err, out)
			}
		}
	}
}

// Whoever finds a hidden name on the page, in a report or in a file finds the same one in all others. A has skipped the
// entry that created the first of two Secrets, so the next one has its revision there.
func TestOneNameForASecret(t *testing.T) {
	t.Parallel() // it waits most of the time
	const lost, next = "/registry/secrets/shop/lost", "/registry/secrets/shop/next"
	good, bad := records(record(lost, "v", 12), record(next, "v", 13)), records(record(next, "v", 12))
	endpoint := clusterWith(t, past(13, 0, bad...), past(13, 0, good...), past(13, 0, good...))
	file := backupOf(t, "a.db", snapshottest.Store{Records: bad})
	for how, see := range map[string]func() string{
		"check":    func() string { _, out := check(t, "--endpoints", endpoint); return out },
		"a file":   func() string { _, out := check(t, "--endpoints", endpoint, file); return out },
		"diagnose": func() string { out, _ := diagnosed(t, "--endpoints", endpoint); return out },
	} {
		out := see()
		for _, revision := range []string{"12", "13"} {
			if !strings.Contains(out, "/registry/secrets/shop/<redacted, created at revision "+revision+">") {
				t.Errorf("%s does not name the one of revision %s:\n%s", how, revision, out)
			}
		}
	}
}
