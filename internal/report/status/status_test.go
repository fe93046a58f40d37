package status

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture is a Server whose inputs are fields that tests can modify. They
// initially describe a healthy cluster of three members.
type fixture struct {
	*Server
	cluster           Cluster
	ruleCoverage      []monitor.RuleCoverage // revision check for m0 to m2, then lease check
	isPaused          bool
	hasMismatch       bool
	quarantinedRanges []string
	routingNotes      []string
	scrubStatus       *scrub.Status
	incidentStatus    report.Report
	now               time.Time
}

func newFixture() *fixture {
	f := &fixture{
		cluster:        Cluster{ID: "64"},
		incidentStatus: report.Report{Status: report.StatusConsistent},
		scrubStatus:    &scrub.Status{Verdict: verify.Consistent},
		now:            time.Now(),
	}
	for i, name := range []string{"m0", "m1", "m2"} {
		f.cluster.Members = append(f.cluster.Members, Member{
			ID:             quorum.MemberID(0xa + i),
			Name:           name,
			Role:           roleVoter,
			Endpoint:       "http://" + name,
			Reachable:      true,
			MemberStats:    &MemberStats{Version: "3.6.16", Revision: 5},
			LastVerifiedAt: f.now.Add(-time.Minute),
			Alarms:         []string{},
		})
	}
	for _, rule := range []verify.Rule{verify.RuleRevision, verify.RuleLease} {
		for _, m := range f.cluster.Members {
			coverage := monitor.RuleCoverage{Rule: rule, MemberID: m.ID, MemberName: m.Name}
			f.ruleCoverage = append(f.ruleCoverage, coverage)
		}
	}

	f.Server = &Server{
		ClusterName:       "prod",
		MaxVerifiedAge:    48 * time.Hour,
		ClusterStatus:     func() Cluster { return f.cluster },
		RuleCoverage:      func() []monitor.RuleCoverage { return f.ruleCoverage },
		IsPaused:          func() bool { return f.isPaused },
		QuarantinedRanges: func() []string { return f.quarantinedRanges },
		HasMismatch:       func() bool { return f.hasMismatch },
		ScrubStatus:       func() *scrub.Status { return f.scrubStatus },
		IncidentStatus:    func() *report.Report { return &f.incidentStatus },
		LogLocation:       func() string { return "in /data" },
		RoutingNotes:      func() []string { return f.routingNotes },
		TrafficCounts:     func() TrafficCounts { return TrafficCounts{Forwarded: 120} },
		RedactRange: func(first, end []byte) (from, to string) {
			return strings.TrimSuffix(string(first), "name"), string(end)
		},
	}
	return f
}

func (f *fixture) serveRequest(method, path string) *httptest.ResponseRecorder {
	mux := http.NewServeMux()
	f.RegisterHandlers(mux)
	recorder := httptest.NewRecorder()
	mux.ServeHTTP(recorder, httptest.NewRequest(method, path, nil))
	return recorder
}

func TestServer_ServesCoverageAsJSON(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const path = "/v1/coverage"
		f := newFixture()

		resp := f.serveRequest(http.MethodGet, path)
		if resp.Code != http.StatusOK || resp.Header().Get("Content-Type") != "application/json" {
			t.Errorf("GET: got status %d and header %v, want 200 and JSON", resp.Code, resp.Header())
		}
		for _, want := range []string{
			`{"time":"2000-01-01T00:00:00Z","verdict":"well",` +
				`"why":"all 3 members answer, and nothing is known to differ","cluster_id":"64","cluster_name":"prod",`,
			`"members":[{"id":"a","name":"m0","role":"voter","leader":false,"endpoint":"http://m0","reachable":true,`,
			`"compared":[{"members":"On all members","what":"keys accessed by clients, revisions, leases"}],`,
		} {
			if !strings.Contains(resp.Body.String(), want) {
				t.Errorf("body %s does not contain %s", resp.Body, want)
			}
		}

		resp = f.serveRequest(http.MethodPost, path)
		if resp.Code != http.StatusMethodNotAllowed || resp.Header().Get("Allow") != "GET, HEAD" {
			t.Errorf("POST: got status %d and header %v, want 405 and Allow: GET, HEAD", resp.Code, resp.Header())
		}
	})
}

// An incomplete comparison must not be reported as consistent, and an open
// incident takes precedence over any reason to be inconclusive.
func TestServer_Verdict(t *testing.T) {
	for _, tt := range []struct {
		name        string
		modify      func(*fixture)
		wantVerdict verify.Verdict
		wantReason  string
	}{
		{"healthy", func(*fixture) {}, verify.Consistent, "all 3 members answer, and nothing is known to differ"},
		{"open incident", func(f *fixture) {
			f.incidentStatus.Status = report.StatusDivergent
			f.incidentStatus.Summary = "Cluster prod is not whole: m1 lacks 1 key."
			f.cluster.Members[0].Reachable = false
		}, verify.Divergent, "Cluster prod is not whole: m1 lacks 1 key."},
		{"unconfirmed mismatch", func(f *fixture) {
			f.hasMismatch = true
		}, verify.Inconclusive, "some answers differ: members are being compared again"},
		{"no members", func(f *fixture) {
			f.cluster.Members = nil
		}, verify.Inconclusive, "no member has told who the members are: check --endpoints"},
		{"single member", func(f *fixture) {
			f.cluster.Members = f.cluster.Members[:1]
		}, verify.Inconclusive, "there is one member only, and nobody to compare it with"},
		{"quarantined range", func(f *fixture) {
			f.quarantinedRanges = []string{"m1 was lost"}
		}, verify.Inconclusive, "a range is quarantined: m1 was lost"},
		{"paused", func(f *fixture) {
			f.isPaused = true
		}, verify.Inconclusive, "the shadow is paused"},
		{"unreachable member is reported once", func(f *fixture) {
			f.cluster.Members[1].Reachable = false
			f.ruleCoverage[1].SkipReason = "does not answer"
		}, verify.Inconclusive, "m1 does not answer"},
		{"member without a usable endpoint", func(f *fixture) {
			f.cluster.Members[2].Endpoint = ""
			f.cluster.Members[2].Reachable = false
			f.cluster.Members[2].ConnError = "http://localhost:2379 is advertised by m2, and m0 answers there"
		}, verify.Inconclusive, "m2: http://localhost:2379 is advertised by m2, and m0 answers there"},
		{"check skips a voter", func(f *fixture) {
			f.ruleCoverage[1].SkipReason = "permission denied"
		}, verify.Inconclusive, "revisions of m1 are not compared: permission denied"},
		{"check skips a learner", func(f *fixture) {
			f.cluster.Members[1].Role = roleLearner
			f.ruleCoverage[4].SkipReason = "a learner, which answers nothing but Status"
		}, verify.Consistent, "all 3 members answer, and nothing is known to differ"},
		{"member never verified", func(f *fixture) {
			f.cluster.Members[0].LastVerifiedAt = time.Time{}
		}, verify.Inconclusive, "no key of m0 was compared yet"},
		{"member verified too long ago", func(f *fixture) {
			f.cluster.Members[0].LastVerifiedAt = f.now.Add(-49 * time.Hour)
		}, verify.Inconclusive, "no key of m0 was found equal to others' for 49h0m0s"},
		{"scan in progress", func(f *fixture) {
			f.scrubStatus = &scrub.Status{Verdict: verify.Inconclusive, Progress: 0.4, Trigger: "m2 came back"}
		}, verify.Inconclusive, "not all keys are compared yet: 40% of keys have been compared since m2 came back"},
		{"CORRUPT alarm", func(f *fixture) {
			f.cluster.Members[0].Alarms = []string{"CORRUPT"}
		}, verify.Inconclusive, "etcd itself has raised the alarm CORRUPT for m0"},
		{"long list of reasons is truncated", func(f *fixture) {
			f.isPaused = true
			for i := range f.cluster.Members {
				f.cluster.Members[i].Reachable = false
			}
		}, verify.Inconclusive, "the shadow is paused; m0 does not answer; m1 does not answer; and 1 more"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			tt.modify(f)
			if got := f.buildCoverage(); got.Verdict != verdictLabels[tt.wantVerdict] || got.Reason != tt.wantReason {
				t.Errorf("got %s: %q, want %s: %q", got.Verdict, got.Reason, verdictLabels[tt.wantVerdict],
					tt.wantReason)
			}
		})
	}
}

func TestServer_SummaryLines(t *testing.T) {
	f := newFixture()
	f.scrubStatus = nil
	f.ruleCoverage[5].SkipReason = "denied"
	f.cluster.Members[0].Reachable = false
	f.routingNotes = []string{"http://m0 is left by its clients"}

	want := `Not on m0: keys accessed by clients, revisions, leases: does not answer
Not on m2: leases: denied
http://m0 is left by its clients
scrub: the first full scan has not started yet
unknown: m0 does not answer; leases of m2 are not compared: denied
in /data`
	if got := strings.Join(f.SummaryLines(), "\n"); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestServer_ScrubSummary(t *testing.T) {
	f := newFixture()
	paused := kvcheck.Paused.Reason()
	for _, tt := range []struct {
		status *scrub.Status
		want   string
	}{{
		nil,
		`{"state":"comparing","text":"the first full scan has not started yet","progress":0}`,
	}, {
		&scrub.Status{Verdict: verify.Inconclusive, Progress: 0.62, Trigger: "etcd-3 came back"},
		`{"state":"comparing","text":"62% of keys have been compared since etcd-3 came back","progress":0.62}`,
	}, {
		&scrub.Status{Verdict: verify.Consistent, OldestComparisonAt: f.now.Add(-time.Minute), BlockedBy: paused},
		`{"state":"equal","text":"all keys are consistent and were compared within the last 1m0s; ` +
			`the scan is on hold: consistency checks are paused","progress":0}`,
	}, {
		&scrub.Status{Verdict: verify.Consistent, SkippedRanges: []scrub.SkippedRange{
			{From: []byte("/big"), To: []byte("/big\x00"), Reason: paused},
			{From: []byte("/hidden/name"), Reason: paused},
		}},
		`{"state":"equal","text":"all keys are consistent; 2 key ranges were not compared","progress":0,` +
			`"gaps":[{"from":"/big","to":"/big\u0000","reason":"consistency checks are paused"},` +
			`{"from":"/hidden/","reason":"consistency checks are paused"}]}`,
	}, {
		&scrub.Status{Verdict: verify.Divergent, DivergentKeys: 2, Progress: 1.1},
		`{"state":"differs","text":"the full scan found divergent keys","progress":1}`,
	}} {
		f.scrubStatus = tt.status
		got, err := json.Marshal(f.buildCoverage().Scrub)
		if err != nil || string(got) != tt.want {
			t.Errorf("got %s and error %v, want %s", got, err, tt.want)
		}
	}
}
