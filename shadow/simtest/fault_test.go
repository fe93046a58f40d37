package simtest

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// maxVisibleUndetected is how long a divergence may remain unattributed while
// all members can be compared. A full scan takes one minute.
const maxVisibleUndetected = 2 * time.Minute

// A trialOutcome describes how a faultTrial ended.
type trialOutcome string

const (
	outcomeAttributed trialOutcome = "attributed"
	// A disruption can cause a snapshot transfer that clears the fault.
	outcomeClearedBySnapshot trialOutcome = "cleared by a snapshot before it was detected"
	// Clients can overwrite the affected key, or its lease can expire.
	outcomeOverwritten   trialOutcome = "overwritten before it was detected"
	outcomeNotAttributed trialOutcome = "not attributed"
	outcomeNeverClosed   trialOutcome = "attributed, but the incident stayed open after the repair"
)

// A faultTrial injects one fault into a cluster that is being disrupted, and
// checks Parallax's reports against the true state of the members.
type faultTrial struct {
	h         *harness
	seed      uint64
	fault     Fault
	numVoters int
	// members holds all members as of the injection.
	members []*Member
	// faultyMembers is the prefix of members that received the fault.
	faultyMembers []*Member

	// correctStore and faultyStore hold the true state of the two groups.
	correctStore *store
	faultyStore  *store
	// nextIndexToCompare is the first raft index at which the two stores have
	// not been compared yet.
	nextIndexToCompare uint64
	// everDiverged records the monitor's rules on which the two stores have
	// disagreed after any entry.
	everDiverged map[divergence.Rule]bool
	// minorities lists the successive sets of members that Parallax should
	// blame. A set holds the faulty members if the others are a majority, the
	// correct ones if the faulty members are, and is empty if neither is.
	minorities [][]string

	outcome trialOutcome
	// timeToDetect is the time until any divergence was reported. Attributing
	// it can take longer, because that requires a majority of other members.
	timeToDetect time.Duration
	// timeToOutcome is the time until the fault was attributed or disappeared.
	timeToOutcome time.Duration
	// blockedByDegradedMember is true if the incident could not close until the
	// degraded member recovered.
	blockedByDegradedMember bool
	// lastStatus is the last incident status seen before the outcome.
	lastStatus string
	// falseReports describes everything that Parallax reported incorrectly.
	falseReports []string
}

func (ft *faultTrial) String() string {
	var names []string
	for _, m := range ft.faultyMembers {
		names = append(names, m.Name)
	}
	return fmt.Sprintf("seed %d: %s on %s of %d members: %s after %v (detected after %v)",
		ft.seed, ft.fault.Name, strings.Join(names, " and "), ft.numVoters,
		ft.outcome, ft.timeToOutcome.Round(time.Millisecond), ft.timeToDetect)
}

// runFaultTrial runs one trial, whose fault is determined by seed. If degrade
// is not nil, the fault affects one of five members, and degrade impairs
// another member throughout.
func runFaultTrial(t *testing.T, seed uint64, degrade func(*Member)) *faultTrial {
	rng := newScenarioRNG(seed)
	faults := Faults()
	ft := &faultTrial{
		seed:         seed,
		fault:        faults[seed%uint64(len(faults))],
		numVoters:    pickRandom(rng, 2, 3, 3, 3, 5, 5),
		everDiverged: map[divergence.Rule]bool{},
		outcome:      outcomeNotAttributed,
	}
	excluded := []string{disruptionRestore, disruptionReplace, disruptionRemovePartitioned, disruptionTemporaryLearner}
	if degrade != nil {
		ft.numVoters = 5
		// This disruption pauses the detector until a member has served 80
		// requests, which takes too long on a degraded member.
		excluded = append(excluded, disruptionRestartBehind)
	}

	simulate(t, seed, ft.numVoters, func(h *harness) {
		ft.h = h
		h.cluster.Version = pickRandom(rng, "3.5.35", "3.6.16", "3.7.3")
		ctx, cancel := context.WithCancel(h.ctx)
		defer cancel()
		if degrade != nil {
			h.degradedMember = h.cluster.Members()[4]
			h.reapplyDegradation = func() { degrade(h.degradedMember) }
			h.reapplyDegradation()
		}
		h.startTraffic(ctx, pickRandom[float64](rng, 2, 20, 40))
		disruptionCtx, stopDisruptions := context.WithTimeout(ctx, time.Duration(30+rng.IntN(90))*time.Second)
		defer stopDisruptions()
		h.wg.Go(func() { h.runDisruptions(disruptionCtx, 15*time.Second, excluded...) })
		time.Sleep(time.Duration(10+rng.IntN(60)) * time.Second)

		numFaulty := min(1+rng.IntN(2), ft.numVoters-1)
		if degrade != nil {
			// The healthy members must be a majority without the degraded one.
			numFaulty = 1
		}
		ft.injectFault(numFaulty)
		ft.waitForOutcome()

		for disruptionCtx.Err() == nil {
			ft.updateGroundTruth()
			time.Sleep(time.Second)
		}
		ft.updateGroundTruth()
		ft.repairAndWaitForClose()
		for _, event := range h.takeFindings() {
			ft.verifyFinding(event)
		}
	})
	return ft
}

// injectFault gives the fault to the first numFaulty members, retrying until
// that is possible.
func (ft *faultTrial) injectFault(numFaulty int) {
	h := ft.h
	ft.members = h.cluster.Members()
	ft.faultyMembers = ft.members[:numFaulty]
	for _, f := range h.takeFindings() {
		ft.falseReports = append(ft.falseReports, "reported before the fault was injected: "+f.text)
	}

	// Wrap the fault in order to capture the two stores.
	wrapped := ft.fault
	wrapped.corruptNow = func(s *store, rng *rand.Rand) bool {
		ft.correctStore = h.cluster.log.correctStore
		ft.faultyStore = s
		return ft.fault.corruptNow == nil || ft.fault.corruptNow(s, rng)
	}
	for !h.cluster.InjectFault(wrapped, ft.faultyMembers...) {
		time.Sleep(time.Second)
	}
	ft.updateGroundTruth()
}

// waitForOutcome checks the incident every second, for up to ten minutes, until
// the fault has been attributed correctly or has disappeared. A fault that
// disappears after it was visible for too long counts as not attributed.
//
// Time during which the detector is paused does not count toward the limit. A
// disruption can pause it for almost seven minutes.
func (ft *faultTrial) waitForOutcome() {
	h := ft.h
	start := time.Now()
	var visibleFor, pausedFor time.Duration
	for ft.outcome == outcomeNotAttributed && time.Since(start)-pausedFor < 10*time.Minute {
		time.Sleep(time.Second)
		ft.updateGroundTruth()
		isImpaired := func(m *Member) bool { return m != h.degradedMember && !m.isUnimpaired() }
		if h.detector.IsPaused() {
			pausedFor += time.Second
		} else if !slices.ContainsFunc(ft.members, isImpaired) {
			visibleFor += time.Second
		}

		if f := h.incidentStatus(); f.IsOpen() {
			ft.lastStatus = f.text
			ft.timeToDetect = cmp.Or(ft.timeToDetect, time.Since(start))
			ft.verifyFinding(f)
			if ft.blamesEntireMinority(f) {
				ft.outcome = outcomeAttributed
				break
			}
		}

		if slices.ContainsFunc(ft.faultyMembers, func(m *Member) bool { return len(m.Divergences()) > 0 }) {
			continue
		}
		if visibleFor > maxVisibleUndetected {
			break
		}
		ft.outcome = outcomeOverwritten
		if slices.ContainsFunc(ft.faultyMembers, func(m *Member) bool { return !m.HasInjectedFault() }) {
			ft.outcome = outcomeClearedBySnapshot
		}
	}
	ft.timeToOutcome = time.Since(start)
}

// repairAndWaitForClose repairs the faulty members and waits up to ten minutes
// for the incident to close.
//
// Closing takes a scan, which pauses if disruptions have broken its reads. One
// such pause does not count toward the limit, because it can be just as long.
func (ft *faultTrial) repairAndWaitForClose() {
	h := ft.h
	for _, m := range ft.faultyMembers {
		h.cluster.Repair(m)
	}

	const maxScanPause = 10 * time.Minute
	var pausedFor time.Duration
	for start := time.Now(); h.incidentStatus().IsOpen(); time.Sleep(time.Second) {
		ft.verifyFinding(h.incidentStatus())
		if h.detector.ScanStatus().BlockedBy == compare.ReadsSuspended.Reason() {
			pausedFor = min(pausedFor+time.Second, maxScanPause)
		}
		if time.Since(start)-pausedFor <= 10*time.Minute {
			continue
		}
		if !ft.blockedByDegradedMember && ft.isBlockedByDegradedMember() {
			ft.blockedByDegradedMember, start = true, time.Now()
			h.degradedMember.SetLatency(0)
			h.degradedMember.SetReplicationLag(0)
			h.degradedMember.FailReads(nil)
			continue
		}
		ft.outcome = outcomeNeverClosed
		ft.falseReports = append(ft.falseReports, fmt.Sprintf("the incident is still open: suspects %v, %v; scan: %+v",
			h.incidentStatus().Suspects, h.statusReport().InconclusiveReasons, h.detector.ScanStatus()))
		return
	}
}

// isBlockedByDegradedMember reports whether the degraded member is a suspect,
// because it was part of a tie. The incident must then stay open until that
// member can be compared.
func (ft *faultTrial) isBlockedByDegradedMember() bool {
	degraded := ft.h.degradedMember
	return degraded != nil && !degraded.isUnimpaired() &&
		slices.Contains(ft.h.names.Members(ft.h.incidentStatus().Suspects), degraded.Name)
}

// updateGroundTruth records how the stores have diverged and which members are
// now the minority. The latter changes if a snapshot clears a member's fault.
func (ft *faultTrial) updateGroundTruth() {
	ft.compareNewStates()

	// The two groups can have different member lists, and therefore different
	// numbers of voters.
	var (
		faulty, correct             []string
		faultyVoters, correctVoters int
	)
	for i, m := range ft.members {
		if i < len(ft.faultyMembers) && m.HasInjectedFault() {
			faulty = append(faulty, m.Name)
			faultyVoters = m.numListedVoters()
		} else {
			correct = append(correct, m.Name)
			correctVoters = m.numListedVoters()
		}
	}

	var minority []string
	switch {
	case 2*len(faulty) > faultyVoters:
		minority = correct
	case 2*len(correct) > correctVoters:
		minority = faulty
	}
	// Until its next probe, Parallax counts the voters from before the fault.
	if len(ft.minorities) == 0 && 2*len(faulty) > correctVoters {
		ft.minorities = append(ft.minorities, correct)
	}
	if n := len(ft.minorities); n == 0 || !slices.Equal(ft.minorities[n-1], minority) {
		ft.minorities = append(ft.minorities, minority)
	}
}

// compareNewStates updates everDiverged with the entries that have been applied
// since the previous call.
func (ft *faultTrial) compareNewStates() {
	ft.h.cluster.mu.Lock()
	defer ft.h.cluster.mu.Unlock()
	correct, faulty := ft.correctStore, ft.faultyStore
	index := max(ft.nextIndexToCompare, correct.firstIndex, faulty.firstIndex)
	for ; index <= min(correct.lastIndex(), faulty.lastIndex()); index++ {
		a, b := correct.stateAt(index), faulty.stateAt(index)
		if a.revision != b.revision {
			ft.everDiverged[divergence.RuleRevision] = true
		}
		if !slices.Equal(a.leases, b.leases) {
			ft.everDiverged[divergence.RuleLease] = true
		}
		if len(a.members) != len(b.members) {
			ft.everDiverged[divergence.RuleMembership] = true
		}
	}
	ft.nextIndexToCompare = index
}

// numListedVoters returns the number of voters in the member's own member list,
// once it has applied the entire log.
func (m *Member) numListedVoters() int {
	n := 0
	m.withCurrentState(func(time.Time) {
		for _, entry := range m.store.latestState().members {
			if !entry.IsLearner {
				n++
			}
		}
	})
	return n
}

// isUnimpaired reports whether the member serves reads promptly and without
// lag, so that it can be compared.
func (m *Member) isUnimpaired() bool {
	var ok bool
	m.withCurrentState(func(time.Time) {
		ok = m.isUp && m.isServing && !m.isPaused() && !m.isBlackholed &&
			m.readErr == nil && m.latency == 0 && m.replicationLag == 0
	})
	return ok
}

// blamesEntireMinority reports whether f reports a divergence and blames
// exactly the members of a minority, or no member if there was no majority.
// Past minorities count too, because Parallax keeps blaming a member whose
// fault has been cleared until it has confirmed that.
func (ft *faultTrial) blamesEntireMinority(f finding) bool {
	return f.IsOpen() && slices.ContainsFunc(ft.minorities, func(minority []string) bool {
		return f.blamedMembers() == strings.Join(minority, ",")
	})
}

// wereInSameMinority reports whether one past or present minority contains all
// of the named members.
func (ft *faultTrial) wereInSameMinority(names []string) bool {
	return slices.ContainsFunc(ft.minorities, func(minority []string) bool {
		return !slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(minority, name) })
	})
}

// keyReallyDiverges reports whether the two stores disagree on the key of f at
// its reported revision. It assumes so if that revision has been compacted.
func (ft *faultTrial) keyReallyDiverges(f *divergence.Finding) bool {
	ft.h.cluster.mu.Lock()
	defer ft.h.cluster.mu.Unlock()
	key := string(f.Key)
	// With a revision offset, each member is read at its own revision after one entry.
	correct, faulty := ft.correctStore, ft.faultyStore
	lastIndex := min(correct.lastIndex(), faulty.lastIndex())
	for index := max(correct.firstIndex, faulty.firstIndex); index <= lastIndex; index++ {
		a, b := correct.stateAt(index).revision, faulty.stateAt(index).revision
		if (a == f.Revision || b == f.Revision) && !recordsEqual(correct.recordAt(key, a), faulty.recordAt(key, b)) {
			return true
		}
	}
	return f.Revision < ft.correctStore.latestState().compactRevision ||
		!recordsEqual(ft.correctStore.recordAt(key, f.Revision), ft.faultyStore.recordAt(key, f.Revision))
}

// countsAreTrue reports whether f has the different numbers of keys that the two
// stores had at its revision. It assumes so if that revision has been compacted.
func (ft *faultTrial) countsAreTrue(f *divergence.Finding) bool {
	ft.h.cluster.mu.Lock()
	defer ft.h.cluster.mu.Unlock()
	if f.Revision < ft.correctStore.latestState().compactRevision {
		return true
	}
	var got []int64
	for _, g := range f.Groups {
		got = append(got, g.KeyCount)
	}
	a, b := ft.correctStore.countAt(f.Revision), ft.faultyStore.countAt(f.Revision)
	return a != b && (slices.Equal(got, []int64{a, b}) || slices.Equal(got, []int64{b, a}))
}

// countAt returns the number of keys at revision.
func (s *store) countAt(revision int64) (n int64) {
	for _, k := range s.keys {
		if k.atRevision(revision) != nil {
			n++
		}
	}
	return n
}

// recordAt returns the record of the named key at revision, or nil.
func (s *store) recordAt(name string, revision int64) *mvccpb.KeyValue {
	if k := s.keysByName[name]; k != nil {
		return k.atRevision(revision)
	}
	return nil
}

// verifyFinding records a false report unless everything that f reports has
// really diverged, and every blamed member has been in the minority.
func (ft *faultTrial) verifyFinding(f finding) {
	var blamedSets [][]string
	for _, name := range f.blamed {
		blamedSets = append(blamedSets, []string{name})
	}
	for _, d := range f.Findings {
		if (d.Rule != divergence.RuleKey && !ft.everDiverged[d.Rule]) ||
			(d.Kind == divergence.KeyRevisionMismatch && !ft.everDiverged[divergence.RuleRevision]) {
			ft.falseReports = append(ft.falseReports, fmt.Sprintf("there is no %s: %s", d.Kind, f.text))
		}
		if d.Kind == divergence.KeyCountMismatch {
			if !ft.countsAreTrue(d) {
				ft.falseReports = append(ft.falseReports, "the numbers of keys are wrong: "+f.text)
			}
		} else if d.Rule == divergence.RuleKey && !ft.keyReallyDiverges(d) {
			ft.falseReports = append(ft.falseReports,
				fmt.Sprintf("key %s has not diverged at revision %d: %s", d.Key, d.Revision, f.text))
		}
		blamedSets = append(blamedSets, ft.h.names.Members(d.Divergent))
	}
	for _, names := range blamedSets {
		if !ft.wereInSameMinority(names) {
			ft.falseReports = append(ft.falseReports,
				fmt.Sprintf("the wrong members %q are blamed: %s", names, f.text))
		}
	}
}

// Every injected fault must be attributed to the right members, nothing else
// may be reported, and the incident must close after the repair.
func TestDetector_AttributesInjectedFaults(t *testing.T) {
	runFaultTrials(t, numRuns(4, 3*len(Faults()), 1000), nil)
}

// With this seed, the durability rule is often the first to read the damaged key. The
// auditor then fails the test if the cluster is still reported as consistent.
func TestDetector_NoticesMismatchInDurabilityRecord(t *testing.T) {
	testutil.SkipIfShort(t)
	for range 5 {
		runFaultTrial(t, 755, nil).reportFailure(t)
	}
}

// Faults must also be attributed while another member cannot be compared
// normally. All subtests use the same seeds, so the detection times that they
// log show whether a degraded member causes a delay.
func TestDetector_AttributesInjectedFaultsDespiteDegradedMember(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, tt := range []struct {
		name    string
		degrade func(*Member)
	}{
		{"healthy", func(*Member) {}},
		{"slow", func(m *Member) { m.SetLatency(520 * time.Millisecond) }},
		{"lagging", func(m *Member) { m.SetReplicationLag(15 * time.Second) }},
		{"denies read permission", func(m *Member) { m.FailReads(rpctypes.ErrGRPCPermissionDenied) }},
	} {
		t.Run(tt.name, func(t *testing.T) { runFaultTrials(t, numRuns(3, 3, 10), tt.degrade) })
	}
}

// runFaultTrials runs trials with consecutive seeds, and logs the distribution
// of the detection times. Faults can disappear before they are detected, but
// the test fails if all of them do, because it has then shown nothing.
func runFaultTrials(t *testing.T, numTrials int, degrade func(*Member)) {
	stats := newRunStats()
	outcomeCounts := map[string]int{}
	var timesToDetect, timesToAttribute []time.Duration
	for seed := firstSeed(); stats.numRuns < numTrials; seed++ {
		ft := runFaultTrial(t, seed, degrade)
		stats.add(ft.h)
		outcomeCounts[string(ft.outcome)]++
		if ft.blockedByDegradedMember {
			outcomeCounts["of these, kept open by the degraded member"]++
		}
		if ft.outcome == outcomeAttributed {
			timesToDetect = append(timesToDetect, ft.timeToDetect)
			timesToAttribute = append(timesToAttribute, ft.timeToOutcome)
		}
		if testing.Verbose() {
			fmt.Println(ft)
		}
		ft.reportFailure(t)
	}

	if len(timesToAttribute) == 0 {
		t.Fatalf("none of %d faults was attributed: %v", numTrials, outcomeCounts)
	}
	slices.Sort(timesToDetect)
	slices.Sort(timesToAttribute)
	p50, p99 := len(timesToAttribute)/2, len(timesToAttribute)*99/100
	t.Logf("%d faults injected: %v; median: detected after %v, attributed after %v; 99th percentile: %v and %v\n%v",
		stats.numRuns, outcomeCounts, timesToDetect[p50], timesToAttribute[p50],
		timesToDetect[p99], timesToAttribute[p99], stats)
}

// reportFailure fails the test if the fault was missed, the incident never
// closed, or anything was reported incorrectly.
func (ft *faultTrial) reportFailure(t *testing.T) {
	if ft.outcome != outcomeNotAttributed && ft.outcome != outcomeNeverClosed && len(ft.falseReports) == 0 {
		return
	}
	t.Error(ft)
	if ft.outcome == outcomeNotAttributed {
		t.Errorf("last incident status: %s", ft.lastStatus)
	}
	for _, report := range ft.falseReports[:min(len(ft.falseReports), 3)] {
		t.Error(report)
	}
	t.Error(describeRerun(ft.seed))
}
