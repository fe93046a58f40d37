package simtest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// firstSeed returns the seed of a test's first simulation. Each further
// simulation increments it.
func firstSeed() uint64 { return testutil.Seed(1) }

// numRuns returns the number of simulations for a randomized test: short with
// -short, full with FULL=1, and otherwise long. It never depends on the speed of
// the host.
func numRuns(short, long, full int) int {
	switch {
	case testing.Short():
		return short
	case testutil.IsFull():
		return full
	}
	return long
}

// A runProfile describes the duration, the traffic and the frequency of
// disruptions in one simulation of a healthy cluster.
type runProfile struct {
	duration time.Duration
	// trafficRates lists the operations per second from which one is chosen.
	trafficRates []float64
	// maxDisruptionInterval limits the mean time between disruptions.
	maxDisruptionInterval time.Duration
	// readsPerSecond is the detector's rate limit for each member.
	readsPerSecond float64
}

// saturatingRate is a placeholder in trafficRates for enough traffic to keep
// the detector at its rate limit.
const saturatingRate = 0

// These constants are indexes into runProfiles.
const (
	profileDisrupted = iota
	profileSaturated
	profileQuiet
	numProfiles
)

// seedsPerProfile is the length of the range of seeds that select the same
// profile, so that a seed alone is enough to reproduce a simulation.
const seedsPerProfile = 1_000_000

// A simulated week consists of half a day of the disrupted profile and a day of
// the saturated one. The rest uses the quiet profile, which is cheap to run.
var runProfiles = [numProfiles]runProfile{
	profileDisrupted: {
		duration:              5 * time.Minute,
		trafficRates:          []float64{0.1, 2, 2, 20, saturatingRate},
		maxDisruptionInterval: 15 * time.Second,
		readsPerSecond:        defaultLimits.Sampled.ReadsPerSecond,
	},
	profileSaturated: {
		duration:              5 * time.Minute,
		trafficRates:          []float64{saturatingRate},
		maxDisruptionInterval: 2 * time.Minute,
		// A lower rate limit takes fewer requests to saturate.
		readsPerSecond: defaultLimits.Sampled.ReadsPerSecond / 5,
	},
	profileQuiet: {
		duration:              time.Hour,
		trafficRates:          []float64{0.1},
		maxDisruptionInterval: 10 * time.Minute,
		readsPerSecond:        defaultLimits.Sampled.ReadsPerSecond,
	},
}

// simulateHealthyCluster disrupts a cluster that has no injected fault. It
// returns the findings, all of which are false positives, and the harness.
// onlyDisruption is the name of a disruption, or empty for all of them.
func simulateHealthyCluster(t *testing.T, seed uint64, onlyDisruption string) (findings []finding, finished *harness) {
	rng := newScenarioRNG(seed)
	numMembers := pickRandom(rng, 1, 2, 3, 3, 3, 3, 4, 5, 5, 7)
	simulate(t, seed, numMembers, func(h *harness) {
		finished = h
		h.onlyDisruption = onlyDisruption
		h.cluster.Version = pickRandom(rng, "3.4.45", "3.5.35", etcd36Alpha, "3.6.16", "3.7.3")
		h.cluster.BehindServiceMesh = rng.IntN(5) == 0
		profile := runProfiles[seed/seedsPerProfile%numProfiles]
		if onlyDisruption != "" {
			// A single kind of disruption recurs often enough in a cheaper run.
			profile.duration, profile.trafficRates = 90*time.Second, []float64{2, 20}
		}
		ctx, cancel := context.WithTimeout(h.ctx, profile.duration)
		defer cancel()

		opsPerSecond := pickRandom(rng, profile.trafficRates...)
		if opsPerSecond == saturatingRate {
			opsPerSecond = 2.4 * profile.readsPerSecond
		}
		limits := defaultLimits
		limits.Sampled.ReadsPerSecond = profile.readsPerSecond
		h.readsPerSecond = profile.readsPerSecond
		h.detector.SetLimits(limits)
		h.startTraffic(ctx, opsPerSecond)
		h.wg.Go(func() { h.runMetadataChecks(ctx, profile.duration/4) })
		h.wg.Go(func() { h.watchForFalseViolations(h.ctx) })

		// Behind a service mesh, a restore cannot be detected if the cluster
		// has regained its previous indexes by the next response. A regression
		// scenario covers the case in which a response arrives in time.
		var excluded []string
		if h.cluster.BehindServiceMesh {
			excluded = []string{disruptionRestore}
		}
		// A stale linearizable read cannot be told from a rejected write, so it causes a dispute.
		if h.waitsForMajority {
			excluded = append(excluded, disruptionStaleReads)
		}
		h.runDisruptions(ctx, profile.maxDisruptionInterval, excluded...)

		time.Sleep(15 * time.Second) // Wait for reports that are still pending.
		findings = h.takeFindings()
	}, func(h *harness) {
		h.trackerConfig.Metrics = cluster.NewMetrics(h.registry)
		h.waitsForMajority = onlyDisruption == "" && seed%4 == 2
	})
	return findings, finished
}

// runMetadataChecks compares revisions and other metadata at random intervals,
// as "parallax check" does, and records each divergence as a finding.
func (h *harness) runMetadataChecks(ctx context.Context, meanInterval time.Duration) {
	rng := newScenarioRNG(h.seed)
	for ctx.Err() == nil {
		time.Sleep(exponentialDuration(rng, meanInterval))
		if _, found := compareMetadata(ctx, h.tracker); len(found) > 0 {
			h.mu.Lock()
			h.findings = append(h.findings, finding{text: fmt.Sprintf("check: %+v", found)})
			h.mu.Unlock()
		}
	}
}

// No disruption may cause a healthy cluster to be reported as divergent (the no
// false positives guarantee in docs/design/guarantees.md), and only a restore
// may cause a violation. DURATION sets the simulated time, such as 168h for a week.
// A quarter of the simulations wait for a majority, and may have a response withheld only if
// the cluster is restored while that response waits.
func TestDetector_NoFalsePositivesUnderDisruption(t *testing.T) {
	stats := newRunStats()
	duration := testutil.Duration(0)
	for (duration == 0 && stats.numRuns < numRuns(2, 20, 300)) || !stats.covers(duration) {
		profile, seed := profileDisrupted, firstSeed()
		if duration > 0 {
			// Use all profiles, regardless of which one SEED selects.
			profile = stats.nextProfile()
			seed = seed%seedsPerProfile + uint64(profile*seedsPerProfile)
		}
		seed += uint64(stats.runsByProfile[profile])

		findings, h := simulateHealthyCluster(t, seed, "")
		stats.runsByProfile[profile]++
		stats.add(h)
		if stats.numWithheld > 0 {
			t.Fatalf("%d responses of a healthy cluster were withheld, disruptions: %v\n%s",
				stats.numWithheld, h.disruptionCounts, describeRerun(seed))
		}
		if len(findings) > 0 {
			for _, f := range findings[:min(len(findings), 5)] {
				t.Errorf("%s, seed %d, etcd %s, behind a service mesh: %v, disruptions: %v: %s", msgFalsePositive,
					seed, h.cluster.Version, h.cluster.BehindServiceMesh, h.disruptionCounts, f.text)
			}
			t.Error(describeRerun(seed))
			break
		}
		if duration > 0 && stats.numRuns%100 == 0 {
			fmt.Println(stats.summary())
		}
	}
	t.Log(stats)
}

// The seed is one with which TestMutants catches the mutants of the list comparison.
func TestDetector_ToleratesLagAcrossMembershipChanges(t *testing.T) {
	testutil.SkipIfShort(t)
	if findings, _ := simulateHealthyCluster(t, 1, "lag across a membership change"); len(findings) > 0 {
		t.Errorf("%s: %s", msgFalsePositive, findings[0].text)
	}
}

// runStats accumulates statistics over several simulations.
type runStats struct {
	// startedAt is the wall-clock time at which the first simulation began.
	startedAt      time.Time
	numRuns        int
	runsByProfile  [numProfiles]int
	numRPCs        int
	numDisruptions int
	numRollbacks   int
	numViolations  int
	simulatedTime  time.Duration
	// saturatedTime is the total duration of the simulations in which the
	// detector used most of its rate limit on some member.
	saturatedTime time.Duration
	// verdictCounts counts the comparisons by verdict and reason.
	verdictCounts map[string]int
	// These count the responses that waited for a majority.
	numProtected, numUnprotected, numWithheld int64
}

func newRunStats() *runStats {
	return &runStats{startedAt: time.Now(), verdictCounts: map[string]int{}}
}

// covers reports whether the simulations add up to d, a seventh of which was at
// the rate limit.
func (s *runStats) covers(d time.Duration) bool {
	return s.simulatedTime >= d && s.saturatedTime >= d/7
}

// nextProfile returns the profile to run next, such that a seventh of
// the simulated time is saturated and a fourteenth has frequent disruptions.
func (s *runStats) nextProfile() int {
	disruptedTime := time.Duration(s.runsByProfile[profileDisrupted]) * runProfiles[profileDisrupted].duration
	switch {
	case 7*s.saturatedTime <= s.simulatedTime:
		return profileSaturated
	case 14*disruptedTime <= s.simulatedTime:
		return profileDisrupted
	}
	return profileQuiet
}

// add includes a finished simulation in the statistics.
func (s *runStats) add(h *harness) {
	s.numRuns++
	s.numRPCs += len(h.recorder.rpcs)
	s.simulatedTime += h.simulatedTime
	s.numRollbacks += h.cluster.NumRollbacks()
	for _, n := range h.countViolations() {
		s.numViolations += n
	}
	for _, n := range h.disruptionCounts {
		s.numDisruptions += n
	}
	if h.waitsForMajority {
		status := h.detector.Majority().Status()
		s.numProtected += status.Protected
		s.numUnprotected += status.Unprotected
		s.numWithheld += status.Withheld - h.numWithheldAcrossRestore.Load()
	}

	readsByMember := map[string]float64{}
	for _, family := range h.gatherMetrics() {
		for _, m := range family.GetMetric() {
			if family.GetName() == "parallax_member_requests_total" && labelValue(m, "component") == "sampler" {
				readsByMember[labelValue(m, "member_id")] += m.GetCounter().GetValue()
			}
			if verdict := labelValue(m, "verdict"); verdict != "" {
				key := strings.TrimSuffix(verdict+": "+labelValue(m, "reason"), ": ")
				s.verdictCounts[key] += int(m.GetCounter().GetValue())
			}
		}
	}
	if anyMemberSaturated(readsByMember, h.readsPerSecond*h.simulatedTime.Seconds()) {
		s.saturatedTime += h.simulatedTime
	}
}

// anyMemberSaturated reports whether any member received most of the reads that
// the rate limit allowed over the whole simulation, including its downtime.
func anyMemberSaturated(readsByMember map[string]float64, allowedReads float64) bool {
	const threshold = 0.7
	for _, reads := range readsByMember {
		if reads >= threshold*allowedReads {
			return true
		}
	}
	return false
}

func (h *harness) gatherMetrics() []*dto.MetricFamily {
	families, err := h.registry.Gather()
	if err != nil {
		panic(err)
	}
	return families
}

// labelValue returns the value of the named label of m, or "" if it has none.
func labelValue(m *dto.Metric, name string) string {
	for _, label := range m.GetLabel() {
		if label.GetName() == name {
			return label.GetValue()
		}
	}
	return ""
}

// summary returns the totals as a single line.
func (s *runStats) summary() string {
	return fmt.Sprintf("%d simulations, %v of simulated time (%v at the rate limit) in %v: %d disruptions, %d RPCs",
		s.numRuns, s.simulatedTime.Round(time.Second), s.saturatedTime.Round(time.Second),
		time.Since(s.startedAt).Round(time.Second), s.numDisruptions, s.numRPCs)
}

// String returns the totals, followed by one line for each kind of verdict.
func (s *runStats) String() string {
	text := s.summary() + fmt.Sprintf("\n%9d rollbacks, with %d violations", s.numRollbacks, s.numViolations)
	if total := s.numProtected + s.numUnprotected; total > 0 {
		text += fmt.Sprintf("\n%9d responses through a gate, %.1f%% of them unprotected",
			total, 100*float64(s.numUnprotected)/float64(total))
	}
	for _, verdict := range slices.Sorted(maps.Keys(s.verdictCounts)) {
		text += fmt.Sprintf("\n%9d %s", s.verdictCounts[verdict], verdict)
	}
	return text
}
