package diagnose

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// exampleObservations returns observations of three consistent members. If
// thirdIsDown is true, the third member is unreachable.
func exampleObservations(thirdIsDown bool) diagnosis.Observations {
	obs := diagnosis.Observations{
		ClusterID:   0x5c6e5a5cfbe981f6,
		Voters:      []quorum.MemberID{0x1a, 0x2b, 0x3c},
		LeasesEqual: true,
		KeyScan:     diagnosis.ScanSummary{NumKeysCompared: 48210, Complete: true},
		NextStepCommands: diagnosis.SuggestedCommands{
			Check: "parallax check --endpoints http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379",
			CollectBundle: "parallax collect " +
				"--endpoints http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379 evidence",
			RunbookVariables: new(etcdclient.Target).RunbookShellSetup,
		},
	}
	for i, id := range obs.Voters {
		leases, started := 3, time.Date(2026, 11, 20+i, 4, 0, 0, 0, time.UTC)
		obs.Members = append(obs.Members, diagnosis.Member{
			ID: id, Name: "m" + string(rune('1'+i)), URL: "http://10.0.0." + string(rune('1'+i)) + ":2379",
			Version: "3.6.16", Leader: 0x1a, RaftTerm: 4,
			CommitIndex: 72, AppliedIndex: 72, AppliedIndexAtDiagnosisStart: 70, Revision: 62,
			DBSize: 3 << 20, DBSizeInUse: 36 << 10,
			NumLeases: &leases, ProcessStartedAt: &started,
			MemberList: []monitor.MemberInfo{{ID: 0x1a}, {ID: 0x2b}, {ID: 0x3c}},
		})
	}
	obs.Alarms = map[string][]quorum.MemberID{"NOSPACE": {0x2b}}
	if thirdIsDown {
		obs.Members[2] = diagnosis.Member{ID: 0x3c, Name: "m3\x1b[2J", URL: "http://10.0.0.3:2379",
			SkipReason: "the member is unreachable"}
	}
	return obs
}

// To update the golden files in testdata, set PARALLAX_WRITE_GOLDEN=1 and
// review the differences.
func TestFormatReport_MatchesGoldenFiles(t *testing.T) {
	divergent := exampleObservations(false)
	divergent.Members[1].Revision = 61
	divergent.Divergences = []diagnosis.Divergence{{
		DetectedBy: "revision", RevisionGapLowerBound: 1,
		Groups: []diagnosis.AgreeingGroup{
			{Members: []quorum.MemberID{0x1a, 0x3c}, DataDescription: "revision 62", StoreRevision: 62},
			{Members: []quorum.MemberID{0x2b}, DataDescription: "revision 61", StoreRevision: 61},
		},
	}}
	divergent.Hashes = []diagnosis.MemberHash{{Member: 0x1a, Hash: 0x1f71d7b0, Revision: 61, CompactRevision: 12},
		{Member: 0x2b, FailureReason: "permission denied"}}

	unfinished := exampleObservations(false)
	unfinished.KeyScan.Complete, unfinished.KeyScan.StoppedAtKey = false, "/registry/pods/default/web-0"

	for name, obs := range map[string]diagnosis.Observations{
		"divergent":         divergent,
		"divergent-verbose": divergent,
		"consistent":        exampleObservations(false),
		"unfinished-scan":   unfinished,
		"inconclusive":      exampleObservations(true),
	} {
		t.Run(name, func(t *testing.T) {
			startedAt := time.Date(2026, 11, 22, 3, 4, 5, 0, time.UTC)
			result := diagnosis.NewResult(obs, startedAt, 22*time.Second)
			got := formatReport(result.Report(), "", report.TextOptions{Verbose: strings.HasSuffix(name, "-verbose")})
			file := filepath.Join("testdata", name+".txt")
			if os.Getenv("PARALLAX_WRITE_GOLDEN") != "" {
				if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
					t.Fatal(err)
				}
			}
			want, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(string(want), got); diff != "" {
				t.Errorf("the report does not match %s (-want +got):\n%s", file, diff)
			}
		})
	}
}

// runDiagnose runs the command with a temporary --state-dir, which args may override.
func runDiagnose(t *testing.T, args ...string) (stdout string, err error) {
	t.Helper()
	var out strings.Builder
	err = clitest.Execute(t.Context(), Command(etcdclient.System{}, &out, io.Discard),
		append([]string{"--state-dir", t.TempDir()}, args...)...)
	return out.String(), err
}

// Exit code 1 means that members have diverged, so a failure to write the
// report must use a different code.
func TestDiagnose_WriteErrorIsInconclusive(t *testing.T) {
	t.Parallel()
	r, w := io.Pipe()
	_ = r.Close()
	err := clitest.Execute(t.Context(), Command(etcdclient.System{}, w, io.Discard), "--endpoints",
		clitest.StartCluster(t).URLs()[0], "--duration", "1s")
	if clitest.ExitCode(err) != 3 || !strings.Contains(err.Error(), "failed to write the report") {
		t.Errorf("exit %d: %v", clitest.ExitCode(err), err)
	}
}

// runDiagnoseUntilConclusive runs the command with an increasing --duration
// while the result is inconclusive, as it can be on an overloaded machine.
func runDiagnoseUntilConclusive(t *testing.T, args ...string) (stdout string, err error) {
	t.Helper()
	for duration := time.Second; ; duration *= 2 {
		stdout, err = runDiagnose(t, append(args, "--duration", duration.String())...)
		if clitest.ExitCode(err) != cli.ExitInconclusive || duration > 8*time.Second {
			return stdout, err
		}
	}
}

// If one member is down, the result is inconclusive, and the report gives the
// reason and the command that replaces the member.
func TestDiagnose_JSONReportExplainsDownMember(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	c := membertest.Start(t, 3, 1)
	c.Members[2].Stop()
	out, err := runDiagnose(t, "--endpoints", c.URLs()[0], "--duration", "1s", "--output", "json")
	if got := clitest.ExitCode(err); got != cli.ExitInconclusive {
		t.Fatalf("exit code %d (%v), want 3", got, err)
	}
	r := reporttest.Decode(t, out)
	if r.Status != report.StatusInconclusive || !r.HasNotice(report.CodeMemberUnreachable) || r.Cluster.ID != "64" ||
		len(r.Members) != 3 || r.Members[0].Endpoint == "" || r.Members[2].Status != report.MemberUnreachable ||
		!strings.Contains(fmt.Sprint(r.InconclusiveReasons), c.URLs()[2]) {
		t.Errorf("got %s", out)
	}
	if next := strings.Join(r.Diagnosis.NextSteps, "\n"); !strings.Contains(next, "If C can never be started again") ||
		!strings.Contains(next, "parallax repair next ") || !strings.Contains(next, " --keep=1,2") {
		t.Errorf("the report does not show how to replace C: %s", next)
	}
}

func TestDiagnose_PrintsJSONReportIfClusterIsUnreachable(t *testing.T) {
	t.Parallel()
	out, err := runDiagnose(t, "--endpoints=127.0.0.1:1", "--wait=10ms", "--output=json")
	if r := reporttest.Decode(t, out); clitest.ExitCode(err) != 3 || !r.HasNotice(report.CodeConnectionFailed) {
		t.Errorf("%v\n%s", err, out)
	}
}

func TestDiagnose_PrintsSameTextAsCheckIfClusterIsUnreachable(t *testing.T) {
	t.Parallel()
	args := []string{"--endpoints=127.0.0.1:1", "--wait=10ms"}
	out, err := runDiagnose(t, args...)
	_, checkOut := clitest.Run(t, CheckCommand, args...)
	if clitest.ExitCode(err) != 3 || !strings.Contains(out, "\nINCONCLUSIVE: ") || !strings.Contains(checkOut, out) {
		t.Errorf("%v\ndiagnose:\n%s\ncheck:\n%s", err, out, checkOut)
	}
}

// etcd reports an alarm with a decimal member ID, which appears nowhere else.
func TestDiagnose_PrintsAlarmFirstWithMemberName(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 1)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.MutateResponse = func(resp any) {
				if status, ok := resp.(*pb.StatusResponse); ok {
					status.Errors = []string{"memberID:2 alarm:NOSPACE "}
				}
			}
		})
	}
	out, _ := runDiagnoseUntilConclusive(t, "--endpoints", c.URLs()[0], "--verbose")
	if firstLine, _, _ := strings.Cut(out, "\n"); !strings.Contains(firstLine, "NOSPACE is active for B.") ||
		strings.Contains(out, "memberID") {
		t.Error(out)
	}
}

func TestDiagnose_EmptyClusterIsConsistent(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 1)
	out, err := runDiagnoseUntilConclusive(t, "--endpoints", c.URLs()[0], "--verbose")
	if err != nil || !strings.Contains(out, "\nCONSISTENT: ") || !strings.Contains(out, c.URLs()[2]) {
		t.Errorf("%v\n%s", err, out)
	}
}

func TestDiagnose_RejectsInvalidArguments(t *testing.T) {
	for _, args := range [][]string{{"extra"}, {"--duration", "0s"}, {"--duration", "1h"}, {"--endpoints", ""}} {
		if out, err := runDiagnose(t, args...); clitest.ExitCode(err) != 2 || out != "" {
			t.Errorf("%q: %v\n%s", args, err, out)
		}
	}
}

func TestDiagnose_RedactsKeyNames(t *testing.T) {
	t.Parallel() // The test spends most of its time waiting.
	c := clitest.StartClusterWithSecrets(t)
	for _, format := range []string{"text", "json"} {
		out, err := runDiagnoseUntilConclusive(t, "--endpoints", c.URLs()[0], "--output", format, "--redact-keys",
			"/app/")
		for _, name := range []string{"token-", "tenant-"} {
			if clitest.ExitCode(err) != 1 || strings.Contains(out, name) ||
				!strings.Contains(out, "/registry/secrets/default/<redacted, created at revision 3>") {
				t.Errorf("%v: %s", err, out)
			}
		}
	}
}

// When "parallax check" or an incident finds a divergent key, it suggests a
// diagnose command with a long --duration. That run must reach every key.
func TestDiagnose_LongDurationScansAllKeys(t *testing.T) {
	t.Parallel()
	for duration, wantFullScan := range map[string]bool{"20s": false, "30s": true} {
		synctest.Test(t, func(t *testing.T) {
			sim := simulation.New(1, 3)
			writer := sim.ConnectClient(sim.URLs()[0])
			for i := range 2000 {
				_ = writer.Invoke(t.Context(), pb.KV_Put_FullMethodName,
					&pb.PutRequest{Key: fmt.Appendf(nil, "/k/%05d", i)}, &pb.PutResponse{})
			}
			dialSlowMember := func(url string, opened, lost func()) cluster.Conn {
				return &clitest.RangeHookConn{Conn: sim.Connect(url, opened, lost),
					BeforeRange: clitest.Delay(4 * time.Second)}
			}
			var out strings.Builder
			system := etcdclient.System{DialMember: dialSlowMember}
			err := clitest.Execute(t.Context(), Command(system, &out, io.Discard),
				"--state-dir="+t.TempDir(), "--duration="+duration, "--endpoints="+sim.URLs()[0], "--output=json")
			wantExitCode := cli.ExitInconclusive
			if wantFullScan {
				wantExitCode = 0
			}
			r := reporttest.Decode(t, out.String())
			if clitest.ExitCode(err) != wantExitCode || r.HasNotice(report.CodeScanIncomplete) == wantFullScan {
				t.Errorf("--duration=%s: want a full scan: %v; got %v:\n%s", duration, wantFullScan, err, out.String())
			}
		})
	}
}

func TestDiagnose_LimitsDifferencesToLeaveRoomForPlan(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)
	out, err := runDiagnoseUntilConclusive(t, "--endpoints", c.URLs()[0])
	if n := strings.Count(out, "\n/k/"); clitest.ExitCode(err) != 1 || n != 3 {
		t.Errorf("got %d rows and %v, want 3 rows:\n%s", n, err, out)
	}
}

// The choice is not saved, so the command that continues has to repeat it.
func TestDiagnose_RepeatsKeepFlagInNextCommand(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 5)
	out, _ := runDiagnoseUntilConclusive(t, "--endpoints", c.URLs()[0], "--keep=A,B", "--output=json")
	if plan := reporttest.Decode(t, out).Diagnosis.Repair; plan == nil ||
		!strings.HasSuffix(plan.ContinueCommand, " --keep=A,B") {
		t.Error(out)
	}
}

func TestFormatReport_KnownBugsTakeOneLineNextToPlan(t *testing.T) {
	countLines := func(version string) int {
		obs := exampleObservations(false)
		for i := range obs.Members {
			obs.Members[i].Version = version
		}
		result := diagnosis.NewResult(obs, time.Time{}, time.Second)
		return strings.Count(formatReport(result.Report(), "Repair plan", report.TextOptions{}), "\n")
	}
	if old, current := countLines("3.5.0"), countLines("3.7.3"); old != current {
		t.Errorf("the report has %d lines for etcd 3.5.0, and %d for etcd 3.7.3", old, current)
	}
}
