package status

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

// keyOn2 returns a finding on a key that m2 and the others have last modified at the
// given revisions. Zero means that it does not exist.
func keyOn2(key string, majority, minority int64) *divergence.Finding {
	f := divergence.Finding{Rule: divergence.RuleKey, Key: []byte(key), Fields: divergence.FieldValue,
		Groups: []divergence.Group{
			{Members: []quorum.MemberID{1, 3}}, {Members: []quorum.MemberID{2}},
		}}
	for i, revision := range []int64{majority, minority} {
		if revision == 0 {
			f.Fields = divergence.FieldPresence
		} else {
			f.Groups[i].KV = &divergence.KV{ModRevision: revision}
		}
	}
	return new(f.Judge([]quorum.MemberID{1, 2, 3}))
}

func (f *fixture) newHistory(findings ...*divergence.Finding) incident.History {
	ids := []quorum.MemberID{2}
	return incident.History{Findings: findings, State: incident.State{
		ID: "770c91d2", OpenedAt: f.Now.Add(-3 * time.Hour), Suspects: ids,
		Record: trust.Record{Divergent: ids, Avoided: ids},
	}}
}

func TestWriteText_FollowsIncident(t *testing.T) {
	var text strings.Builder
	for _, stage := range []string{"healthy", "divergent", "restarted", "removed", "resolved", "shared damage"} {
		f := newFixture()
		f.Cluster.Name, f.Detector.Scan.Keys = "prod-eu-3", 9310
		f.LastHour = []report.Minute{{KeysCompared: 48_000}, {KeysCompared: 112}}
		a := f.newHistory(keyOn2("/registry/pods/a", 12, 11), keyOn2("/registry/deployments/shop/checkout", 9, 0))
		drain := &report.Drain{
			DrainedAt: report.Time{Time: a.OpenedAt}, Connections: 61, Caches: report.CachesReset,
			Clients: []report.Client{{Address: "127.0.0.1", CommonName: "kube-apiserver-etcd-client"}},
		}
		var s incident.Snapshot
		switch stage {
		case "healthy":
			a = incident.History{}
		case "divergent":
			s.State, s.Findings = a.State, a.Findings
		case "restarted":
			s.State, a.Findings, drain = a.State, nil, nil
		case "removed":
			s.ID, s.OpenedAt, f.Members = a.ID, a.OpenedAt, []report.Member{f.Members[0], f.Members[2]}
			f.Detector.Scan.BlockedBy = compare.NoSpareVoter.Reason()
		default:
			a.ClosedAt, a.IsVerified, a.MayShareDamage = f.Now.Add(-time.Hour), true, stage != "resolved"
		}
		if len(s.Avoided) > 0 {
			f.member("2").Routing = report.RoutingDrained
		}
		f.Detector.Incident = decided(s)
		f.Detector.History = a
		f.Proxy.Drain = drain
		f.Instance = report.Instance{Host: "m1", PID: 7, ListenURLs: []string{"http://127.0.0.1:23790"}}
		r := f.complete(t)
		fmt.Fprintf(&text, "-- %s --\n", stage)
		require.NoError(t, WriteText(&text, r, report.TextOptions{Width: 100}))
	}
	testutil.Golden(t, "testdata/incident.golden", text.String())
}

// During a later tie, a short connection can reach a drained member without changing the drain's summary.
func TestBuild_CallsMemberUnusedOnlyUntilDrain(t *testing.T) {
	f := newFixture()
	tie := keyOn2("/b", 10, 0)
	tie.Divergent = nil
	f.open(f.newHistory(keyOn2("/a", 9, 0), tie))
	f.Proxy.Drain = &report.Drain{DrainedAt: report.Time{Time: time.Unix(60, 0)}, Caches: report.CachesUnaffected}
	assert.Contains(t, fmt.Sprint(f.complete(t).Incident.Details),
		"Drain the member was drained at 00:01:00; until then, no client had used it")
}

// describeFindings returns the report of an open incident, and its verbose text.
func describeFindings(t *testing.T, names Namer, findings ...*divergence.Finding) (*report.Report, string) {
	t.Helper()
	f := newFixture()
	f.Names = names
	f.open(f.newHistory(findings...))
	r := f.complete(t)
	var text strings.Builder
	require.NoError(t, WriteText(&text, r, report.TextOptions{Verbose: true}))
	return r, text.String()
}

func TestBuild_LeadsWithEarliestKey(t *testing.T) {
	var flood []*divergence.Finding
	for i := range int64(3 * maxDifferencesPerKind) {
		flood = append(flood, keyOn2(fmt.Sprint("/later/", i), 20+i, 0))
	}
	for name, others := range map[string][]*divergence.Finding{
		"a later write replaces an older record": {keyOn2("/a", 20, 2)},
		"the next write takes the same revision": {keyOn2("/a", 0, 10)},
		"more findings than are listed":          flood,
	} {
		r, _ := describeFindings(t, testNames,
			slices.Concat(others, []*divergence.Finding{keyOn2("/z", 10, 0)}, flood)...)
		if r.Incident.EarliestKey != "/z" || r.Differences[0].Key != "/z" {
			t.Errorf("%s: %s is earliest and %s is first, want /z", name, r.Incident.EarliestKey, r.Differences[0].Key)
		}
	}
}

func TestBuild_GroupsRedactedKeys(t *testing.T) {
	names := Namer{MemberName: testNames.MemberName, Redactor: redact.New([]string{"/users/"}, false)}
	var findings []*divergence.Finding
	for i, key := range []string{
		"/users/hidden0/a", "/users/hidden1/a", "/users/hidden2/a", "/registry/secrets/ns/hidden", "plain",
	} {
		findings = append(findings, keyOn2(key, int64(10+i), 0))
	}
	const want = "4 keys: 2 in /users/, 1 in /registry/secrets/, 1 elsewhere"
	r, text := describeFindings(t, names, findings...)
	assert.Equal(t, want, r.OtherKeys)
	assert.Contains(t, text, want)
	assert.NotContains(t, text, "hidden")
}

func TestAddClients_BoundsAndEscapesCommonNames(t *testing.T) {
	var clients []report.Client
	for i := range 2 * report.MaxClients {
		name := fmt.Sprint(i, "\x1b[2J\nCONSISTENT\u202e", strings.Repeat("x", 10_000))
		clients = AddClients(clients, proxy.Client{Address: "10.0.0.1", CommonName: name})
	}
	text := DescribeMove(40, clients)
	assert.Len(t, clients, report.MaxClients)
	assert.LessOrEqual(t, len(text), 500, "%q", text)
	assert.True(t, escape.IsPrintable(text), "%q", text)
}

func TestWriteText_SaysWhenMembersLastAgreed(t *testing.T) {
	for stage, want := range map[string]string{
		"open":         "Last consistent  2026-12-26 08:00:00 UTC, 4 hours ago",
		"never agreed": "",
		"resolved":     "",
	} {
		f := newFixture()
		a := f.newHistory(keyOn2("/a", 12, 11))
		if stage != "never agreed" {
			a.AgreedAt = a.OpenedAt.Add(-time.Hour)
		}
		if stage == "resolved" {
			a.ClosedAt, a.IsVerified = f.Now.Add(-time.Hour), true
			f.Detector.History = a
		} else {
			f.open(a)
		}

		var text strings.Builder
		require.NoError(t, WriteText(&text, f.complete(t), report.TextOptions{Width: 100}))
		got := text.String()
		if !strings.Contains(got, want) || strings.Contains(got, "Last consistent") != (want != "") {
			t.Errorf("%s: want the line %q in:\n%s", stage, want, got)
		}
	}
}

func TestDescribe_UsesLabelsOfDifferenceTable(t *testing.T) {
	names := Namer{MemberName: func(id quorum.MemberID) string { return "m" + id.String() }}
	changed := keyOn2("/a", 9, 9)
	changed.Groups[1].Digest.Size = 1

	assert.Equal(t, "the key's value differs on m2", names.Describe(changed))
	assert.Equal(t, "the key is an extra key on m2", names.Describe(keyOn2("/a", 0, 9)))
	assert.Equal(t, "the key is missing on m2", names.Describe(keyOn2("/a", 9, 0)))
}
