package status

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/roster"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/majority"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scan"
)

var established = majority.Status{Phase: majority.Established}

// newBusyFixture returns a fixture whose clients use m1 and m3.
func newBusyFixture() *fixture {
	f := newFixture()
	f.Proxy.NumConnections = 62
	f.Proxy.Clients = []roster.Client{{Standing: roster.Protected, HasProtectedResponse: true}}
	f.member("1").ClientConnections, f.member("3").ClientConnections = new(60), new(2)
	return f
}

func (f *fixture) divergeM2() {
	history := f.newHistory(keyOn2("/a", 9, 0))
	history.Avoided = []quorum.MemberID{2}
	f.open(history)
}

func (f *fixture) drainM2(caches report.CacheState) {
	f.divergeM2()
	f.member("2").Routing = report.RoutingDrained
	f.Proxy.Drain = &report.Drain{Caches: caches}
	f.Routing.Pin.AvoidedIDs = []quorum.MemberID{2}
	f.Routing.Exclusions = []routing.Exclusion{{Reason: routing.ReasonDivergent, Action: endpoint.Close}}
	f.Routing.Exclusions[0].Status.MemberID = 2
}

func (f *fixture) refuse(age time.Duration, hasEnded bool) {
	f.Proxy.Admission.IsBlocked = !hasEnded
	f.Proxy.Admission.Refusals = []proxy.Refusal{{LastAt: f.Now.Add(-age), Err: errors.New("no"), HasEnded: hasEnded}}
}

// refuseHandshakes leaves the proxy with only a client that has tried to connect for some time.
func (f *fixture) refuseHandshakes(duration time.Duration) {
	f.refuse(0, false)
	refusal := &f.Proxy.Admission.Refusals[0]
	refusal.Reason, refusal.FirstAt, f.Proxy.NumConnections = "tls_handshake", f.Now.Add(-duration), 0
}

func (f *fixture) offerOnlyHTTP(clientProtocol roster.Protocol) {
	f.Members, f.EndpointProblems = nil, []cluster.Problem{{Cause: cluster.CauseNoGRPC}}
	f.Proxy.Clients[0].Protocol = clientProtocol
}

func TestBuild_JudgesClientSafety(t *testing.T) {
	for name, tt := range map[string]struct {
		setUp func(*fixture)
		want  report.ClientSafety
	}{
		"healthy":      {func(*fixture) {}, report.SafetyMonitored},
		"drained":      {func(f *fixture) { f.drainM2(report.CachesReset) }, report.SafetyMonitored},
		"stale caches": {func(f *fixture) { f.drainM2(report.CachesStale) }, report.SafetyMoved},
		"not drained":  {(*fixture).divergeM2, report.SafetyAtRisk},
		"no clients":   {func(f *fixture) { f.Proxy.NumConnections = 0 }, report.SafetyNoClients},
		"no endpoint":  {func(f *fixture) { f.Proxy.HasUsableEndpoint = false }, report.SafetyNotServed},
		"no leader":    {func(f *fixture) { f.member("1").Role = report.RoleFollower }, report.SafetyNotServed},
		"paused":       {func(f *fixture) { f.Detector.IsPausedByOperator = true }, report.SafetyDegraded},
		"no shadow":    {func(f *fixture) { f.Detector = nil }, report.SafetyDegraded},
		"no drain":     {func(f *fixture) { f.Proxy.DrainsDivergent = false }, report.SafetyDegraded},
		"no failover":  {func(f *fixture) { f.Routing.LacksFailover = true }, report.SafetyDegraded},
		"no login":     {func(f *fixture) { f.LoginFailure = errors.New("denied") }, report.SafetyDegraded},
		"not compared": {func(f *fixture) { f.member("3").LastVerifiedAt = report.Time{} }, report.SafetyDegraded},
		"in doubt":     {func(f *fixture) { f.Detector.IsInDoubt = true }, report.SafetyDegraded},
		"unknown":      {func(f *fixture) { f.Proxy.NumConnections++ }, report.SafetyDegraded},
		"two voters":   {func(f *fixture) { f.member("2").Role = report.RoleLearner }, report.SafetyDegraded},
		"one route": {func(f *fixture) {
			f.member("2").Routing, f.member("3").Routing = "", ""
		}, report.SafetyDegraded},
		"drained before a restart": {func(f *fixture) {
			f.drainM2(report.CachesReset)
			f.Proxy.Drain = nil
		}, report.SafetyMoved},
		"flag active": {func(f *fixture) {
			f.Proxy.Majority = &MajorityState{Status: established}
			f.Proxy.Majority.ProtectedIDs = []quorum.MemberID{1, 2, 3}
		}, report.SafetyProtected},
		"alarm": {func(f *fixture) {
			f.Detector.Alarms = monitor.Alarms{"NOSPACE": {1}}
		}, report.SafetyNotServed},
		"refusal":       {func(f *fixture) { f.refuse(time.Minute, false) }, report.SafetyDegraded},
		"still moving":  {func(f *fixture) { f.Proxy.NumFenced = 1 }, report.SafetyDegraded},
		"old refusal":   {func(f *fixture) { f.refuse(6*time.Minute, false) }, report.SafetyMonitored},
		"ended refusal": {func(f *fixture) { f.refuse(time.Minute, true) }, report.SafetyMonitored},
		"all are refused": {func(f *fixture) {
			f.refuse(time.Minute, false)
			f.Proxy.NumConnections = 0
		}, report.SafetyNotServed},
		"one command has a wrong certificate": {
			func(f *fixture) { f.refuseHandshakes(5 * time.Second) }, report.SafetyDegraded,
		},
		"the application has a wrong certificate": {
			func(f *fixture) { f.refuseHandshakes(time.Minute) }, report.SafetyNotServed,
		},
		"HTTP client of an HTTP load balancer": {
			func(f *fixture) { f.offerOnlyHTTP(roster.HTTP) }, report.SafetyDegraded,
		},
		"gRPC client of an HTTP load balancer": {
			func(f *fixture) { f.offerOnlyHTTP(roster.GRPC) }, report.SafetyNotServed,
		},
		"both kinds of client while the members refuse the probes": {func(f *fixture) {
			f.Members = nil
			f.Proxy.Clients = []roster.Client{
				{ID: roster.ID{Protocol: roster.HTTP}, Responses: roster.Counts{Unprotected: 1}},
				{ID: roster.ID{Protocol: roster.GRPC}},
			}
		}, report.SafetyDegraded},
		"wait inactive": {
			func(f *fixture) { f.Proxy.Majority = &MajorityState{Status: established} }, report.SafetyDegraded,
		},
	} {
		f := newBusyFixture()
		tt.setUp(f)
		assert.Equal(t, tt.want, Build(f.InstanceState).Monitoring.Clients.Safety, name)
	}
}

func TestBuild_WarnsAboutCertificates(t *testing.T) {
	const day = 24 * time.Hour
	own := func(f *fixture, at time.Time) { f.Certificates = []Certificate{{ExpiresAt: at}} }
	ca := func(f *fixture, at time.Time) { f.Certificates = []Certificate{{ExpiresAt: at, IsCA: true}} }
	member := func(f *fixture, at time.Time) { f.member("2").CertificateExpiresAt.Time = at }
	for name, tt := range map[string]struct {
		expire    func(*fixture, time.Time)
		in        time.Duration
		want      report.ClientSafety
		wantSteps int
	}{
		"before the alert":       {own, 15 * day, report.SafetyMonitored, 0},
		"with the alert":         {own, 13 * day, report.SafetyMonitored, 1},
		"expired":                {own, -time.Second, report.SafetyDegraded, 1},
		"expired CA in a bundle": {ca, -time.Second, report.SafetyMonitored, 1},
		"member's expires":       {member, time.Minute, report.SafetyMonitored, 1},
		"member's has expired":   {member, -time.Second, report.SafetyDegraded, 1},
	} {
		f := newBusyFixture()
		tt.expire(f, f.Now.Add(tt.in))
		r := Build(f.InstanceState)
		assert.Equal(t, tt.want, r.Monitoring.Clients.Safety, name)
		assert.Len(t, r.NextSteps, tt.wantSteps, name)
	}
}

func TestBuild_SaysThatFirstScanIsRunning(t *testing.T) {
	f := newBusyFixture()
	f.Detector.Scan = scan.Status{}
	f.member("3").LastVerifiedAt = report.Time{}
	assert.Contains(t, Build(f.InstanceState).Monitoring.Clients.Summary, "The first scan")

	f.member("2").Status = report.MemberStalled
	assert.NotContains(t, Build(f.InstanceState).Monitoring.Clients.Summary, "The first scan")
}

func TestBuild_ReportsDrainAsGoodNews(t *testing.T) {
	f := newBusyFixture()
	f.drainM2(report.CachesReset)
	r := Build(f.InstanceState)

	assert.Equal(t, "62 connections use m1 and m3. m2 is drained.", r.Monitoring.Clients.Summary)
	assert.Equal(t, "divergent, drained", r.Member("2").StatusLabel)
	assert.Empty(t, r.Warnings)
}

func TestBuild_ConfirmsRepair(t *testing.T) {
	f := newBusyFixture()
	f.divergeM2()
	f.Members[1].ID = "4"
	f.Detector.Incident = incident.Snapshot{State: incident.State{ID: f.Detector.Incident.ID}}
	r := Build(f.InstanceState)

	assert.Equal(t, "confirming the repair", r.Monitoring.Headline)
	assert.Equal(t, report.StatusDivergent, r.Status, "nothing has been verified yet")
	assert.NotContains(t, string(report.JSONLine(r)), "a repair can list")
}

func TestBuild_GivesSharedCauseAndRemedyOnce(t *testing.T) {
	f := newFixture()
	f.Members, f.Proxy.HasUsableEndpoint, f.Routing.IsBlind = nil, false, true
	for _, url := range []string{"http://a", "http://b"} {
		f.EndpointProblems = append(f.EndpointProblems, cluster.Problem{
			Cause: cluster.CauseTLSExpected, URL: url, Message: "the server uses TLS", Remedy: "use https",
		})
	}
	r := Build(f.InstanceState)

	require.Len(t, r.Notices(), 1)
	assert.Equal(t, "Parallax cannot use http://a and http://b: the server uses TLS.", r.Notices()[0].Message)
	require.Len(t, r.NextSteps, 1)
	assert.Equal(t, "Use https.", r.NextSteps[0].Text)
}

func TestBuild_AdvisesRestartIfCachesAreStale(t *testing.T) {
	for name, tt := range map[string]struct {
		setUp       func(*fixture)
		wantRestart bool
	}{
		"reset":              {func(*fixture) {}, false},
		"no reset":           {func(f *fixture) { f.Proxy.Drain.Caches = report.CachesStale }, true},
		"one is not reset":   {func(f *fixture) { f.Proxy.Drain.NotReset = []report.Client{{}} }, true},
		"Parallax restarted": {func(f *fixture) { f.Proxy.Drain = nil }, true},
		"Parallax restarted, and the member is removed": {func(f *fixture) {
			f.Proxy.Drain, f.Members[1].ID = nil, "4"
			f.Detector.Incident = incident.Snapshot{State: incident.State{ID: f.Detector.Incident.ID}}
		}, true},
	} {
		f := newBusyFixture()
		f.drainM2(report.CachesReset)
		tt.setUp(f)
		r := Build(f.InstanceState)

		isRestart := func(s report.Step) bool { return strings.HasPrefix(s.Text, "Restart the clients") }
		assert.Equal(t, tt.wantRestart, slices.ContainsFunc(r.NextSteps, isRestart), name)
		assert.Equal(t, tt.wantRestart, strings.Contains(r.Monitoring.Clients.Summary, "may keep wrong data"), name)
	}
}

func TestWriteText_ShowsMovedClientsInYellow(t *testing.T) {
	f := newBusyFixture()
	f.drainM2(report.CachesStale)
	var text strings.Builder
	require.NoError(t, WriteText(&text, Build(f.InstanceState), report.TextOptions{Color: true}))
	assert.Contains(t, text.String(), "Clients: \x1b[33mMOVED")
}

// A defragmentation blocks the Status request, so the only member cannot say that it is the leader.
func TestBuild_DoesNotTakeStalledOnlyMemberForLostQuorum(t *testing.T) {
	f := newFixture()
	f.Members = []report.Member{{ID: "1", Name: "m1", Role: report.RoleFollower, Status: report.MemberStalled}}
	r := Build(f.InstanceState)

	assert.False(t, r.HasNotice(report.CodeNoQuorum))
	require.NotEmpty(t, r.NextSteps)
	assert.Contains(t, r.NextSteps[0].Text, "defragmenting")
}

// tieM1AndM2 opens an incident in which m3 is down, and the responses of the others are withheld.
func (f *fixture) tieM1AndM2() {
	f.disconnect("3")
	f.member("3").ClientConnections = nil
	f.open(f.newHistory(tieOf(1, 2)))
	f.Proxy.Majority = &MajorityState{Status: established}
	f.Proxy.Majority.WithheldIDs = []quorum.MemberID{1, 2}
}

func TestBuild_SaysThatWithheldClientsAreNotServed(t *testing.T) {
	f := newBusyFixture()
	f.tieM1AndM2()
	r := Build(f.InstanceState)
	assert.Equal(t, report.SafetyNotServed, r.Monitoring.Clients.Safety)
	assert.Contains(t, r.NextSteps[len(r.NextSteps)-1].Text, "restart Parallax with --wait-for-majority=false")

	f.Installation.PauseFile = "/run/my proxy/paused"
	r = Build(f.InstanceState)
	assert.Equal(t, "mkdir -p '/run/my proxy' && touch '/run/my proxy/paused'", r.NextSteps[len(r.NextSteps)-1].Command)

	f.Proxy.Majority.IsPaused = true
	assert.Equal(t, report.SafetyAtRisk, Build(f.InstanceState).Monitoring.Clients.Safety)
}

func TestBuild_CountsStoppedSuspectAsMissing(t *testing.T) {
	f := newBusyFixture()
	f.tieM1AndM2()
	f.disconnect("1")
	f.member("1").Role = report.RoleFollower
	f.Detector.Scan.BlockedBy = compare.NoSpareVoter.Reason()

	r := Build(f.InstanceState)
	assert.Equal(t, report.SafetyNotServed, r.Monitoring.Clients.Safety)
	assert.NotContains(t, r.Monitoring.Clients.Summary, "wrong data and lose")
	assert.Contains(t, string(report.JSONLine(r)), "1 of 3 voting members responded")
	assert.False(t, r.HasNotice(report.CodeNoSpareVoter), "a second count could contradict the first")
}

func TestBuild_WarnsThatNextSkippedWriteStopsClients(t *testing.T) {
	const warning = "all requests will fail. To avoid that, let Parallax reach m2"
	f := newBusyFixture()
	f.disconnect("2")
	assert.NotContains(t, Build(f.InstanceState).Monitoring.Clients.Summary, warning, "without the wait")

	f.Proxy.Majority = &MajorityState{Status: established}
	assert.Contains(t, Build(f.InstanceState).Monitoring.Clients.Summary, warning)
}
