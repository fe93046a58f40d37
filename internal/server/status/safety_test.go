package status

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// newBusyFixture returns a fixture whose clients use m1 and m3.
func newBusyFixture() *fixture {
	f := newFixture()
	f.Proxy.NumConnections = 62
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

func TestBuild_JudgesClientSafety(t *testing.T) {
	for name, tt := range map[string]struct {
		setUp func(*fixture)
		want  report.ClientSafety
	}{
		"healthy":      {func(*fixture) {}, report.SafetySafe},
		"drained":      {func(f *fixture) { f.drainM2(report.CachesReset) }, report.SafetySafe},
		"stale caches": {func(f *fixture) { f.drainM2(report.CachesStale) }, report.SafetyMoved},
		"not drained":  {(*fixture).divergeM2, report.SafetyAtRisk},
		"no clients":   {func(f *fixture) { f.Proxy.NumConnections = 0 }, report.SafetyNoClients},
		"no endpoint":  {func(f *fixture) { f.Proxy.HasUsableEndpoint = false }, report.SafetyNotServed},
		"no leader":    {func(f *fixture) { f.member("1").Role = report.RoleFollower }, report.SafetyNotServed},
		"paused":       {func(f *fixture) { f.Detector.IsPausedByOperator = true }, report.SafetyUnconfirmed},
		"no shadow":    {func(f *fixture) { f.Detector = nil }, report.SafetyUnconfirmed},
		"no drain":     {func(f *fixture) { f.Proxy.DrainsDivergent = false }, report.SafetyUnconfirmed},
		"no failover":  {func(f *fixture) { f.Routing.LacksFailover = true }, report.SafetyUnconfirmed},
		"no login":     {func(f *fixture) { f.LoginFailure = errors.New("denied") }, report.SafetyUnconfirmed},
		"not compared": {func(f *fixture) { f.member("3").LastVerifiedAt = report.Time{} }, report.SafetyUnconfirmed},
		"in doubt":     {func(f *fixture) { f.Detector.IsInDoubt = true }, report.SafetyUnconfirmed},
		"unknown":      {func(f *fixture) { f.Proxy.NumConnections++ }, report.SafetyUnconfirmed},
		"two voters":   {func(f *fixture) { f.member("2").Role = report.RoleLearner }, report.SafetyUnconfirmed},
		"one route": {func(f *fixture) {
			f.member("2").Routing, f.member("3").Routing = "", ""
		}, report.SafetyUnconfirmed},
		"drained before a restart": {func(f *fixture) {
			f.drainM2(report.CachesReset)
			f.Proxy.Drain = nil
		}, report.SafetyMoved},
		"flag inactive": {func(f *fixture) { f.Proxy.Majority = &MajorityState{} }, report.SafetyUnconfirmed},
	} {
		f := newBusyFixture()
		tt.setUp(f)
		assert.Equal(t, tt.want, Build(f.InstanceState).Monitoring.Clients.Safety, name)
	}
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
	f.Detector.Incident.Suspects, f.Detector.Incident.Divergent, f.Detector.Incident.Findings = nil, nil, nil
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
	for caches, want := range map[report.CacheState]bool{report.CachesStale: true, report.CachesReset: false} {
		f := newBusyFixture()
		f.drainM2(caches)
		isRestart := func(s report.Step) bool { return strings.HasPrefix(s.Text, "Restart the clients") }
		assert.Equal(t, want, slices.ContainsFunc(Build(f.InstanceState).NextSteps, isRestart), caches)
	}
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
