package repair

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

var (
	numRepairsFlag = flag.Int("repairs", 5000, "number of repairs to simulate")
	firstSeedFlag  = flag.Uint64("from", 1, "seed of the first simulated repair")
)

// A simulatedOperator follows the printed plans on a clusterModel, and makes
// random mistakes along the way.
type simulatedOperator struct {
	*clusterModel
	rules      []rule
	invariants []invariant
	progress   Progress

	// commands lists the commands that the operator has run so far.
	commands []printedCommand
	// failedStarts counts the failed attempts to start each member.
	failedStarts map[ID]int
	// snapshotSources lists the members of which a snapshot file was requested.
	snapshotSources []ID
	// backedUpInAdvance lists the members whose data was copied before an outage.
	backedUpInAdvance []ID
	// lastFailedStart is the member that failed to start since the last plan.
	lastFailedStart ID
	// onPlan, if not nil, is called with every plan that the operator reads.
	onPlan func(Plan)
	// trace describes what has happened, for failure messages.
	trace []string

	// fullScanRequested is true if the next run compares all keys.
	fullScanRequested bool
	// confirmedStep is the number that the next run is given with --done.
	confirmedStep int
	// knowsOfLostKeys is true once a plan has reported that replaced members
	// have, or may have, keys that the others are missing.
	knowsOfLostKeys bool
	// knowsOfSnapshotRisk is true once a plan has warned that a member's data
	// may survive only in a copy.
	knowsOfSnapshotRisk bool
	// majorityCorrupted is true if most members have lost a write each, so that
	// no quorum has all the writes that must survive.
	majorityCorrupted bool
}

// newRandomIncident returns an operator for a cluster in which some members
// have lost writes. Another member may be down, possibly for good.
func newRandomIncident(seed uint64) *simulatedOperator {
	c := newClusterModel(seed, []int{2, 3, 3, 3, 5, 5}[seed%6])
	n := len(c.hosts)
	c.initialCorruptCheck = c.oneIn(2)
	order := c.rng.Perm(n)

	numCorrupted := 1
	if n == 5 {
		numCorrupted += c.rng.IntN(2)
	}
	lostWrite := c.rng.IntN(numInitialWrites)
	for i, hostIndex := range order[:numCorrupted] {
		if i > 0 && c.oneIn(2) {
			lostWrite = c.rng.IntN(numInitialWrites)
		}
		c.hosts[hostIndex].data.writes.remove(lostWrite)
	}

	// etcd issue 18667 affects whichever member is the leader, so over time
	// each member can lose a different write.
	majorityCorrupted := n > 2 && c.oneIn(8)
	if majorityCorrupted {
		for i, hostIndex := range order[:n/2+1+c.rng.IntN(n/2+1)] {
			c.hosts[hostIndex].data.writes.remove((lostWrite + i) % numInitialWrites)
		}
	}
	c.hosts[order[0]].crashLoops = !c.initialCorruptCheck && c.oneIn(4)

	if n > 2 {
		other := c.hosts[order[numCorrupted]]
		if c.oneIn(2) {
			c.simulateLongOutage(other, seed%7 == 0)
		} else if c.oneIn(4) {
			c.wipeAndRebootstrap(other)
		}
	}

	c.mustSurvive = writeSet{}
	for write := range c.logLen {
		if 2*c.countHostsWithWrite(write) > n {
			c.mustSurvive.add(write)
		}
	}
	c.corruptAlarm = c.oneIn(4) && c.leader != 0
	c.numLearnersToCorrupt = c.rng.IntN(2)
	c.hasKubernetesData = c.oneIn(2)
	return newSimulatedOperator(c, majorityCorrupted)
}

// newIncidentWithSeveralDivergences returns an operator for a cluster in which
// a majority has each write, but no majority has all of them. A partial scan
// may therefore attribute the incident to a single member.
func newIncidentWithSeveralDivergences(seed uint64) *simulatedOperator {
	// Each case lists the write that each member has lost, or -1 for none.
	lostWrites := [][]int{{0, 1, -1}, {0, 1, 2}, {0, 1, 1, -1, -1}}[seed%3]
	c := newClusterModel(seed, len(lostWrites))
	c.initialCorruptCheck = c.oneIn(2)
	c.hasKubernetesData = c.oneIn(2)
	for i, write := range lostWrites {
		if write >= 0 {
			c.hosts[i].data.writes.remove(write)
		}
	}
	// As long as one member has every write, the operator accepts no loss.
	return newSimulatedOperator(c, !slices.Contains(lostWrites, -1))
}

func newSimulatedOperator(c *clusterModel, majorityCorrupted bool) *simulatedOperator {
	return &simulatedOperator{
		clusterModel:      c,
		rules:             repairRules,
		invariants:        allInvariants,
		failedStarts:      map[ID]int{},
		majorityCorrupted: majorityCorrupted,
	}
}

// simulateLongOutage stops the member on h until it is too far behind to catch
// up from the log. Its data may become lost or unusable. Otherwise, if
// restartUnnoticed is true, the member starts again before the first run,
// and etcd forgets the resulting snapshot transfer.
func (c *clusterModel) simulateLongOutage(h *modelHost, restartUnnoticed bool) {
	// The member may restart by itself before its data has been inspected.
	h.autoStart = c.oneIn(4)
	c.stopEtcd(h)
	c.acceptWrites(2 * snapshotCatchUpEntries)
	switch c.rng.IntN(4) {
	case 0:
		h.data = nil
	case 1:
		h.data.failsToStart = true
	default:
		if restartUnnoticed {
			c.startEtcd(h)
			c.transfers = nil
			c.partlyForgotten = nil
		}
	}
}

// wipeAndRebootstrap makes the member on h lose its data and bootstrap a new
// cluster, as the first kubeadm node does.
func (c *clusterModel) wipeAndRebootstrap(h *modelHost) {
	c.stopEtcd(h)
	id := h.data.memberID
	// A founding member gets its old ID again. A member added later does
	// not.
	if c.oneIn(2) {
		c.lastID++
		id = c.lastID
	}
	h.data = &dataDir{memberID: id, isRebootstrapped: true}
	h.isRunning = true
}

func (c *clusterModel) countHostsWithWrite(write int) int {
	n := 0
	for _, h := range c.hosts {
		if h.data != nil && h.data.writes.contains(write) {
			n++
		}
	}
	return n
}

// tracef appends a line to the trace, unless it repeats the previous line.
func (o *simulatedOperator) tracef(format string, args ...any) {
	line := fmt.Sprintf(format, args...)
	if len(o.trace) == 0 || o.trace[len(o.trace)-1] != line {
		o.trace = append(o.trace, line)
	}
}

// runRepair follows plans until the repair is declared done. It returns a
// description of what went wrong, or "" if the cluster is consistent and no
// write was lost.
func (o *simulatedOperator) runRepair() (failure string) {
	defer func() {
		if r := recover(); r != nil {
			failure = fmt.Sprint(r)
		}
	}()

	// The limit is high because a member may crash at every other step.
	const maxRuns = 500
	for range maxRuns {
		o.letTimePass()
		state, needsRepair := o.observeForPlanning()
		if !needsRepair {
			continue
		}
		plan, progress, err := state.planWithRules(o.rules)
		if err != nil {
			return err.Error()
		}
		o.progress = progress
		state.Progress = progress
		o.readPlan(plan)
		for _, check := range o.invariants {
			if violation := check(o, &state, plan); violation != "" {
				return violation
			}
		}
		o.lastFailedStart = 0

		switch plan.NextStep.Action {
		case ActionDone:
			return o.verifyOutcome()
		case ActionRestore:
			return "the cluster has to be restored from a snapshot"
		}
		o.followPlanUnreliably(state, plan)
	}
	return "the repair does not finish"
}

// letTimePass simulates the writes, delays and crashes between two runs.
func (o *simulatedOperator) letTimePass() {
	o.acceptWrites(o.rng.IntN(3))
	o.now = o.now.Add(time.Duration(o.rng.IntN(180)) * time.Second)
	if o.isDisturbedOneIn(50) {
		// The operator continues the next day.
		o.now = o.now.Add(24 * time.Hour)
	}
	o.advanceCrashLoops()
}

// observeForPlanning returns the state that a run would pass to the planner.
// needsRepair is false if no repair is in progress and the run found nothing.
func (o *simulatedOperator) observeForPlanning() (state ClusterState, needsRepair bool) {
	isShortRun := !o.fullScanRequested && (len(o.progress.MembersToReplace) > 0 || o.oneIn(2))
	o.fullScanRequested = false
	state = o.observeState(isShortRun)
	if o.progress.LastShownStep == nil && len(state.Divergences) == 0 && len(state.Rebootstrapped) == 0 {
		return state, false
	}

	// Without a reachable member, a run uses the last known member list.
	if !state.hasMember(Member.isReachable) {
		members := o.progress.LastKnownMembers()
		for i, known := range members {
			members[i].AwaitingLeader = state.hasMember(func(m Member) bool {
				return m.ID == known.ID && m.AwaitingLeader
			})
		}
		state.Members = members
		state.Divergences = nil
		state.ScanComplete = false
		state.MonitorComplete = false
		state.CorruptAlarm = false
	}
	state.Progress = o.progress
	state.StepNumberMarkedDone = o.confirmedStep
	o.confirmedStep = 0
	return state, true
}

// readPlan records which warnings plan has shown to the operator.
func (o *simulatedOperator) readPlan(plan Plan) {
	next := plan.NextStep
	o.tracef("%s", formatStep(next))
	if o.onPlan != nil {
		o.onPlan(plan)
	}
	if len(plan.KnownLostKeyNames) > 0 || next.HasWarning(WarningMajorityUnverified) {
		o.knowsOfLostKeys = true
	}
	if next.HasWarning(WarningMayBeOverwritten) {
		o.knowsOfSnapshotRisk = true
	}
}

// followPlanUnreliably usually performs the next step of plan. Crashes and
// mistakes may occur before and after it.
func (o *simulatedOperator) followPlanUnreliably(state ClusterState, plan Plan) {
	// Things can change between reading a step and performing it. Removals are
	// exempt, because of the risk of removing the leader of two members.
	if plan.NextStep.Action != ActionRemove {
		o.advanceCrashLoops()
		if o.isDisturbedOneIn(8) {
			o.causeRandomMishap()
		}
	}
	if !o.isDisturbedOneIn(4) {
		o.performStep(state, plan.NextStep)
		o.maybePerformPairedStart(state, plan)
	}
	if o.isDisturbedOneIn(4) {
		o.causeRandomMishap()
	}
}

// advanceCrashLoops stops or restarts each crash-looping member with
// probability 1/2, once the repair has begun.
func (o *simulatedOperator) advanceCrashLoops() {
	if o.progress.LastShownStep == nil || o.isUndisturbed {
		return
	}
	for _, h := range o.hosts {
		if !h.crashLoops || !h.autoStart || o.oneIn(2) {
			continue
		}
		if h.isRunning {
			o.stopEtcd(h)
		} else {
			o.startEtcd(h)
		}
	}
}

// performStep carries out step, and reports the outcome with --keep or
// --stopped if the step offers a choice that applies.
func (o *simulatedOperator) performStep(state ClusterState, step Step) {
	if step.MustBeMarkedDone {
		// The operator may forget to confirm the step.
		if o.performUnobservableStep(step) && !o.isDisturbedOneIn(4) {
			o.confirmedStep = step.Number
		}
		return
	}
	switch step.Action {
	case ActionFullScan:
		o.fullScanRequested = true
		return
	case ActionWaitForSync:
		return
	case ActionInspectDataDir, ActionChooseSurvivors:
		o.chooseSurvivors(state, step.Action == ActionInspectDataDir)
		return
	case ActionSaveSnapshot:
		o.progress.SnapshotDir = "evidence"
		o.snapshotSources = append(o.snapshotSources, step.Member)
		if data := o.runningData(step.Member); data != nil {
			h := o.hosts[o.findEntry(step.Member).hostIndex]
			h.backedUp = h.backedUp.union(data.writes)
		}
		return
	}

	cmd := o.commandForStep(step)
	o.commands = append(o.commands, cmd)
	o.runCommand(cmd, cmd.intendedHost())
	if step.Action == ActionStartLearner || step.SkipCorruptCheck {
		o.hosts[cmd.hostIndex].configChanged = true
	}
	if step.Action == ActionStart && o.runningData(step.Member) == nil {
		o.lastFailedStart = step.Member
	}
	if len(step.CLIFlagsByOutcome) == 0 {
		return
	}
	switch {
	case step.Action == ActionStart && o.runningData(step.Member) == nil:
		// After three attempts, conclude that the member will never start.
		o.failedStarts[step.Member]++
		if o.failedStarts[step.Member] > 2 {
			o.applyChoice(state, step.CLIFlagsByOutcome[o.rng.IntN(len(step.CLIFlagsByOutcome))])
		}
	case step.Action == ActionStop && o.stopSucceeded(cmd):
		o.applyChoice(state, step.CLIFlagsByOutcome[0])
	}
}

// performUnobservableStep carries out a step that needs confirmation, and
// reports whether its command succeeded.
func (o *simulatedOperator) performUnobservableStep(step Step) bool {
	switch step.Action {
	case ActionBackUpDataDir:
		o.backedUpInAdvance = append(o.backedUpInAdvance, step.Member)
	case ActionStopControllers:
		o.controllersStopped = true
	case ActionStartControllers:
		o.controllersStopped = false
		o.apiServerCacheIsStale = false
	case ActionRestoreConfig:
		if !step.AllowsQuorumLoss && !o.hasQuorumWithout(step.Member) {
			return false
		}
		h := o.hosts[o.commandForStep(step).hostIndex]
		if h.configChanged && h.isRunning {
			o.stopEtcd(h)
			o.startEtcd(h)
		}
		h.configChanged = false
	}
	return true
}

func (o *simulatedOperator) commandForStep(step Step) printedCommand {
	cmd := printedCommand{Step: step, hostIndex: -1}
	for i := range o.hosts {
		if hostPeerURL(i) == step.PeerURL {
			cmd.hostIndex = i
		}
	}
	for _, m := range o.progress.KnownMembers {
		if m.PeerURL == step.PeerURL && m.ID != step.Member {
			cmd.predecessors = append(cmd.predecessors, m.ID)
		}
	}
	return cmd
}

// maybePerformPairedStart usually performs the start step that was printed with
// a stop step, provided that the stop succeeded.
func (o *simulatedOperator) maybePerformPairedStart(state ClusterState, plan Plan) {
	start := plan.QuorumRestoringStep()
	if start == nil || o.oneIn(4) {
		return
	}
	stop := o.commands[len(o.commands)-1]
	if !o.stopSucceeded(stop) || o.hosts[stop.hostIndex].isRunning {
		return
	}
	o.tracef("paired start: %s", formatStep(*start))
	if start.HasWarning(WarningMayBeOverwritten) {
		o.knowsOfSnapshotRisk = true
	}
	o.performStep(state, *start)
}

// stopSucceeded reports whether the operator sees on the member's host that its
// data is gone or has been moved aside.
func (o *simulatedOperator) stopSucceeded(stop printedCommand) bool {
	h := o.hosts[stop.hostIndex]
	return h.data == nil ||
		slices.ContainsFunc(h.movedAside, func(data *dataDir) bool { return data.memberID == stop.Member })
}

// applyChoice plans again with the flags of choice.
func (o *simulatedOperator) applyChoice(state ClusterState, choice StepOutcomeCLIFlags) {
	var keep, stopped []ID
	for _, m := range state.Members {
		if slices.Contains(choice.MembersToKeep, m.ID) {
			keep = append(keep, m.ID)
		}
		if choice.StoppedFlagMember == m.ID {
			stopped = []ID{m.ID}
		}
	}
	o.rerunWithFlags(keep, stopped)
}

// rerunWithFlags simulates a run with --keep and --stopped.
func (o *simulatedOperator) rerunWithFlags(keep, stopped []ID) {
	state := o.observeState(false)
	state.Progress = o.progress
	state.Keep = keep
	state.StoppedMembers = stopped
	_, progress, err := state.planWithRules(o.rules)
	// To make a decision, the operator has to read the list of divergences.
	o.knowsOfLostKeys = true
	o.tracef("--keep %v --stopped %v: %v", keep, stopped, err)
	if err != nil {
		return
	}

	o.progress = progress
	if !o.majorityCorrupted {
		return
	}
	// The operator accepts the loss of the writes that a kept member is
	// missing: they are either rewritten or not needed.
	for _, id := range keep {
		if data := o.runningData(id); data != nil {
			o.mustSurvive = o.mustSurvive.difference(o.mustSurvive.difference(data.writes))
		}
	}
}

// chooseSurvivors plans with --keep for a set of members that agree. It
// chooses the set that is missing the fewest writes that must survive, and
// among those the largest. If inspectFiles is true, it also considers the data
// of members that are down.
func (o *simulatedOperator) chooseSurvivors(state ClusterState, inspectFiles bool) {
	candidates := o.survivorCandidates(state, inspectFiles)
	o.rng.Shuffle(len(candidates), func(i, j int) { candidates[i], candidates[j] = candidates[j], candidates[i] })

	var keep []ID
	fewestMissing := 0
	for _, reference := range candidates {
		var agreeing []ID
		for _, data := range candidates {
			if agreeOnCommonLog(data, reference) {
				agreeing = append(agreeing, data.memberID)
			}
		}
		// The plan offers no choice that consists only of members that are
		// down.
		anyRunning := slices.ContainsFunc(agreeing, func(id ID) bool { return o.runningData(id) != nil })
		if o.majorityCorrupted && !anyRunning {
			continue
		}

		// If transfers are hidden, the operator simply counts members too.
		missing := 0
		if !o.hideTransfers {
			missing = o.mustSurvive.truncate(reference.logLen).difference(reference.writes).count()
		}
		if len(keep) == 0 || missing < fewestMissing || missing == fewestMissing && len(agreeing) > len(keep) {
			keep = agreeing
			fewestMissing = missing
		}
	}
	o.rerunWithFlags(keep, nil)
}

// survivorCandidates returns the data of the running voters that are not marked
// for replacement. If inspectFiles is true, it includes voters that are down.
func (o *simulatedOperator) survivorCandidates(state ClusterState, inspectFiles bool) []*dataDir {
	var candidates []*dataDir
	for _, m := range state.Members {
		data := o.runningData(m.ID)
		if data == nil && inspectFiles {
			if h := o.hosts[o.findEntry(m.ID).hostIndex]; h.hasDataOf(m.ID) && !h.data.isRebootstrapped {
				data = h.data
			}
		}
		if data != nil && m.isVoter() && !slices.Contains(o.progress.MembersToReplace, m.ID) {
			candidates = append(candidates, data)
		}
	}
	return candidates
}

// causeRandomMishap simulates an unexpected event in the cluster or a mistake
// by the operator.
func (o *simulatedOperator) causeRandomMishap() {
	kind := o.rng.IntN(7)
	switch kind {
	case 0:
		o.tracef("a new leader is elected")
		o.leader = 0
		o.electAndReplicate()
		return
	case 1:
		if h := o.hosts[o.rng.IntN(len(o.hosts))]; h.isRunning {
			o.tracef("a member is killed")
			o.stopEtcd(h)
		}
		return
	case 2:
		o.autoStartMembers()
		return
	}

	if len(o.commands) == 0 {
		return
	}
	last := o.commands[len(o.commands)-1]
	switch kind {
	case 3, 4:
		cmd := o.commands[o.rng.IntN(len(o.commands))]
		o.tracef("an old command is run again: %s", formatStep(cmd.Step))
		o.runCommand(cmd, cmd.intendedHost())
	case 5:
		hostIndex := o.rng.IntN(len(o.hosts))
		o.tracef("the last command is run on the host of %s: %s", hostMemberName(hostIndex), formatStep(last.Step))
		o.runCommand(last, hostIndex)
	case 6:
		if last.IsReversible {
			o.tracef("the last command is rolled back: %s", formatStep(last.Step))
			o.rollBack(last, last.intendedHost())
		}
	}
}

// autoStartMembers starts etcd on every host on which it starts by itself.
func (o *simulatedOperator) autoStartMembers() {
	for _, h := range o.hosts {
		if h.autoStart {
			o.startEtcd(h)
		}
	}
}

// failureOnlyInBackup is the one failure that is tolerated if it is rare. A
// write that a quorum once had is no longer on any member, because the member
// that had it was down while the others had a leader, and then received a
// snapshot. No plan can prevent that. The operator was warned, and the write is
// in the backup that the warning referred to.
const failureOnlyInBackup = "writes that a quorum had are only in a copy that was made before a member started"

// verifyOutcome checks the cluster after the plan has declared the repair done.
// It returns a description of the first problem, or "" if there is none.
func (o *simulatedOperator) verifyOutcome() string {
	all, running := o.voters()
	if len(running) != len(o.hosts) || len(all) != len(running) || o.corruptAlarm || o.leader == 0 {
		return fmt.Sprintf("%d of %d members are running, %d are in the member list, alarm: %v",
			len(running), len(o.hosts), len(o.memberList), o.corruptAlarm)
	}

	if leftover := o.findLeftover(); leftover != "" {
		return leftover
	}

	inCluster := o.runningData(running[0].id).writes
	for _, e := range running {
		data := o.runningData(e.id)
		if missing := o.mustSurvive.difference(data.writes); !missing.isEmpty() {
			for _, h := range o.hosts {
				missing = missing.difference(h.backedUp)
			}
			if missing.isEmpty() && o.knowsOfSnapshotRisk {
				return failureOnlyInBackup
			}
			return fmt.Sprintf("%s is missing %d writes that a quorum had, and they are in no backup",
				hostMemberName(e.hostIndex), missing.count())
		}
		if data.writes != inCluster {
			return "the members still diverge"
		}
	}

	preserved := inCluster
	for _, h := range o.hosts {
		for _, data := range h.movedAside {
			preserved = preserved.union(data.writes)
		}
	}
	if lost := o.acknowledged.difference(preserved); !lost.isEmpty() {
		return fmt.Sprintf("%d acknowledged writes are lost", lost.count())
	}
	onlyMovedAside := o.acknowledged.truncate(o.logLen).difference(inCluster)
	if !onlyMovedAside.isEmpty() && !o.knowsOfLostKeys {
		return "writes exist only on replaced members, and the operator was not warned"
	}
	return ""
}

// findLeftover describes something that a completed repair should have undone,
// or returns "" if there is nothing.
func (o *simulatedOperator) findLeftover() string {
	switch {
	case o.controllersStopped:
		return "the controllers are still stopped"
	case o.apiServerCacheIsStale:
		return "kube-apiserver may still cache divergent data"
	case slices.ContainsFunc(o.hosts, func(h *modelHost) bool { return h.configChanged }):
		return "a manifest still contains temporary changes"
	}
	return ""
}

// Despite crashes and operator mistakes, every simulated repair must end with
// all members running and consistent. Every write that a quorum had must be on
// all members, and every other acknowledged write in a directory that was moved
// aside. Every plan along the way must satisfy allInvariants.
func TestNewPlan_SimulatedRepairsPreserveWrites(t *testing.T) {
	testkit.SkipIfShort(t)
	const maxTraces, maxTraceLines = 3, 60
	failures := map[string]int{}
	for seed := *firstSeedFlag; seed < *firstSeedFlag+uint64(*numRepairsFlag); seed++ {
		o := newRandomIncident(seed)
		failure := o.runRepair()
		if failure == "" {
			continue
		}
		failures[failure]++
		isTolerated := failure == failureOnlyInBackup && *numRepairsFlag > 10_000
		if failures[failure] <= maxTraces && !isTolerated {
			trace := o.trace[:min(maxTraceLines, len(o.trace))]
			t.Errorf("seed %d: %s\n  %s", seed, failure, strings.Join(trace, "\n  "))
		}
	}

	for failure, n := range failures {
		t.Logf("%d: %s", n, failure)
		if failure == failureOnlyInBackup && n > *numRepairsFlag/20_000 {
			t.Error("this failure is tolerated in at most 1 of 20,000 repairs")
		}
	}
}

// A member is stopped before the others have been compared completely. If the
// scan then shows that they disagree, the stopped member must still be in the
// member list and have its data, and the repair must preserve every write.
func TestNewPlan_RecoversFromDisagreementFoundAfterStop(t *testing.T) {
	testkit.SkipIfShort(t)
	const wantRepairs = 50
	numRepairs := 0
	for seed := uint64(1); seed <= 5000 && numRepairs < wantRepairs; seed++ {
		o := newIncidentWithSeveralDivergences(seed)
		usedTiebreaker := false
		o.onPlan = func(plan Plan) {
			next := plan.NextStep
			isItsStop := func(s Step) bool {
				return s.Member == next.Member && s.Action == ActionStop && s.Reason == ReasonReplacedRunning
			}
			if next.Reason != ReasonStoppedTiebreaker || !slices.ContainsFunc(plan.CompletedSteps, isItsStop) {
				return
			}
			usedTiebreaker = true
			h := o.hosts[o.commandForStep(next).hostIndex]
			isItsData := func(data *dataDir) bool { return data.memberID == next.Member }
			if !h.hasDataOf(next.Member) && !slices.ContainsFunc(h.movedAside, isItsData) {
				t.Errorf("seed %d: the tiebreaker has no data", seed)
			}
		}
		failure := o.runRepair()
		if !usedTiebreaker {
			continue
		}
		numRepairs++
		if failure != "" {
			t.Errorf("seed %d: %s\n  %s", seed, failure, strings.Join(o.trace, "\n  "))
		}
	}
	if numRepairs < wantRepairs {
		t.Errorf("only %d repairs found a disagreement after a stop, want %d", numRepairs, wantRepairs)
	}
}

// If nothing unexpected happens, every plan of a repair lists the same steps
// with the same numbers. A decision ends the list, and a start that fails or a
// divergence that is found late legitimately changes it.
func TestNewPlan_KeepsStepNumbersStable(t *testing.T) {
	numCompared := 0
	for seed := uint64(1); seed <= 500; seed++ {
		o := newRandomIncident(seed)
		o.isUndisturbed = true
		o.numLearnersToCorrupt = 0
		var previous []string
		numToReplace := 0
		o.onPlan = func(plan Plan) {
			var current []string
			for _, step := range listedSteps(plan) {
				current = append(current, fmt.Sprint(step.Number, " ", step.Action, " ", step.PeerURL))
			}
			isExpected := len(o.progress.MembersToReplace) == numToReplace && len(o.progress.UnresolvedDivergences) == 0
			if previous != nil && isExpected {
				numCompared++
				if !slices.Equal(current, previous) {
					t.Fatalf("seed %d: the steps changed from\n%q to\n%q", seed, previous, current)
				}
			}
			previous, numToReplace = current, len(o.progress.MembersToReplace)
			if len(o.progress.UnresolvedDivergences) > 0 || len(o.failedStarts) > 0 {
				previous = nil
			}
		}
		if failure := o.runRepair(); failure != "" {
			t.Errorf("seed %d: %s", seed, failure)
		}
	}
	if numCompared == 0 {
		t.Error("no plans were compared")
	}
}

// A mutant is a faulty variant of the repair procedure.
type mutant struct {
	name               string
	rules              []rule
	skipPromotionCheck bool
	// invariant is the invariant that exposes the mutant. If it is nil, the
	// repair itself has to go wrong. The other invariants are disabled, because
	// they could flag a side effect and prove nothing about the rule.
	invariant invariant
}

// simulate runs one repair with m. Snapshot transfers are hidden from the
// planner, which would otherwise make up for a missing rule by also replacing
// the members that received corrupt data.
func (m mutant) simulate(seed uint64) (failure string) {
	o := newRandomIncident(seed)
	o.rules = m.rules
	o.skipPromotionCheck = m.skipPromotionCheck
	o.hideTransfers = true
	o.invariants = []invariant{checkKeptMemberIsReachable}
	if m.invariant != nil {
		o.invariants = append(o.invariants, m.invariant)
	}
	return o.runRepair()
}

// mutantsWithoutOneRule returns one mutant for each rule that the simulation
// exercises.
func mutantsWithoutOneRule() []mutant {
	exposedBy := map[string]invariant{
		"stop rebootstrapped member":      checkStopComesFirst,
		"save snapshot before early stop": checkBackups,
		"move leader before early stop":   checkStopComesFirst,
		"stop replaced member early":      checkStopComesFirst,
		"stop controllers":                checkControllers,
		"start member to regain a leader": checkDecisionIsPossible,
		"save snapshot":                   checkBackups,
		"back up data directory":          checkBackups,
	}
	var mutants []mutant
	for i, r := range repairRules {
		// This rule concerns revisions and leases, which are not simulated.
		if r.name == "confirm that divergence persists" {
			continue
		}
		rules := slices.Delete(slices.Clone(repairRules), i, i+1)
		mutants = append(mutants, mutant{name: "omit " + r.name, rules: rules, invariant: exposedBy[r.name]})
	}
	return mutants
}

// mutantWithMovedRule returns a mutant in which the named rule directly
// precedes the rule named before.
func mutantWithMovedRule(name, before string, exposedBy invariant) mutant {
	rules := slices.Clone(repairRules)
	indexOf := func(name string) int { return slices.IndexFunc(rules, func(r rule) bool { return r.name == name }) }
	i := indexOf(name)
	moved := rules[i]
	rules = slices.Delete(rules, i, i+1)
	rules = slices.Insert(rules, indexOf(before), moved)
	return mutant{name: fmt.Sprintf("move %q before %q", name, before), rules: rules, invariant: exposedBy}
}

// Omitting a rule, or changing the priority of certain rules, must make some
// simulated repair fail that otherwise succeeds.
func TestRepairRules_EachRuleIsNecessary(t *testing.T) {
	testkit.SkipIfShort(t)
	mutants := append(mutantsWithoutOneRule(),
		mutant{name: "promote without a comparison", rules: repairRules, skipPromotionCheck: true},
		mutantWithMovedRule("start kept member for quorum", "stop rebootstrapped member", nil),
		mutantWithMovedRule("request full scan", "save snapshot before early stop", checkStopComesFirst),
		mutantWithMovedRule("request full scan", "start remaining kept members", checkAgreementPrecedesRemoval),
		mutantWithMovedRule("stop replaced member early", "move leader before early stop", checkStopComesFirst),
		mutantWithMovedRule("ask operator to choose members", "stop controllers", checkControllers),
		mutantWithMovedRule("restore configuration", "promote learner", checkQuorumLossIsDeclared),
		mutantWithMovedRule("start controllers", "remove stopped member", checkControllers),
	)
	original := mutant{rules: repairRules}
	isExposed := func(m mutant) bool {
		for seed := uint64(1); seed <= 20_000; seed++ {
			if failure := m.simulate(seed); failure != "" && original.simulate(seed) == "" {
				t.Logf("%s: %s, seed %d", m.name, failure, seed)
				return true
			}
		}
		return false
	}
	for _, m := range mutants {
		if !isExposed(m) {
			t.Errorf("%s: no repair fails", m.name)
		}
	}
}
