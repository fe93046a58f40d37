package status

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/advice"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scan"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture holds the inputs of Build. They initially describe a healthy
// cluster of the members m1 (the leader), m2 and m3, whose IDs are 1 to 3.
type fixture struct{ InstanceState }

func newFixture() *fixture {
	now := time.Date(2026, 12, 26, 12, 0, 0, 0, time.UTC)
	f := &fixture{InstanceState{
		Now:          now,
		Names:        testNames,
		Installation: advice.Installation{RootCheck: "parallax check", CheckSnapshot: "parallax check-snapshot"},
		LogCommand:   "parallax log",
		Proxy: &ProxyState{
			ListenURLs: []string{"http://127.0.0.1:23790"}, HasUsableEndpoint: true,
			Admission: proxy.Admission{HasServed: true}, DrainsDivergent: true, ResetMode: config.ResetNone,
		},
		MemberProblems: map[string]cluster.Problem{},
		Detector: &DivergenceDetectorState{
			ScanInterval: 24 * time.Hour,
			Scan:         scan.Status{Verdict: divergence.Consistent, OldestComparisonAt: now.Add(-time.Hour)},
		},
	}}
	for _, id := range []string{"1", "2", "3"} {
		f.Members = append(f.Members, report.Member{
			ID: id, Name: "m" + id, Role: report.RoleFollower, Status: report.MemberOK, Revision: 5,
			LastVerifiedAt: report.Time{Time: now.Add(-time.Minute)}, Routing: report.RoutingInRotation,
		})
	}
	f.Members[0].Role = report.RoleLeader
	return f
}

func (f *fixture) member(id string) *report.Member {
	return (&report.Report{Members: f.Members}).Member(id)
}

// open opens the incident that a describes.
func (f *fixture) open(a incident.History) {
	f.Detector.History = a
	f.Detector.Incident = decided(incident.Snapshot{State: a.State, Findings: a.Findings})
}

func (f *fixture) disconnect(id string) {
	f.member(id).Status = report.MemberUnreachable
	f.MemberProblems[id] = cluster.Problem{Message: "connection refused"}
}

func (f *fixture) skipLeaseCheck(id quorum.MemberID) {
	f.Detector.MemberCoverageByRule = []monitor.RuleCoverage{
		{Rule: divergence.RuleLease, MemberID: id, SkipReason: "permission denied"},
	}
}

// complete returns the status report after validating it against the schema.
func (f *fixture) complete(t *testing.T) *report.Report {
	t.Helper()
	return reporttest.Decode(t, report.JSONLine(Build(f.InstanceState)))
}

// An incomplete comparison must not be reported as consistent, and an open
// incident takes precedence over any reason to be inconclusive.
func TestBuild_DecidesStatus(t *testing.T) {
	type codes = []report.NoticeCode
	const consistent, inconclusive = report.StatusConsistent, report.StatusInconclusive
	for _, tt := range []struct {
		name       string
		modify     func(*fixture)
		wantStatus report.Status
		wantCodes  codes               // the inconclusive reasons, then the warnings
		wantM2     report.MemberStatus // not checked if empty
	}{
		{"healthy", func(*fixture) {}, consistent, nil, report.MemberOK},
		{"open incident", func(f *fixture) {
			f.open(f.newHistory(keyOn2("/a", 9, 0)))
			f.Detector.IsInDoubt = true
			f.disconnect("3")
		}, report.StatusDivergent, codes{report.CodeMemberUnreachable}, report.MemberDivergent},
		{"unconfirmed mismatch", func(f *fixture) {
			f.Detector.IsInDoubt = true
		}, inconclusive, codes{report.CodeNotYetVerified}, ""},
		{"no keys", func(f *fixture) {
			for i := range f.Members {
				f.Members[i].Revision = 1
			}
		}, consistent, codes{report.CodeEmptyCluster}, report.MemberOK},
		{"no clients", func(f *fixture) {
			f.Proxy.IsIdle = true
		}, consistent, codes{report.CodeNoClients}, report.MemberOK},
		{"no members", func(f *fixture) {
			f.Members = nil
		}, inconclusive, codes{report.CodeConnectionFailed}, ""},
		{"single member", func(f *fixture) {
			f.Members = f.Members[:1]
		}, inconclusive, codes{report.CodeTooFewMembers}, ""},
		{"checks disabled", func(f *fixture) {
			f.Detector = nil
		}, inconclusive, codes{report.CodeComparisonsDisabled}, report.MemberUnverified},
		{"no spare voter", func(f *fixture) {
			f.Detector.Scan.BlockedBy = compare.NoSpareVoter.Reason()
		}, inconclusive, codes{report.CodeNoSpareVoter}, ""},
		{"paused", func(f *fixture) {
			f.Detector.IsPausedByOperator = true
		}, inconclusive, codes{report.CodeComparisonsPaused}, ""},
		{"unreachable member is reported once", func(f *fixture) {
			f.disconnect("2")
			f.skipLeaseCheck(2)
			f.Detector.Scan.Missed = map[quorum.MemberID]compare.Reason{2: compare.Unreachable.Reason()}
		}, inconclusive, codes{report.CodeMemberUnreachable}, report.MemberUnreachable},
		{"the leader proves a quorum", func(f *fixture) {
			f.disconnect("2")
			f.disconnect("3")
		}, inconclusive, codes{report.CodeMemberUnreachable}, ""},
		{"lost quorum", func(f *fixture) {
			f.Members[0].Role = report.RoleFollower
			f.disconnect("2")
			f.disconnect("3")
		}, inconclusive, codes{report.CodeMemberUnreachable, report.CodeNoQuorum}, ""},
		{"no leader", func(f *fixture) {
			f.member("1").Role = report.RoleFollower
		}, consistent, codes{report.CodeNoQuorum}, ""},
		{"check skips a voter", func(f *fixture) {
			f.skipLeaseCheck(2)
		}, inconclusive, codes{report.CodeComparisonSkipped}, report.MemberUnverified},
		{"check skips a learner", func(f *fixture) {
			f.member("2").Role = report.RoleLearner
			f.skipLeaseCheck(2)
		}, consistent, nil, report.MemberOK},
		{"member never verified", func(f *fixture) {
			f.member("2").LastVerifiedAt = report.Time{}
		}, inconclusive, codes{report.CodeMemberNotCompared}, report.MemberUnverified},
		{"member verified too long ago", func(f *fixture) {
			f.member("2").LastVerifiedAt.Time = f.Now.Add(-49 * time.Hour)
		}, inconclusive, codes{report.CodeMemberNotCompared}, report.MemberUnverified},
		{"scan not started", func(f *fixture) {
			f.Detector.Scan = scan.Status{}
		}, inconclusive, codes{report.CodeNotYetVerified}, ""},
		{"scan in progress", func(f *fixture) {
			f.Detector.Scan = scan.Status{Verdict: divergence.Inconclusive, Progress: 0.4}
		}, inconclusive, codes{report.CodeNotYetVerified}, ""},
		{"scan found a difference that is not yet an incident", func(f *fixture) {
			f.Detector.Scan.Verdict = divergence.Divergent
		}, inconclusive, codes{report.CodeNotYetVerified}, ""},
		{"scan on hold", func(f *fixture) {
			f.Detector.Scan.BlockedBy = compare.ReadsSuspended.Reason()
		}, consistent, codes{report.CodeNotYetVerified}, ""},
		{"scan overdue", func(f *fixture) {
			f.Detector.Scan.OldestComparisonAt = f.Now.Add(-73 * time.Hour)
		}, inconclusive, codes{report.CodeNotYetVerified}, ""},
		{"member known only from a restored incident", func(f *fixture) {
			f.Members = slices.Delete(f.Members, 1, 2)
			state := incident.State{ID: "a", OpenedAt: f.Now, Suspects: []quorum.MemberID{2}}
			f.open(incident.History{State: state})
		}, report.StatusDivergent, nil, report.MemberUnverified},
		{"scans disabled", func(f *fixture) {
			f.Detector.ScanInterval, f.Detector.Scan = 0, scan.Status{}
		}, consistent, nil, ""},
		{"value too large to scan", func(f *fixture) {
			f.Detector.OversizedKeys = []string{"/big"}
		}, consistent, codes{report.CodeValueTooLarge}, ""},
		{"CORRUPT alarm", func(f *fixture) {
			f.Detector.Alarms = monitor.Alarms{"CORRUPT": {2}}
		}, inconclusive, codes{report.CodeAlarmActive}, report.MemberUnverified},
		{"NOSPACE alarm", func(f *fixture) {
			f.Detector.Alarms = monitor.Alarms{"NOSPACE": {1, 2}}
		}, consistent, codes{report.CodeAlarmActive}, report.MemberOK},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			tt.modify(f)
			r := f.complete(t)

			var gotCodes codes
			for _, notice := range slices.Concat(r.InconclusiveReasons, r.Warnings) {
				gotCodes = append(gotCodes, notice.Code)
			}
			if r.Status != tt.wantStatus || !slices.Equal(gotCodes, tt.wantCodes) {
				t.Errorf("got %s with codes %v, want %s with %v", r.Status, gotCodes, tt.wantStatus, tt.wantCodes)
			}
			isLearner := func(m report.Member) bool { return m.Role == report.RoleLearner }
			needsAttention := r.Status != consistent || gotCodes != nil || slices.ContainsFunc(r.Members, isLearner)
			if needsAttention != (len(r.NextSteps) > 0) {
				t.Errorf("got the steps %q for %s with codes %v", r.NextSteps, r.Status, gotCodes)
			}
			if tt.wantM2 != "" && r.Member("2").Status != tt.wantM2 {
				t.Errorf("status of m2 = %s, want %s", r.Member("2").Status, tt.wantM2)
			}
		})
	}
}

func TestBuild_LeavesMembersUnchanged(t *testing.T) {
	f := newFixture()
	f.open(f.newHistory(keyOn2("/a", 9, 0)))
	Build(f.InstanceState)
	if want := newFixture().Members; !reflect.DeepEqual(f.Members, want) {
		t.Errorf("got the members %+v, want %+v", f.Members, want)
	}
}

func TestWriteText_StatesLimitsOfResult(t *testing.T) {
	for want, modify := range map[string]func(*fixture){
		"but periodic full scans are disabled": func(f *fixture) { f.Detector.ScanInterval = 0 },
		"but the full scan skipped 1 large value": func(f *fixture) {
			f.Detector.OversizedKeys = []string{"/big"}
		},
		"Last scan  61 keys; it has to be repeated with all members connected\n": func(f *fixture) {
			f.disconnect("2")
			f.Detector.Scan = scan.Status{Keys: 61, Progress: 0.99}
		},
		"more than 149 keys": func(f *fixture) {
			s := incident.Snapshot{State: incident.State{ID: "a", OpenedAt: f.Now}}
			kinds := slices.Repeat([]divergence.Kind{divergence.MissingKey}, 150)
			for _, kind := range append(kinds, divergence.KeyRevisionMismatch, divergence.MoreKeys) {
				finding := divergence.Finding{
					Groups: []divergence.Group{{Members: []quorum.MemberID{1, 3}}, {Members: []quorum.MemberID{2}}},
				}
				finding.Rule, finding.Kind, finding.Key = divergence.RuleKey, kind, []byte("/a")
				s.Findings = append(s.Findings, &finding)
			}
			f.open(incident.History{State: s.State, Findings: s.Findings})
		},
	} {
		f := newFixture()
		modify(f)
		var text strings.Builder
		err := WriteText(&text, f.complete(t), report.TextOptions{})
		if err != nil || !strings.Contains(text.String(), want) {
			t.Errorf("the text does not contain %q (error: %v):\n%s", want, err, &text)
		}
	}
}

// etcd raises the alarm for member 0 if its own check finds no majority.
func TestBuild_NamesNoMemberForUnattributedAlarm(t *testing.T) {
	f := newFixture()
	f.Detector.Alarms = monitor.Alarms{"CORRUPT": {0}}
	r := f.complete(t)
	if r.Status != report.StatusInconclusive || r.Summary != "etcd has raised the CORRUPT alarm" {
		t.Fatalf("got status %s with summary %q, want an inconclusive status without a member", r.Status, r.Summary)
	}
	if ids := r.InconclusiveReasons[0].MemberIDs; len(ids) > 0 {
		t.Errorf("the alarm concerns the members %v, want none", ids)
	}
}

// No scan can compare a single member with anything, so there is nothing to wait for.
func TestBuild_IgnoresScanOfOnlyMember(t *testing.T) {
	for _, reason := range []compare.Reason{compare.NoSpareVoter.Reason(), "other"} {
		f := newFixture()
		f.Members = f.Members[:1]
		f.Detector.Scan = scan.Status{BlockedBy: reason, Missed: map[quorum.MemberID]compare.Reason{1: reason}}
		r := f.complete(t)
		assert.Equal(t, 1, len(r.InconclusiveReasons)+len(r.Warnings), "%v and %v", r.InconclusiveReasons, r.Warnings)
		require.Len(t, r.NextSteps, 1, "want only the advice to run a check")
		assert.Equal(t, f.Installation.RootCheck, r.NextSteps[0].Command)
	}
}

func TestBuild_SaysThatSamplingIsOff(t *testing.T) {
	f := newFixture()
	f.Detector.IsSamplingOff = true
	assert.Contains(t, Build(f.InstanceState).Summary, "but sampling is disabled")
}

// decided returns s with its verdict on the members 1, 2 and 3.
func decided(s incident.Snapshot) incident.Snapshot {
	s.Verdict = trust.Decide(trust.Input{Record: s.Record, Voters: []quorum.MemberID{1, 2, 3}, Findings: s.Findings})
	return s
}

// tieOf returns a finding on a key that only one of two members has.
func tieOf(having, lacking quorum.MemberID) *divergence.Finding {
	f := keyOn2("/tie", 10, 0)
	f.Groups[0].Members, f.Groups[1].Members, f.Divergent = []quorum.MemberID{having}, []quorum.MemberID{lacking}, nil
	return f
}
