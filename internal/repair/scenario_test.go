package repair

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// TestNewPlan_Scenarios runs the data-driven scenarios in testdata. Run
// "go test -rewrite" to update their expected output.
//
// These commands change the observed cluster state:
//
//	members
//	    Sets the member list. Each input line has the form
//	    NAME [leader] [down] [awaiting-leader] [learner] [unstarted] [large]
//	    [out-of-sync] [replaces=NAME].
//	all-unreachable
//	    Makes all members unreachable, so that the last known list is used.
//	rebootstrapped
//	    Names a member that lost its data and bootstrapped a new cluster.
//	diverge [subject=/a] [values=(a,missing)]
//	    Adds a divergence, with one group of agreeing members per input line.
//	    The values are the groups' values for the key.
//	consistent [short-run]
//	    Clears all divergences. With short-run, the run did not last long
//	    enough to confirm a divergence in revisions or leases.
//	scan-misses-divergences
//	    Makes the following scans too short to find any divergence.
//	partial-scan
//	    Marks the scan as incomplete, and keeps the divergences.
//	unreadable members=(e3)
//	    Names members that respond but whose keys cannot all be read.
//	snapshot-sent members=(e1,e3)
//	    Reports that e1 has sent a snapshot to e3.
//	forget-snapshots
//	    Makes etcd forget all snapshot transfers.
//	snapshot-history-unknown members=(e1,e2)
//	    Reports that a transfer between the members cannot be ruled out.
//	restarted members=(e1,e3)
//	    Advances the process start times of the members.
//	alarm
//	    Raises the CORRUPT alarm.
//	kubernetes
//	    Reports that the cluster holds Kubernetes data.
//	systemd
//	    Reports that the hosts undo temporary configuration changes themselves.
//	statefulset
//	    Reports that the members are the Pods of a StatefulSet.
//	wait 7m
//	    Advances the clock.
//
// These commands print the resulting plan:
//
//	plan [keep=(e1,e2)] [stopped=(e3)] [done=N]
//	    Plans with the given --keep, --stopped and --done flags.
//	complete [N]
//	    Performs the next N steps (default 1), and plans again after each.
//	complete-paired
//	    Performs the next step and the start step printed with it, and only
//	    then plans again.
func TestNewPlan_Scenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := &scenario{}
		datadriven.RunTest(t, path, s.runCommand)
	})
}

// A scenario holds the state of one file in testdata between its commands.
type scenario struct {
	state ClusterState
	// nextStep is the next step of the most recent plan.
	nextStep Step
	// numLearnersAdded is used to assign IDs to new learners.
	numLearnersAdded ID
}

// runCommand executes one scenario command and returns its output.
func (s *scenario) runCommand(t *testing.T, d *datadriven.TestData) string {
	t.Helper()
	switch d.Cmd {
	case "plan":
		s.state.Keep = optionalIDsArg(t, d, "keep")
		s.state.StoppedMembers = optionalIDsArg(t, d, "stopped")
		d.MaybeScanArgs(t, "done", &s.state.StepNumberMarkedDone)
		return s.planAndFormat()
	case "complete":
		n := 1
		if len(d.CmdArgs) > 0 {
			_, _ = fmt.Sscan(d.CmdArgs[0].Key, &n)
		}
		for range n - 1 {
			s.performNextStep()
			s.planAndFormat()
		}
		s.performNextStep()
		return s.planAndFormat()
	case "complete-paired":
		s.performNextStep()
		s.state.applyExpectedEffect(*s.state.Progress.ShownQuorumRestoringStep)
		return s.planAndFormat()
	}
	s.updateState(t, d)
	return ""
}

// updateState executes a scenario command that changes the cluster state and
// has no output.
func (s *scenario) updateState(t *testing.T, d *datadriven.TestData) {
	t.Helper()
	state := &s.state
	memberNames := func() []string {
		var names []string
		d.ScanArgs(t, "members", &names)
		return names
	}

	if flag := map[string]*bool{
		"alarm":       &state.CorruptAlarm,
		"kubernetes":  &state.HasKubernetesData,
		"systemd":     &state.StartCommandsUndoTempConfig,
		"statefulset": &state.InStatefulSet,
	}[d.Cmd]; flag != nil {
		*flag = true
		return
	}

	switch d.Cmd {
	case "members":
		state.Members = nil
		for line := range strings.Lines(d.Input) {
			state.Members = append(state.Members, parseMemberLine(line))
		}
		state.ScanComplete = true
		state.MonitorComplete = true
	case "all-unreachable":
		state.Members = state.Progress.LastKnownMembers()
		state.Divergences = nil
		state.ScanComplete = false
		state.MonitorComplete = false
		state.CorruptAlarm = false
	case "rebootstrapped":
		state.Rebootstrapped = append(state.Rebootstrapped, testMember(strings.TrimSpace(d.Input)))
	case "diverge":
		divergence := Divergence{Subject: "a key", ValueHashes: map[ID]string{}}
		var values []string
		d.MaybeScanArgs(t, "values", &values)
		d.MaybeScanArgs(t, "subject", &divergence.Subject)
		for line := range strings.Lines(d.Input) {
			group := idsOf(strings.Split(strings.TrimSpace(line), ","))
			if i := len(divergence.AgreeingGroups); i < len(values) && values[i] != "missing" {
				for _, id := range group {
					divergence.ValueHashes[id] = values[i]
				}
			}
			divergence.AgreeingGroups = append(divergence.AgreeingGroups, group)
		}
		state.Divergences = append(state.Divergences, divergence)
	case "consistent":
		state.Divergences = nil
		state.MembersWithUnreadableKeys = nil
		state.ScanComplete = true
		state.MonitorComplete = !d.HasArg("short-run")
	case "scan-misses-divergences":
		state.Divergences = nil
		state.ScanComplete = false
	case "partial-scan":
		state.ScanComplete = false
	case "unreadable":
		state.MembersWithUnreadableKeys = idsOf(memberNames())
		state.ScanComplete = false
	case "snapshot-sent":
		ids := idsOf(memberNames())
		state.RaftSnapshotTransfers = append(state.RaftSnapshotTransfers,
			quorum.SnapshotTransfer{From: ids[0], To: ids[1]})
	case "forget-snapshots":
		state.RaftSnapshotTransfers = nil
	case "snapshot-history-unknown":
		state.QuorumCaveat = "whether one of " + strings.Join(memberNames(), ", ") + " is only a copy of another"
	case "restarted":
		restarted := idsOf(memberNames())
		for i, m := range state.Members {
			if slices.Contains(restarted, m.ID) {
				state.Members[i].StartTime = m.StartTime.Add(time.Hour)
			}
		}
	case "wait":
		duration, err := time.ParseDuration(d.CmdArgs[0].Key)
		if err != nil {
			t.Fatal(err)
		}
		state.Now = state.Now.Add(duration)
	default:
		t.Fatalf("unknown command %q", d.Cmd)
	}
}

// parseMemberLine parses one input line of the "members" command.
func parseMemberLine(line string) Member {
	words := strings.Fields(line)
	has := func(attribute string) bool { return slices.Contains(words[1:], attribute) }

	m := testMember(words[0])
	m.StartTime = time.Unix(1, 0)
	m.Reachable = !has("down") && !has("awaiting-leader") && !has("unstarted")
	m.AwaitingLeader = has("awaiting-leader")
	m.IsLeader = has("leader")
	m.IsLearner = has("learner")
	m.OutOfSync = has("out-of-sync")
	if has("large") {
		m.DBSize = 1 << 30
	}
	if has("unstarted") {
		m.Name = ""
	}
	if _, predecessor, ok := strings.Cut(strings.TrimSpace(line), " replaces="); ok {
		m.PeerURL = testMember(predecessor).PeerURL
	}
	return m
}

// optionalIDsArg returns the IDs of the members named in a command argument, or
// nil if the argument is absent.
func optionalIDsArg(t *testing.T, d *datadriven.TestData, key string) []ID {
	t.Helper()
	var names []string
	d.MaybeScanArgs(t, key, &names)
	return idsOf(names)
}

// performNextStep applies the effect of the next step. Unlike the planner's
// prediction, it gives a new learner a permanent ID.
func (s *scenario) performNextStep() {
	if s.nextStep.MustBeMarkedDone {
		s.state.StepNumberMarkedDone = s.nextStep.Number
		return
	}
	s.state.applyExpectedEffect(s.nextStep)
	switch s.nextStep.Action {
	case ActionAddLearner:
		s.numLearnersAdded++
		s.state.Members[len(s.state.Members)-1].ID = 0xa0 + s.numLearnersAdded
	case ActionSaveSnapshot:
		s.state.Progress.SnapshotDir = "incident-1"
	}
}

// planAndFormat calls NewPlan, saves the progress, and returns a compact form
// of the plan or of the error.
func (s *scenario) planAndFormat() string {
	plan, progress, err := NewPlan(s.state)
	s.state.Progress = progress
	s.state.Keep = nil
	s.state.StoppedMembers = nil
	s.state.StepNumberMarkedDone = 0
	if keepErr, ok := errors.AsType[*InvalidKeepFlagError](err); ok {
		words := fmt.Sprintf("error: %s %s %s", keepErr.Problem, formatIDs(keepErr.RejectedMember),
			keepErr.DivergenceSubject)
		return strings.Join(strings.Fields(words), " ") + "\n"
	}
	if err != nil {
		return "error: " + err.Error() + "\n"
	}
	s.nextStep = plan.NextStep
	return formatPlan(plan)
}

// formatPlan returns one line for each step and for each other finding of plan.
// It contains only codes, so that rewording does not affect the scenarios.
func formatPlan(plan Plan) string {
	var b strings.Builder
	if o := plan.OngoingQuorumLoss; o != nil {
		fmt.Fprintf(&b, "OUTAGE: %s down of %d voters", formatMembers(o.DownVoters), o.NumVoters)
		if len(o.FailedToStart) > 0 {
			fmt.Fprintf(&b, ", %s failed to start", formatMembers(o.FailedToStart))
		}
		b.WriteString("\n")
	}
	if len(plan.UnresolvedDivergenceSubjects) > 0 {
		fmt.Fprintf(&b, "unresolved: %s\n", strings.Join(plan.UnresolvedDivergenceSubjects, ", "))
	}
	if len(plan.KnownLostKeyNames) > 0 {
		fmt.Fprintf(&b, "lost keys: %s\n", strings.Join(plan.KnownLostKeyNames, ", "))
	}
	if len(plan.OverwrittenByRaftSnapshot) > 0 {
		fmt.Fprintf(&b, "overwritten: %s\n", formatIDs(plan.OverwrittenByRaftSnapshot...))
	}
	for _, step := range plan.CompletedSteps {
		fmt.Fprintf(&b, "done  %s\n", formatAction(step))
	}
	fmt.Fprintf(&b, "NEXT  %s\n", formatStep(plan.NextStep))
	for _, w := range plan.NextStep.Warnings {
		fmt.Fprintf(&b, "        warning: %s\n", w)
	}
	for _, c := range plan.NextStep.CLIFlagsByOutcome {
		flag := "--keep=" + formatIDs(c.MembersToKeep...)
		if c.StoppedFlagMember != 0 {
			flag = "--stopped=" + formatIDs(c.StoppedFlagMember)
		}
		fmt.Fprintf(&b, "        if %s: %s\n",
			strings.TrimSpace(string(c.Outcome)+" "+formatIDs(c.AgreeingMembers...)), flag)
	}
	for _, step := range plan.LaterSteps {
		fmt.Fprintf(&b, "later %s\n", formatStep(step))
	}
	return b.String()
}

// formatStep returns the action, member, reason and flags of step.
func formatStep(step Step) string {
	text := fmt.Sprintf("%s (%s)", formatAction(step), step.Reason)
	if step.PausesWrites {
		text += " pauses-writes"
	}
	if step.SkipCorruptCheck {
		text += " skip-corrupt-check"
	}
	if step.AllowsQuorumLoss {
		text += " allows-quorum-loss"
	}
	if step.RisksDataOrQuorum {
		text += " risky"
	}
	if step.MustBeMarkedDone {
		text += " needs-confirmation"
	}
	return text
}

// formatAction returns the number, action and member of step.
func formatAction(step Step) string {
	text := string(step.Action) + " " + cmp.Or(step.Name, formatIDs(step.Member), step.PeerURL)
	if step.Number != 0 {
		text = fmt.Sprintf("%d. %s", step.Number, text)
	}
	return strings.TrimSpace(text)
}

func formatMembers(members []Member) string {
	var names []string
	for _, m := range members {
		names = append(names, m.Name)
	}
	return strings.Join(names, ",")
}

// formatIDs is the inverse of idsOf. It omits zero IDs.
func formatIDs(ids ...ID) string {
	var names []string
	for _, id := range ids {
		if id != 0 {
			names = append(names, fmt.Sprintf("e%d", uint64(id)))
		}
	}
	return strings.Join(names, ",")
}

// testMember returns a member whose ID and peer URL are derived from a name
// such as "e1".
func testMember(name string) Member {
	id := idsOf([]string{name})[0]
	return Member{ID: id, Name: name, PeerURL: fmt.Sprintf("https://10.0.0.%d:2380", id)}
}

// idsOf converts member names to IDs: "e1" has ID 1, and so on.
func idsOf(names []string) []ID {
	var ids []ID
	for _, name := range names {
		var id ID
		_, _ = fmt.Sscanf(name, "e%d", &id)
		ids = append(ids, id)
	}
	return ids
}
