package diagnose

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// A divergent cluster gets one repair file and a plan with exactly one next
// step. Once the file has expired, it must no longer produce a plan.
func TestDiagnose_DoesNotResumeExpiredRepair(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), t.TempDir()
	args := []string{"--endpoints", c.URLs()[0], "--duration", "1s", "--dir", dir}
	files := func() []string {
		paths, err := filepath.Glob(dir + "/*")
		if err != nil {
			t.Fatal(err)
		}
		return paths
	}
	out, err := runDiagnose(t, args...)
	if clitest.ExitCode(err) != 1 || len(files()) != 1 ||
		!strings.Contains(out, "Repair plan: ") ||
		strings.Contains(out, "\nNext steps:\n") || strings.Count(out, "  next  ") != 1 ||
		strings.Contains(out, "plan: replace ") && strings.Contains(out, "does not prove that it has the correct data") {
		t.Fatalf("%v, %v\n%s", err, files(), out)
	}
	expiredAt := time.Now().Add(-repairFileMaxAge - time.Minute)
	if err := os.Chtimes(files()[0], expiredAt, expiredAt); err != nil {
		t.Fatal(err)
	}
	out, err = runDiagnose(t, args...)
	if clitest.ExitCode(err) != 1 || strings.Contains(out, "Repair plan: ") ||
		!strings.Contains(out, files()[0]+" records a repair that started on ") {
		t.Errorf("after the repair file expired: %v\n%s", err, out)
	}
}

// After a divergent member has been removed, the others agree, and only the
// repair file shows that the repair is unfinished.
func TestDiagnose_ExpiredRepairMakesVerdictInconclusive(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), t.TempDir()
	args := []string{"--endpoints", c.URLs()[0], "--duration", "1s", "--dir", dir}
	if out, err := runDiagnose(t, args...); clitest.ExitCode(err) != 1 {
		t.Fatalf("%v\n%s", err, out)
	}
	c.Members[2].Update(func(m *membertest.Member) { m.RangeFunc = clitest.ServeThousandKeys() })
	files, err := filepath.Glob(dir + "/repair-*")
	expiredAt := time.Now().Add(-repairFileMaxAge - time.Minute)
	if err != nil || len(files) != 1 || os.Chtimes(files[0], expiredAt, expiredAt) != nil {
		t.Fatal(files, err)
	}
	out, err := runDiagnose(t, args...)
	if clitest.ExitCode(err) != 3 || !strings.Contains(out, "\nINCONCLUSIVE: ") ||
		!strings.Contains(out, files[0]+" records a repair that started on ") {
		t.Errorf("after the repair file expired: %v\n%s", err, out)
	}
}

// The same endpoint, such as the local end of a tunnel, can lead to different
// clusters at different times.
func TestDiagnose_IgnoresRepairFileOfOtherCluster(t *testing.T) {
	t.Parallel()
	c, otherCluster, dir := clitest.StartCluster(t, 5), clitest.StartCluster(t), t.TempDir()
	if out, err := runDiagnose(t, "--endpoints", c.URLs()[0], "--duration", "1s", "--dir",
		dir); clitest.ExitCode(err) != 1 {
		t.Fatalf("%v\n%s", err, out)
	}
	for _, m := range otherCluster.Members {
		m.Update(func(m *membertest.Member) { m.ClusterID = 200 })
	}
	files, err := filepath.Glob(dir + "/repair-*")
	if err != nil || len(files) != 1 {
		t.Fatal(files, err)
	}
	data, err := os.ReadFile(files[0])
	if err == nil {
		data = bytes.Replace(data, []byte(`"endpoints": [`), []byte(`"endpoints": ["`+otherCluster.URLs()[0]+`",`), 1)
		err = os.WriteFile(files[0], data, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	out, err := runDiagnose(t, "--endpoints", otherCluster.URLs()[0], "--duration", "1s", "--dir", dir)
	if err != nil || !strings.Contains(out, "\nCONSISTENT: ") {
		t.Errorf("%v\n%s", err, out)
	}
}

// A new cluster with the same addresses and cluster token has the same IDs as
// the old one. Only its lower raft index distinguishes it.
func TestDiagnose_DetectsClusterRebuiltWithSameIDs(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), t.TempDir()
	setRaftIndex := func(n uint64) {
		for _, m := range c.Members {
			m.Update(func(m *membertest.Member) { m.RaftIndex, m.AppliedIndex = n, n })
		}
	}
	args := []string{"--endpoints", c.URLs()[0], "--duration", "1s", "--dir", dir}
	setRaftIndex(900)
	if out, err := runDiagnose(t, args...); clitest.ExitCode(err) != 1 || !strings.Contains(out, "Repair plan: ") {
		t.Fatalf("%v\n%s", err, out)
	}
	setRaftIndex(20)
	out, err := runDiagnose(t, args...)
	if clitest.ExitCode(err) != 1 || !strings.Contains(out, "was rebuilt with the same IDs") ||
		strings.Contains(out, "  next  ") {
		t.Errorf("%v\n%s", err, out)
	}
}

// If the repair file cannot be written, no repair begins, but the divergence is
// still reported.
func TestDiagnose_PrintsNoPlanIfProgressCannotBeSaved(t *testing.T) {
	t.Parallel()
	out, err := runDiagnose(t, "--endpoints", clitest.StartCluster(t, 5).URLs()[0], "--duration", "1s", "--dir",
		"/nowhere")
	if clitest.ExitCode(err) != 1 || !strings.Contains(out, "pass a writable directory to --dir") ||
		strings.Contains(out, "  next  ") {
		t.Errorf("%v\n%s", err, out)
	}
}

// A slow key scan makes the run long, but does not give the monitor additional
// time to confirm that a member still diverges in revisions or leases.
func TestNewClusterState_MonitorCompleteIgnoresOtherPhases(t *testing.T) {
	for duration, want := range map[time.Duration]bool{time.Second: false, revisionSkewConfirmTime: true} {
		synctest.Test(t, func(t *testing.T) {
			sim := simulation.New(1, 3)
			putSimulatedKey(t, sim, "/k")
			c := connectSimulated(t, sim)
			defer c.Close()

			obs := diagnosis.Collect(t.Context(), diagnosis.Options{
				Members:         c.Tracker,
				Quarantine:      c.Quarantine,
				MonitorDuration: duration,
				OnProgress:      func(string) {},
				FormatKey:       func(key []byte, _ int64) string { return string(key) },
			})
			result := diagnosis.NewResult(obs, time.Now(), time.Minute)
			if got := newClusterState(c, &result).MonitorComplete; got != want {
				t.Errorf("MonitorComplete = %t after monitoring for %s, want %t", got, duration, want)
			}
		})
	}
}

func TestPlanRepairIfNeeded_RejectsInterruptedRun(t *testing.T) {
	r := diagnosis.Result{Observations: diagnosis.Observations{Interrupted: true}}
	if plan, err := new(Options).planRepairIfNeeded(t.Context(), nil, nil, &r); plan != nil || err == nil {
		t.Errorf("got plan %v and error %v, want only an error", plan, err)
	}
}

// During a repair, the verdict must not be "consistent". The operator would stop
// there while a member is still missing.
func TestAddPlan_StatusShowsRepairProgress(t *testing.T) {
	unfinished := &repair.Plan{CompletedSteps: make([]repair.Step, 2), LaterSteps: make([]repair.Step, 1)}
	done := &repair.Plan{NextStep: repair.Step{Action: repair.ActionDone}}
	for _, tt := range []struct {
		observed     report.Status
		plan         *repair.Plan
		wantLastLine string
	}{
		{report.StatusDivergent, unfinished, "DIVERGENT: finding."},
		{report.StatusDivergent, done, "DIVERGENT: finding."},
		{report.StatusConsistent, unfinished, "DIVERGENT: the repair is not finished yet; continue with step 3 of 4."},
		{report.StatusConsistent, done, "CONSISTENT: the repair is complete."},
	} {
		r := &report.Report{Status: tt.observed, Summary: "finding", Diagnosis: &report.Diagnosis{}}
		addPlan(r, &savedPlan{Plan: tt.plan, file: &repairFile{}})
		if got := formatReport(r, "plan", report.TextOptions{}); got != "plan\n\n"+tt.wantLastLine+"\n" {
			t.Errorf("want the plan followed by %q, got:\n%s", tt.wantLastLine, got)
		}
	}
}

func TestRepairSubject_NamesKubernetesObjects(t *testing.T) {
	for subject, want := range map[string]string{
		`"/registry/configmaps/prod/limits" (present)`: "configmaps prod/limits",
		`"/registry/secrets/prod/<redacted, created at revision 3>" (value)`: "secrets " +
			"prod/<redacted, created at revision 3>",
		`"/registry/configmaps/a\nb" (value)`: `"/registry/configmaps/a\nb" (value)`,

		`"/app/a" (value)`: `"/app/a" (value)`,
		"ffff":             "ffff", // a lease ID
		"":                 "",
	} {
		d := diagnosis.Divergence{Subject: subject}
		if end := strings.LastIndex(subject, " ("); end >= 0 {
			d.Key = subject[:end]
		}
		if got := repairSubject(d); got != want {
			t.Errorf("repairSubject(%s) = %s, want %s", subject, got, want)
		}
	}
}

func TestResolveKeepFlag_RejectsAmbiguousAndUnknownNames(t *testing.T) {
	members := []repair.Member{{ID: 0xa1, Name: "node"}, {ID: 0xb2, Name: "node"}, {ID: 0xc3, Name: "c3"}}
	for keep, want := range map[string][]repair.ID{"a1": {0xa1}, "c3": {0xc3}, "node": nil, "d4": nil} {
		got, err := (&Options{KeepMembers: []string{keep}}).resolveKeepFlag(members)
		if !slices.Equal(got, want) || (err != nil) != (want == nil) {
			t.Errorf("--keep=%s: got %v, %v; want %v", keep, got, err, want)
		}
	}
}

// The plan must have a next step even if the kept members exit, and even if all
// members do. A configuration error must not be mistaken for such an outage.
func TestDiagnose_ContinuesRepairWhileMembersAreDown(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), t.TempDir()
	runAndExpectStep := func() string {
		out, err := runDiagnose(t, "--endpoints", c.URLs()[0], "--duration", "1s", "--wait", "1s", "--dir", dir)
		if clitest.ExitCode(err) != 1 || strings.Count(out, "  next  ") != 1 {
			t.Fatalf("%v\n%s", err, out)
		}
		return out
	}
	runAndExpectStep()
	c.Members[0].Stop()
	c.Members[1].Stop()
	runAndExpectStep()
	c.Members[2].Stop()
	if out := runAndExpectStep(); !strings.Contains(out, "WARNING: No member responded.") {
		t.Error(out)
	}
	invalidArgs := []string{"--endpoints", c.URLs()[0], "--cacert", "/nowhere", "--dir", dir}
	if out, err := runDiagnose(t, invalidArgs...); err == nil || strings.Contains(out, "  next  ") {
		t.Errorf("%v\n%s", err, out)
	}
}

// A divergent member may crash whenever its corrupt keys are read. That must
// not block the repair, because replacing the member is the fix.
func TestDiagnose_PlansRepairOfMemberThatCrashesOnRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		sim, dir := simulation.New(1, 3), t.TempDir()
		writer := sim.ConnectClient(sim.URLs()[0])
		var err error
		for i := range 2000 {
			err = errors.Join(err, writer.Invoke(t.Context(), pb.KV_Put_FullMethodName,
				&pb.PutRequest{Key: fmt.Appendf(nil, "/k/%05d", i)}, &pb.PutResponse{}))
		}
		time.Sleep(time.Second)
		corrupted := sim.Members()[2]
		corrupted.CrashOnRead([]byte("/k/01900"))
		if recordChanged := simulation.Faults()[3]; err != nil || !sim.InjectFault(recordChanged, corrupted) {
			t.Fatal("failed to inject the fault", err)
		}
		wantActions := []report.RepairAction{
			report.ActionFullScan, report.ActionSaveSnapshot, report.ActionSaveSnapshot,
		}
		for _, want := range wantActions {
			corrupted.Start() // systemd would restart the member.
			time.Sleep(10 * time.Second)
			if plan, out := diagnoseSimulated(t, sim, dir); plan == nil || plan.NextStep.Action != want {
				t.Errorf("the next step is not %q:\n%s", want, out)
			}
		}
	})
}

// The repair must not move past the snapshot step if it cannot determine
// whether the snapshot exists.
func TestDiagnose_InaccessibleBundleDoesNotCountAsSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		sim, dir := simulation.New(1, 3), t.TempDir()
		putSimulatedKey(t, sim, "/k")
		if recordChanged := simulation.Faults()[3]; !sim.InjectFault(recordChanged, sim.Members()[2]) {
			t.Fatal("failed to inject the fault")
		}
		plan, out := diagnoseSimulated(t, sim, dir)
		if plan == nil || plan.NextStep.Action != report.ActionSaveSnapshot {
			t.Fatal(out)
		}

		// Unlike missing permissions, a symbolic link loop also stops root.
		bundleDir := bundleDirIn(t, dir)
		if err := os.Symlink(bundleDir, bundleDir); err != nil {
			t.Fatal(err)
		}
		plan, out = diagnoseSimulated(t, sim, dir)
		if plan != nil {
			t.Fatalf("the next step is %q, want no plan", plan.NextStep.Action)
		}
		if !strings.Contains(out, bundleDir) {
			t.Errorf("the report does not name %s:\n%s", bundleDir, out)
		}
	})
}

// If clients overwrite the divergent key, the repair ends. The report must then
// remind the operator to start the Kubernetes controllers, which were stopped
// during the snapshot step.
func TestDiagnose_EndsRepairWhenDivergentKeyIsOverwritten(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		sim, dir := simulation.New(1, 3), t.TempDir()
		put := func() {
			if err := sim.ConnectClient(sim.URLs()[0]).Invoke(t.Context(), pb.KV_Put_FullMethodName,
				&pb.PutRequest{Key: []byte("/k"), Value: []byte("v")}, &pb.PutResponse{}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
		}
		put()
		if recordChanged := simulation.Faults()[3]; !sim.InjectFault(recordChanged, sim.Members()[2]) {
			t.Fatal("failed to inject the fault")
		}
		plan, out := diagnoseSimulated(t, sim, dir)
		if plan == nil || plan.NextStep.Action != report.ActionSaveSnapshot {
			t.Fatal(out)
		}
		put()
		plan, out = diagnoseSimulated(t, sim, dir)
		if plan != nil || !strings.Contains(out, string(report.CodeRepairEnded)) {
			t.Error(out)
		}
	})
}

// The JSON output contains every field of the next step, including the key in
// its reason. The repair file must contain no keys or values.
func TestDiagnose_JSONHasFullStepButRepairFileHasNoKeys(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), t.TempDir()
	// Without a majority, the reason for the next step names the divergent key.
	c.Members[1].Stop()
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.MemberListOverride = nil
			for i, url := range c.URLs() {
				m.MemberListOverride = append(m.MemberListOverride, &pb.Member{
					ID: uint64(i + 1), Name: string(rune('A' + i)),
					ClientURLs: []string{url}, PeerURLs: []string{fmt.Sprintf("http://127.0.0.%d:2380", i+1)},
				})
			}
		})
	}
	out := ""
	// If the first run is too short to compare all keys, the second one does.
	for range 2 {
		out, _ = runDiagnose(t, "--endpoints", c.URLs()[0], "--duration=1s", "--wait=1s", "--dir", dir, "--output=json")
	}
	next := reporttest.Decode(t, out).Diagnosis.Repair.NextStep
	if next.Action != report.ActionInspectDataDir || next.MemberID != "2" || next.Host != "127.0.0.2" ||
		!strings.HasPrefix(next.Command, "parallax repair inspect-member ") || !strings.Contains(next.Reason, `"/k/0005"`) {
		t.Errorf("want a step that inspects member 2 because of /k/0005:\n%s", out)
	}
	files, err := filepath.Glob(dir + "/repair-*")
	if err != nil || len(files) != 1 {
		t.Fatal(files, err)
	}
	if data, err := os.ReadFile(files[0]); err != nil || bytes.Contains(data, []byte("/k/")) ||
		bytes.Contains(data, []byte("secret")) {
		t.Errorf("%v\n%s", err, data)
	}
}

func TestFindUnfinishedRepair_TreatsDirectoryNameLiterally(t *testing.T) {
	for _, name := range []string{"incident[1]", "incident[", `back\slash`} {
		dir := filepath.Join(t.TempDir(), name)
		saved := &repairFile{
			Schema:   repairFileSchema,
			Progress: repair.Progress{KnownMembers: []repair.Member{{ID: 1}}, LastMemberList: []repair.ID{1}},
			path:     filepath.Join(dir, time.Now().Format(repairFileNameLayout)),
		}
		if err := errors.Join(os.Mkdir(dir, 0o700), saved.save()); err != nil {
			t.Fatal(err)
		}
		if got, err := findUnfinishedRepair(dir, func(*repairFile) bool { return true }); got == nil {
			t.Errorf("%s: the repair was not found (error: %v)", name, err)
		}
	}
}

func TestDiagnose_ReportsInvalidRepairFile(t *testing.T) {
	t.Parallel()
	for name, invalidate := range map[string]func(*repair.Progress){
		"no members":                 func(m *repair.Progress) { m.KnownMembers = nil },
		"empty member list":          func(m *repair.Progress) { m.LastMemberList = nil },
		"unknown listed member":      func(m *repair.Progress) { m.LastMemberList = append(m.LastMemberList, 99) },
		"unknown overwritten member": func(m *repair.Progress) { m.Overwritten = []repair.ID{99} },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim, dir := simulation.New(1, 3), t.TempDir()
				file := &repairFile{
					Schema:    repairFileSchema,
					Endpoints: sim.URLs(),
					path:      filepath.Join(dir, time.Now().Format(repairFileNameLayout)),
				}
				for _, m := range sim.Members() {
					file.Progress.KnownMembers = append(file.Progress.KnownMembers,
						repair.Member{ID: m.ID, ClientURL: m.URL})
					file.Progress.LastMemberList = append(file.Progress.LastMemberList, m.ID)
					m.Kill()
				}
				invalidate(&file.Progress)
				if err := file.save(); err != nil {
					t.Fatal(err)
				}
				plan, out := diagnoseSimulated(t, sim, dir)
				if plan != nil || !strings.Contains(out, file.path+" is damaged") {
					t.Errorf("want no plan, and an error that names the file; got:\n%s", out)
				}
			})
		})
	}
}

// m3 has diverged and the snapshot has been saved. While m2 responds to clients
// but is cut off from its peers, stopping m3 would lose quorum.
func TestDiagnose_DoesNotStopMemberWhileVoterIsOutOfSync(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name, fault    string
		partitionAfter time.Duration // relative to the start of the second run
	}{
		{"revision gap, cut off before the run", "an entry skipped", -5 * time.Second},
		{"changed value, cut off during the run", "a record changed", time.Second},
	} {
		t.Run(tt.name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				o := &simulatedOperator{T: t, Rand: rand.New(rand.NewPCG(1, 1)), Cluster: simulation.New(1, 3),
					dir: dir}
				m2, m3 := o.Members()[1], o.Members()[2]
				put := func() {
					if err := o.ConnectClient(o.URLs()[0]).Invoke(t.Context(), pb.KV_Put_FullMethodName,
						&pb.PutRequest{Key: fmt.Appendf(nil, "/k/%d", o.Int())}, &pb.PutResponse{}); err != nil {
						t.Fatal(err)
					}
					time.Sleep(time.Second)
				}
				// nextSteps runs diagnose several times, since some runs only
				// request a full scan.
				nextSteps := func() (actions []report.RepairAction) {
					for range 3 {
						if plan, _ := diagnoseSimulated(t, o.Cluster, dir); plan != nil {
							actions = append(actions, plan.NextStep.Action)
						}
					}
					return actions
				}
				put()
				faults := simulation.Faults()
				i := slices.IndexFunc(faults, func(d simulation.Fault) bool { return d.Name == tt.fault })
				if !o.InjectFault(faults[i], m3) {
					t.Fatal("failed to inject the fault")
				}
				put()
				plan, out := diagnoseSimulated(t, o.Cluster, dir)
				if plan == nil || plan.NextStep.Action != report.ActionSaveSnapshot {
					t.Fatalf("the first step is not the snapshot: %s", out)
				}
				o.performStep(plan.NextStep)

				time.AfterFunc(tt.partitionAfter, func() { m2.SetPartitioned(true) })
				time.Sleep(-tt.partitionAfter)
				got := nextSteps()
				if slices.Contains(got, report.ActionStop) || !slices.Contains(got, report.ActionWaitForSync) {
					t.Errorf("steps while m2 is cut off = %v, want wait and no stop", got)
				}
				m2.SetPartitioned(false)
				time.Sleep(5 * time.Second)
				if got := nextSteps(); !slices.Contains(got, report.ActionStop) {
					t.Errorf("steps after m2 has rejoined = %v, want stop", got)
				}
			})
		})
	}
}

// Member 3 is down. Replacing it needs a quorum of members that are in sync.
func TestSuggestReplacingDownMembers_RequiresQuorumInSync(t *testing.T) {
	t.Parallel()
	o := &Options{}
	o.Flags = pflag.NewFlagSet("diagnose", pflag.ContinueOnError)
	for _, leaderOf2 := range []quorum.MemberID{1, 0} {
		obs := diagnosis.Observations{Voters: []quorum.MemberID{1, 2, 3}, Members: []diagnosis.Member{
			{ID: 1, Leader: 1}, {ID: 2, Leader: leaderOf2}, {ID: 3, SkipReason: "unreachable"}}}
		if offered := o.suggestReplacingDownMembers(obs) != nil; offered != (leaderOf2 == 1) {
			t.Errorf("member 2 follows member %d; replacing member 3 is offered: %v", leaderOf2, offered)
		}
	}
}
