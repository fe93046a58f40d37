package operator

import (
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

const (
	// maxReports limits how many reports Follow works through, so that circular advice fails the
	// test.
	maxReports = 8
	// maxAttempts limits how often a command is tried if a stall of the test machine may have
	// affected its result.
	maxAttempts = 3
)

var subcommandPattern = regexp.MustCompile(`^parallax \S+`)

// Report runs line on m's host with --output=json, and returns the validated report and the exit
// code. line must be a "parallax check", "check-snapshot" or "status" command. If the report
// suggests that the test machine stalled, Report tries again, up to three attempts in all.
func (o *Operator) Report(m *cluster.Member, line string) (r *report.Report, exitCode int) {
	o.Helper()
	for range maxAttempts {
		c := o.Command(m, subcommandPattern.ReplaceAllString(line, "$0 --output=json")+" >report.json").Run()
		content, err := os.ReadFile(o.hostOf[m].path("report.json"))
		require.NoError(o.T, err)
		o.expectNoPassword(string(content))
		r, exitCode = reporttest.Decode(o.T, content), c.ExitCode
		o.Logf("%s: %s\n%v\n%s", r.Status, r.Summary, slices.Concat(r.Damage, r.InconclusiveReasons, r.Warnings),
			strings.Join(report.StepLines(r.NextSteps, 0), "\n"))
		if !o.mayShowStall(r) {
			break
		}
	}
	return r, exitCode
}

// mayShowStall reports whether r has a problem that an overloaded test machine could explain, such
// as a running member that appears unreachable or lagging.
func (o *Operator) mayShowStall(r *report.Report) bool {
	if len(o.hostsWith(func(h *host) bool { return h.fixDisk != nil || h.isHung() })) > 0 {
		return false // the test has caused the stall
	}
	for _, m := range r.Members {
		h := o.hostAt(m.PeerURLs)
		if h != nil && h.Running() && h.fixAccess == nil && m.Status == report.MemberUnreachable {
			return true
		}
	}

	// On k3s, snapshot transfers are unknown even without a stall, because the client port doesn't
	// serve /metrics.
	return r.HasNotice(report.CodeMemberLagging, report.CodeNotYetVerified, report.CodeComparisonSkipped) ||
		(r.HasNotice(report.CodeMemberUnhealthy, report.CodeMemberNotCompared, report.CodeNoQuorum) && o.hasQuorum()) ||
		(r.HasNotice(report.CodeRaftSnapshotTransferUnknown) && !o.layout.isK3s)
}

// StepWith returns the first step of r with the given action. It fails the test if there is no such
// step.
func (o *Operator) StepWith(r *report.Report, action report.Action) report.Step {
	i := slices.IndexFunc(r.NextSteps, func(s report.Step) bool { return s.Action == action })
	if i < 0 {
		o.Fatalf("no step has the action %s", action)
	}
	return r.NextSteps[i]
}

// Follow runs line on m's host as [Operator.Report] does, carries out the report's next steps, and
// repeats until a report passes with nothing left to do. It fails the test if a failing report has
// no applicable step, or if eight reports are not enough.
func (o *Operator) Follow(m *cluster.Member, line string) {
	o.Helper()
	for range maxReports {
		r, exitCode := o.Report(m, line)
		v := &visit{Operator: o, here: o.hostOf[m], report: r, next: line}
		for _, step := range r.NextSteps {
			if v.holds(step) && v.take(step) {
				break
			}
		}

		switch {
		case v.hasActed:
			line = v.next
		case len(o.toRejoin) > 0: // a check is inconclusive while --endpoints has a removed member
			o.rejoinAll()
		case exitCode != 0:
			o.Fatalf("%s: exit code %d, and no step leads on", line, exitCode)
		default:
			return
		}
	}
	o.Fatal("the steps lead in a circle")
}

// A visit holds the operator's state while working through the steps of one report.
type visit struct {
	*Operator
	here   *host // the host on which the report was produced
	report *report.Report
	// next is the command that prints the next report.
	next     string
	hasActed bool // a step was taken, so another report is needed
}

// target returns the host that step applies to, or nil if the step names no known member or host.
func (v *visit) target(step report.Step) *host {
	if m := v.report.Member(step.MemberID); m != nil {
		return v.hostAt(m.PeerURLs)
	}
	for _, h := range v.hosts() {
		if h.Name == step.Host {
			return h
		}
	}
	return nil
}

// holds reports whether the condition of step is true. Where a real operator would have to
// investigate or decide, it uses the test's knowledge of which hosts are damaged or gone.
func (v *visit) holds(step report.Step) bool {
	isMajorityWrong := 2*len(v.hostsWith((*host).hasWrongData)) > len(v.Members)
	switch step.Condition {
	case "", report.IfWanted:
		return true
	case report.IfUnwanted, report.IfComplete:
		return false
	case report.IfSenderSuspect:
		return isMajorityWrong && !v.knowsNoFault
	case report.IfChosen: // a step without a member offers the backup, which is always accepted
		return step.MemberID == "" || (v.hasDecided && !v.target(step).hasWrongData())
	case report.IfDataLost:
		return v.target(step).isDataLost
	case report.IfHostGone:
		return slices.ContainsFunc(v.gone, func(h *host) bool { return strings.Contains(step.Text, h.Name) })
	}
	v.Fatalf("the operator does not know the condition of %+v", step)
	return false
}

// take carries out step. It returns true if the operator should skip the remaining steps and get a
// new report.
func (v *visit) take(step report.Step) (isLast bool) {
	if step.Action == "" {
		if strings.Contains(step.Text, "to the same path there") {
			v.copySnapshot()
		}
		return v.takeProcedure(step.Command)
	}
	h := v.target(step)
	v.record(step, h)
	switch step.Action {
	case report.ActionCheck:
		v.next = step.Command
		return true
	case report.ActionFixAccess, report.ActionCatchUp:
		return v.fixAccess() || v.fixStall(step)
	case report.ActionStart:
		return v.start(h, step)
	case report.ActionJoin:
		v.join(h)
	case report.ActionDrop:
		v.here.mustRun(step.Command)
		require.NoError(v.T, v.Remove(v.Context(), h.Member)) // already removed in etcd; drop it from Members
		v.next = v.typed("check")
	case report.ActionRestartEach:
		v.restartEach()
		return true
	case report.ActionStoreVotes:
		v.here.mustRun(step.Command)
		require.NoError(v.T, v.WaitApplied(v.Context()))
		return true
	case report.ActionMoveLeader:
		v.here.mustRun(step.Command)
	case report.ActionMoveClients:
		v.movedTo.Store(h.Member, v.soundMember().Client())
	case report.ActionSave:
		v.Command(v.here.Member, step.Command).Run() // the save fails for any member that is down
	case report.ActionRemove:
		v.remove(h, step.Command)
	case report.ActionRepair:
		v.remove(h, step.Command)
		v.rejoinAll()
	case report.ActionRejoin:
		v.Command(v.here.Member, step.Command).Expect(0, "Repair complete")
	case report.ActionSwap:
		v.swap()
	case report.ActionRecoverQuorum:
		v.recoverQuorum()
		v.next = v.typed("check") // "parallax status" would lag behind the recovery
	case report.ActionDecide:
		v.hasDecided = true
		if step.Condition == report.IfSenderSuspect {
			v.keepMinority()
			return true
		}
		return v.takeProcedure(step.Command)
	default:
		v.takeRestoreStep(step, h)
	}
	return false
}

// record notes that the operator has acted, and appends the action to v.actions for comparison with
// the advice model.
func (v *visit) record(step report.Step, target *host) {
	v.hasActed = true
	switch {
	case v.hasDecided: // the model stops at the first human decision
	case step.Action == report.ActionListLostWrites: // in the model, this is part of the restore
	case step.MemberID == "":
		v.actions = append(v.actions, string(step.Action))
	default:
		v.actions = append(v.actions, string(step.Action)+" "+target.Name)
	}
}

// copySnapshot copies the snapshot that is to be restored to the same path on each host.
func (v *visit) copySnapshot() {
	path := v.report.SnapshotCheck.Restore.Path
	for _, h := range v.here.others() {
		h.receive(v.here.path(path), path)
	}
}

// takeRestoreStep carries out one step of restoring the cluster from a snapshot. h is the step's
// target, if any.
func (v *visit) takeRestoreStep(step report.Step, h *host) {
	switch action := step.Action; {
	case action == report.ActionStopClients:
		v.StopClients()
	case action == report.ActionVerify:
		v.Follow(v.here.Member, step.Command)
		v.next = step.Command
	case action == report.ActionListLostWrites:
		v.Command(v.here.Member, step.Command).Run() // AssertHealthy judges the list
	case v.layout.isK3s:
		v.takeK3sRestoreStep(step)
	case action == report.ActionRestore:
		if strings.Contains(step.Text, "set DATA_DIR") {
			h.shellVariables = []string{"DATA_DIR=" + h.DataDir}
		}
		h.mustRun(step.Command)
	case action == report.ActionStopAll:
		for _, h := range v.hosts() {
			require.NoError(v.T, h.Kill())
		}
	case action == report.ActionReplaceData:
		for _, h := range v.hosts() {
			h.mustRun(step.Command)
			h.isDamaged = false
		}
	case action == report.ActionStartAll:
		for _, h := range v.hosts() {
			h.launch()
		}
	default:
		v.Fatalf("the operator does not know the action of %+v", step)
	}
}

// fixAccess undoes every fault that hides a running member from Parallax, and reports whether there
// were any.
func (v *visit) fixAccess() (isFixed bool) {
	for _, h := range v.hosts() {
		if h.fixAccess != nil {
			h.fixAccess()
			h.fixAccess = nil
			v.next, isFixed = v.typed("check"), true
		}
	}
	return isFixed
}

// join starts a learner that was added by hand, and promotes it.
func (o *Operator) join(h *host) {
	var peers []string
	for _, m := range o.Members {
		peers = append(peers, m.Name+"="+m.PeerURL)
	}
	h.launch("--initial-cluster="+strings.Join(peers, ","), "--initial-cluster-state=existing")
	require.NoError(o.T, o.WaitReady(o.Context()))
	require.NoError(o.T, o.Promote(o.Context(), h.Member))
	require.NoError(o.T, o.WaitApplied(o.Context()))
}

// restartEach performs a rolling restart onto the latest etcd 3.5 release, which corrects stale
// entries in the member list.
func (o *Operator) restartEach() {
	for _, m := range o.Members {
		if len(o.hostsWith((*host).Running)) < len(o.Members) {
			o.Fatal("a step restarts one member while another is down")
		}
		m.Version = binary.Etcd35
		require.NoError(o.T, m.Restart(o.Context()))
		require.NoError(o.T, o.WaitApplied(o.Context()))
	}
}

// remove runs line, a "parallax repair remove" command, on h, and queues the rejoin command that it
// prints. It adds --data-dir as the step asks, because Parallax cannot detect the directory on a
// simulated host.
func (o *Operator) remove(h *host, line string) {
	if h.hasData() && !strings.Contains(line, "--data-dir") {
		line += " --data-dir=" + h.DataDir
	}
	o.toRejoin = append(o.toRejoin, o.Command(h.Member, line).Expect(0).Next())
}

// rejoinAll completes the repairs that remove has begun, in order.
func (o *Operator) rejoinAll() {
	for _, rejoin := range o.toRejoin {
		rejoin.Expect(0, "Repair complete")
	}
	o.toRejoin = nil
	require.NoError(o.T, o.WaitReady(o.Context()))
}
