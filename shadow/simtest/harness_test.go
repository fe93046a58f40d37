package simtest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/memberstatus"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scan"
)

// Goroutines in simulated time mostly take turns. On one thread, and with less
// frequent garbage collection, the tests need half the CPU time, and runs with
// the same seed vary less. The -cpu flag selects more threads.
func TestMain(m *testing.M) {
	runtime.GOMAXPROCS(1)
	debug.SetGCPercent(400)
	m.Run()
}

// These are the two ways in which Parallax can be wrong. TestMutants searches
// the output of failed tests for them.
const (
	msgFalsePositive = "a healthy cluster was reported as divergent"
	msgFalseAllClear = "the cluster was reported as consistent while responses disagreed"
)

// These are the names of the faults that tests in this package select.
const (
	faultSkippedEntry = "an entry skipped"
	faultAppliedTwice = "an entry applied twice"
	faultWrongWrite   = "an entry applied otherwise"
	faultCorruptValue = "a record changed"
	faultLostKey      = "a key lost"
	faultPhantomKey   = "a key added"
	faultLostLease    = "a lease lost"
	faultZombieMember = "a member listed that was removed"
)

// A harness runs Parallax's divergence detection against a simulated cluster.
// It uses the same [shadow.Detector] as the server.
type harness struct {
	seed uint64
	// rng chooses the disruptions. Each client has a separate generator.
	rng     *rand.Rand
	cluster *Cluster
	// clonedCluster, if not nil, is a second cluster with the same IDs.
	clonedCluster *Cluster

	trackerConfig cluster.Config // may be modified before start creates tracker
	tracker       *cluster.Tracker
	registry      *prometheus.Registry
	recorder      *rpcRecorder
	auditor       *verdictAuditor

	// scanInterval is zero if the scanner scans only on demand.
	scanInterval time.Duration
	// waitsForMajority makes the clients' responses pass through a gate.
	waitsForMajority bool
	// checksWatchCompleteness starts the reference watch.
	checksWatchCompleteness bool
	// numWithheldAcrossRestore counts the withheld responses that were waiting during a restore.
	numWithheldAcrossRestore atomic.Int64
	// detector, incidents and names are unset until the configure functions have run.
	detector  *shadow.Detector
	incidents *incident.Tracker
	names     status.Namer
	// errorLog holds the errors that the detector has logged.
	errorLog testutil.LogBuffer

	// ctx ends with the simulation, and wg waits for its goroutines.
	ctx context.Context
	wg  sync.WaitGroup

	// readsPerSecond is the detector's rate limit for each member.
	readsPerSecond float64
	// lastBackup is the backup that the "restore" disruption last took.
	lastBackup *Backup
	// lastStaleReadsAt is when the "stale reads" disruption last began.
	lastStaleReadsAt time.Time
	// disruptionCounts counts the disruptions so far by name.
	disruptionCounts map[string]int
	// simulatedTime is set to the duration of the simulation when it ends.
	simulatedTime time.Duration

	// degradedMember, if not nil, is slow, lags or rejects reads throughout the
	// simulation.
	degradedMember *Member
	// reapplyDegradation degrades that member again, because the end of a
	// disruption may have restored it to normal.
	reapplyDegradation func()

	// mu is taken under the incident tracker's lock, so the detector must not be
	// called while it is held.
	mu sync.Mutex
	// findings holds the divergence reports since the last takeFindings call.
	findings []finding
	// allClears holds the events that closed an incident or declared the cluster
	// consistent.
	allClears []incident.Event

	// onlyDisruption, if set, names the only kind that runDisruptions causes.
	onlyDisruption string
}

// defaultLimits are the default rate limits of Parallax's configuration.
var defaultLimits = shadow.Limits{
	Sampled:            compare.RateLimit{ReadsPerSecond: 50, BytesPerSecond: 2 << 20},
	ScanBytesPerSecond: 4 << 20,
}

// simulate creates a harness in simulated time, applies the configure
// functions, starts the detection components, and calls run. Afterwards, it
// fails the test if the auditor saw a false all-clear or the detector panicked.
func simulate(t *testing.T, seed uint64, numMembers int, run func(h *harness), configure ...func(h *harness)) {
	synctest.Test(t, func(*testing.T) {
		start := time.Now()
		h := newHarness(seed, numMembers)
		h.cluster.OnUnsafeTxn = func(err error) { t.Errorf("seed %d: %v", seed, err) }
		for _, f := range configure {
			f(h)
		}
		ctx, cancel := context.WithCancel(context.Background())
		h.start(ctx)
		run(h)
		h.simulatedTime = time.Since(start)
		cancel()
		h.wg.Wait()
		h.auditor.reportViolations(t)
		h.reportPanics(t)
	})
}

// describeRerun returns instructions for repeating a simulation.
func describeRerun(seed uint64) string {
	return fmt.Sprintf("to repeat the disruptions, with different goroutine scheduling:\n"+
		"\tmake test-long RUN=TEST SEED=%d", seed)
}

// withoutScan disables periodic scans, as --scan-interval=0 does, so that
// only sampled client traffic and the monitor can open an incident.
func withoutScan(h *harness) { h.scanInterval = 0 }

// newScenarioRNG returns a generator for the parameters of a test. It is
// independent of the generators of the harness and the cluster.
func newScenarioRNG(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 2)) }

// pickRandom returns a random element of options.
func pickRandom[T any](rng *rand.Rand, options ...T) T { return options[rng.IntN(len(options))] }

// randomDuration returns a uniformly distributed duration below limit.
func randomDuration(rng *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(limit)))
}

// exponentialDuration returns an exponentially distributed duration.
func exponentialDuration(rng *rand.Rand, mean time.Duration) time.Duration {
	return time.Duration(rng.ExpFloat64() * float64(mean))
}

func newHarness(seed uint64, numMembers int) *harness {
	h := &harness{
		scanInterval:       24 * time.Hour,
		seed:               seed,
		rng:                rand.New(rand.NewPCG(seed, 0)),
		cluster:            New(seed, numMembers),
		registry:           prometheus.NewRegistry(),
		recorder:           &rpcRecorder{numInFlight: map[string]int{}},
		readsPerSecond:     defaultLimits.Sampled.ReadsPerSecond,
		disruptionCounts:   map[string]int{},
		reapplyDegradation: func() {},
	}
	h.auditor = newVerdictAuditor(h)
	h.trackerConfig = h.newTrackerConfig(true, h.cluster.Members()...)
	return h
}

// newTrackerConfig returns the configuration of a tracker that has the
// endpoints of members and whose RPCs are recorded.
func (h *harness) newTrackerConfig(discoverMembers bool, members ...*Member) cluster.Config {
	cfg := cluster.Config{DiscoverMembers: discoverMembers, NewTransport: h.newRecordingConn}
	cfg.MemberListInterval = 5 * time.Second // as in "parallax serve"
	for _, m := range members {
		cfg.Endpoints = append(cfg.Endpoints, m.endpoint())
	}
	return cfg
}

// startSeparateTracker starts an additional tracker, such as a run of "parallax
// check" with the endpoints of members would use.
func (h *harness) startSeparateTracker(discoverMembers bool, members ...*Member) *cluster.Tracker {
	tracker := cluster.NewTracker(h.newTrackerConfig(discoverMembers, members...))
	h.wg.Go(func() { tracker.Run(h.ctx) })
	return tracker
}

func (m *Member) endpoint() endpoint.Endpoint {
	return endpoint.Endpoint{Scheme: "http", Address: strings.TrimPrefix(m.URL, "http://")}
}

// start creates the detector, and runs it and the auditor until ctx ends.
func (h *harness) start(ctx context.Context) {
	h.ctx = ctx
	h.tracker = cluster.NewTracker(h.trackerConfig)
	h.names = status.NewNamer("", h.tracker, redact.New(nil, false))
	h.detector = shadow.New(shadow.Config{
		Limits:          defaultLimits,
		ScanInterval:    h.scanInterval,
		WaitForMajority: h.waitsForMajority,
		OnEvent:         h.recordEvent,
		Redactor:        h.names.Redactor,
		Registerer:      h.registry,
		Logger:          slog.New(slog.NewTextHandler(&h.errorLog, &slog.HandlerOptions{Level: slog.LevelError})),

		CheckWatchCompleteness: h.checksWatchCompleteness,
	}, h.tracker)
	h.incidents = h.detector.Incident()

	h.wg.Go(func() { h.auditor.run(ctx) })
	h.wg.Go(func() { h.tracker.Run(ctx) })
	h.wg.Go(func() { h.detector.Run(ctx, nil) })
}

// reportPanics fails the test if the detector has recovered from a panic.
func (h *harness) reportPanics(t *testing.T) {
	families, err := h.registry.Gather()
	require.NoError(t, err)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			if labelValue(m, "reason") == "panic" && m.GetCounter().GetValue() > 0 {
				t.Errorf("seed %d: the detector panicked:\n%s", h.seed, h.errorLog.String())
			}
		}
	}
}

// A finding is a report of a divergence: either an incident event or the
// incident's current status.
type finding struct {
	incident.Snapshot
	// blamed holds the sorted names of the members that are called divergent.
	blamed []string
	// summary and text are the finding's summary and its entire JSON form.
	summary, text string
}

// blamedMembers returns f.blamed, separated by commas.
func (f finding) blamedMembers() string { return strings.Join(f.blamed, ",") }

// blamesOtherThan reports whether the finding attributes the divergence to any
// member except the named one.
func (f finding) blamesOtherThan(name string) bool {
	blamed := f.blamedMembers()
	return blamed != "" && blamed != name
}

// recordEvent records an incident event. One that declares the cluster
// consistent is audited. It runs under the incident tracker's lock.
func (h *harness) recordEvent(e incident.Event) {
	event := divergencelog.FromIncident(e, h.names)
	event.Seq = 1
	line, err := json.Marshal(event)
	if err == nil {
		_, err = servetest.ParseEvent(append(line, '\n'))
	}
	if err != nil {
		panic(fmt.Sprintf("invalid event: %v: %s", err, line))
	}
	if e.Type == incident.Resolved || e.Type == incident.Verified {
		h.auditor.auditAllClear(event.Summary)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if e.Type != incident.Opened && e.Type != incident.Found {
		h.allClears = append(h.allClears, e)
		return
	}
	f := finding{summary: event.Summary, text: string(line)}
	if e.Finding != nil {
		f.Findings, f.blamed = []*divergence.Finding{e.Finding}, h.names.Members(e.Finding.Divergent)
	}
	h.findings = append(h.findings, f)
}

// allClearEvents returns a copy of h.allClears.
func (h *harness) allClearEvents() []incident.Event {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.allClears)
}

// takeFindings returns the findings since the previous call.
func (h *harness) takeFindings() []finding {
	h.mu.Lock()
	defer h.mu.Unlock()
	findings := h.findings
	h.findings = nil
	return findings
}

// incidentStatus returns the current state of the incident.
func (h *harness) incidentStatus() finding {
	s := h.incidents.Snapshot()
	r := h.incidentReport(s)
	return finding{
		Snapshot: s,
		blamed:   h.names.Members(s.Divergent),
		summary:  r.Summary,
		text:     string(report.JSONLine(r)),
	}
}

// incidentReport returns a report of the members and of s.
func (h *harness) incidentReport(s incident.Snapshot) *report.Report {
	r := report.New(time.Now())
	r.Members = memberstatus.Members(h.tracker)
	status.AddIncident(r, s, h.names)
	return r
}

// A divergentKey is a finding on a key in a form that is easy to compare.
type divergentKey struct {
	Key     string
	Members []string // the sorted names of the minority
}

// divergentKeys returns the keys that the incident currently lists.
func (h *harness) divergentKeys() []divergentKey {
	var keys []divergentKey
	for _, f := range h.incidents.Snapshot().Findings {
		if f.Rule == divergence.RuleKey && f.Kind != divergence.KeyCountMismatch {
			keys = append(keys, divergentKey{Key: string(f.Key), Members: h.names.Members(f.Divergent)})
		}
	}
	return keys
}

func faultByName(name string) Fault {
	faults := Faults()
	return faults[slices.IndexFunc(faults, func(f Fault) bool { return f.Name == name })]
}

// mustInject injects the named fault into m, and panics if that fails.
func (h *harness) mustInject(name string, m *Member) {
	if !h.cluster.InjectFault(faultByName(name), m) {
		panic("failed to inject fault: " + name)
	}
}

// modifyStore calls modify on the store of m with the cluster's lock held.
// Unless m has an injected fault, all healthy members share that store.
func (h *harness) modifyStore(m *Member, modify func(*store)) {
	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	modify(m.store)
}

// setPendingFault makes m, which must already have an injected fault, apply a
// further entry incorrectly.
func (h *harness) setPendingFault(m *Member, fault applyFault) {
	h.modifyStore(m, func(s *store) { s.pendingFault = fault })
}

// firstDivergentKey returns the name of the first key on which m has diverged.
// The member must not have diverged in any other way.
func firstDivergentKey(m *Member) string { return strings.TrimPrefix(m.Divergences()[0], "key ") }

// anyKey makes waitForKeyBlamedOn accept every divergent key.
const anyKey = ""

// waitForKeyBlamedOn waits until the incident lists key as divergent on m and
// on no other member.
func (h *harness) waitForKeyBlamedOn(key string, m *Member, timeout time.Duration) error {
	matches := func(k divergentKey) bool {
		return (key == anyKey || k.Key == key) && slices.Equal(k.Members, []string{m.Name})
	}
	for start := time.Now(); time.Since(start) < timeout; time.Sleep(time.Second) {
		if slices.ContainsFunc(h.divergentKeys(), matches) {
			return nil
		}
	}
	return fmt.Errorf("key %q was not attributed to %s within %v; divergent keys: %+v; scan held for: %v",
		key, m.Name, timeout, h.divergentKeys(), h.detector.ScanHold().MemberIDs)
}

// expectNewFaultIsDetected verifies that detection still works. It makes m
// store a wrong value for the next write of k1, and waits for the report.
func (h *harness) expectNewFaultIsDetected(c *client, m *Member) error {
	h.mustInject(faultWrongWrite, m)
	c.put("k1", "now")
	return h.waitForKeyBlamedOn("k1", m, time.Minute)
}

// expectRevisionGap returns an error unless the incident reports that the
// revision of m exceeds the majority's by gap, which may be negative. For a
// learner, which is not trusted while idle, that may be a bound.
func (h *harness) expectRevisionGap(m *Member, gap int64) error {
	status := h.incidentStatus()
	hasGap := func(f *divergence.Finding) bool {
		if f.Rule != divergence.RuleRevision || !slices.Contains(f.Divergent, m.ID) {
			return false
		}
		return slices.ContainsFunc(f.Groups, func(g divergence.Group) bool {
			got := g.Revision - f.Majority().Revision
			if g.Side != 0 && h.tracker.View().Member(m.ID).IsLearner {
				got = int64(g.Side) * f.RevisionGap
			}
			return slices.Contains(g.Members, m.ID) && got == gap
		})
	}
	if !slices.ContainsFunc(status.Findings, hasGap) {
		return fmt.Errorf("%s is not reported with a revision gap of %d: %s", m.Name, gap, status.summary)
	}
	return nil
}

// expectNoFindingsFor sleeps for d, and returns an error if any divergence has
// been reported.
func (h *harness) expectNoFindingsFor(d time.Duration) error {
	time.Sleep(d)
	if findings := h.takeFindings(); len(findings) > 0 {
		last := findings[len(findings)-1]
		return fmt.Errorf("%s: %d findings, ending with %s", msgFalsePositive, len(findings), last.text)
	}
	return nil
}

// expectIncidentClosedAfter sleeps for d, and returns an error if the incident
// is still open.
func (h *harness) expectIncidentClosedAfter(d time.Duration) error {
	time.Sleep(d)
	if status := h.incidentStatus(); status.IsOpen() {
		return fmt.Errorf("the incident is still open after %v: %s", d, status.summary)
	}
	return nil
}

// batchWindow is how long a key waits for its batch to fill.
const batchWindow = 100 * time.Millisecond

// killDuringRead kills members while the detector is reading k1 from them.
func (h *harness) killDuringRead(c *client, members ...*Member) {
	for _, m := range members {
		m.SetLatency(300 * time.Millisecond)
	}
	c.putRandomValue("k1")
	time.Sleep(batchWindow + 50*time.Millisecond)
	for _, m := range members {
		m.Kill()
		m.SetLatency(0)
	}
	time.Sleep(time.Second)
}

// killBetweenReads kills m at a moment when the detector is not reading from it. A member that dies
// during a read and returns with other data looks as if the read had crashed it, which holds the scan.
func (h *harness) killBetweenReads(m *Member) {
	// Wait lets a read that is due at this very moment begin, so that it cannot race with the kill.
	for synctest.Wait(); h.recorder.addInFlight(m.URL, 0) > 0; synctest.Wait() {
		time.Sleep(time.Millisecond)
	}
	m.Kill()
}

// waitUntilReady waits until tracker knows the member list.
func waitUntilReady(ctx context.Context, tracker *cluster.Tracker) error {
	select {
	case <-tracker.Ready():
		return nil
	case <-ctx.Done():
		return errors.New("the tracker did not learn the member list")
	}
}

// compareMetadata runs a new monitor at the pace of "parallax check", until the
// members agree or a mismatch has had time to be confirmed.
func compareMetadata(ctx context.Context, tracker *cluster.Tracker) (*monitor.Monitor, []divergence.Finding) {
	var found []divergence.Finding
	m := monitor.New(monitor.Config{
		Members:        tracker,
		OnFinding:      func(f divergence.Finding) { found = append(found, f) },
		RequestTimeout: 3 * time.Second,
		PollInterval:   100 * time.Millisecond,
		ListInterval:   500 * time.Millisecond,
	})
	start := time.Now()
	m.RunUntil(ctx, func(s monitor.Summary) bool {
		return (m.IsSettled() && !s.InDoubt[divergence.RuleRevision]) || time.Since(start) > 15*time.Second
	})
	return m, found
}

// runCheck compares all keys as "parallax check --read-keys --force" does, and
// returns the divergences that it finds.
func (h *harness) runCheck(tracker *cluster.Tracker) ([]divergence.Finding, error) {
	ctx, cancel := context.WithTimeout(h.ctx, 2*time.Minute)
	defer cancel()
	if err := waitUntilReady(ctx, tracker); err != nil {
		return nil, err
	}

	m, found := compareMetadata(ctx, tracker)
	hasSkew := slices.ContainsFunc(found, func(f divergence.Finding) bool { return f.Rule == divergence.RuleRevision })
	breaker := compare.NewOneShotBreaker(tracker)
	breaker.Force()
	_, err := scan.Pass{
		Members:          tracker,
		Comparer:         scan.NewComparer(0, breaker),
		HasRevisionSkew:  func() bool { return hasSkew },
		RevisionsAtIndex: m.RevisionsAtIndex,
		BeforePage:       func(ctx context.Context, _ scan.Result) error { return ctx.Err() },
		OnPage:           func(page compare.Result, _ time.Time) { found = append(found, page.Differences...) },
	}.Run(ctx, scan.Result{})
	return found, err
}

// expectCheckFindsKey returns an error unless runCheck finds key divergent.
func (h *harness) expectCheckFindsKey(tracker *cluster.Tracker, key string) error {
	found, err := h.runCheck(tracker)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(found, func(d divergence.Finding) bool { return string(d.Key) == key }) {
		return fmt.Errorf("%s is not among the %d divergent keys that the check found", key, len(found))
	}
	return nil
}
