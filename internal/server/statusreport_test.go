package server

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func TestStatus_ShowsWhatHappensToClients(t *testing.T) {
	t.Parallel()
	member := etcdtest.Start(t, 1, 10).Members[0]
	s := newIdleProxy(t, "--endpoints="+member.URL, "--wait-for-majority", "--listen-admin-urls=")
	stop := runInBackground(t, s)

	waitFor(t, "the member to be usable", func() bool { return s.proxyState("").HasUsableEndpoint })
	assert.Zero(t, s.proxyState("").Majority.UntappedAt)
	servetest.HTTPGet(t, "http://"+s.clientListeners[0].Addr().String()+"/metrics")
	assert.Zero(t, s.proxyState("").Majority.UntappedAt, "HTTP/1.1 is decoded")

	client, err := net.Dial("tcp", s.clientListeners[0].Addr().String())
	require.NoError(t, err)
	defer client.Close()
	_, err = io.WriteString(client, "SSH-2.0-OpenSSH\r\n\r\n")
	require.NoError(t, err)
	waitFor(t, "the client of another protocol to count as unprotected", func() bool {
		return !s.proxyState("").Majority.UntappedAt.IsZero()
	})

	s.detectorConfig().OnResetFailure(proxy.Client{CommonName: "curl"})
	assert.Len(t, s.proxyState("").Drain.NotReset, 1)

	s.failovers.observe(time.Now(), routing.Decision{Exclusions: []routing.Exclusion{{
		Endpoint: member.Endpoint(), Status: routing.EndpointStatus{MemberID: member.ID},
		Reason: routing.ReasonUnhealthy, Action: endpoint.Close,
	}}})
	assert.NotEmpty(t, s.proxyState("").Failovers)

	require.NoError(t, s.checkNotShuttingDown())
	stop()
	require.Error(t, s.checkNotShuttingDown())
}

func TestStatus_SaysStartingUntilAttemptFails(t *testing.T) {
	t.Parallel()
	c := etcdtest.Start(t, 1, 10)
	c.Members[0].Stop()
	s := newIdleProxy(t, "--endpoints="+c.URLs()[0], "--listen-admin-urls=")
	assert.False(t, s.statusReport(false).HasNotice(report.CodeKeysHidden), "there is no key to hide")
	r := s.statusReport(true)
	assert.Equal(t, report.StatusInconclusive, r.Status)
	assert.Equal(t, "Parallax is starting", r.Summary)
	require.Len(t, r.NextSteps, 1)
	assert.NotContains(t, r.NextSteps[0].Text, "--endpoints")

	runInBackground(t, s)
	waitFor(t, "the failure to be reported", func() bool {
		return s.statusReport(true).Summary == "Parallax cannot reach the cluster"
	})
}

func TestStatus_CountsClientsAndRequests(t *testing.T) {
	t.Parallel()
	c := etcdtest.Start(t, 3, 10)
	s := newIdleProxy(t, "--endpoints="+c.URLs()[0], "--listen-admin-urls=", "--drain-divergent=false")
	assert.True(t, s.statusReport(true).HasNotice(report.CodeNotReady))
	runInBackground(t, s)

	kv := servetest.NewKVClient(t, s.clientListeners[0].Addr().String())
	var r *report.Report
	waitFor(t, "the member to be in rotation with one client", func() bool {
		servingMemberID(t, kv)
		r = s.statusReport(true)
		m := r.Member("1")
		return len(r.Members) == 3 && m.Routing == report.RoutingInRotation && *m.ClientConnections == 1
	})
	assert.Empty(t, r.Member("2").Routing, "no route leads to a discovered member")
	assert.Equal(t, "64", r.Cluster.ID)
	assert.NotZero(t, s.proxyState("").Admission)
	waitFor(t, "the request to be counted", func() bool {
		return s.proxyState("").RelayedCalls > 0 && s.readTotals().requests > 0
	})

	c.Members[0].Update(func(m *etcdtest.Member) { m.Revision = 11 })
	waitFor(t, "the revision to be refreshed", func() bool {
		s.refreshRevisions(t.Context(), r)
		return r.Member("1").Revision == 11
	})
}

func TestStatus_LeavesFreezingOfExposureToServer(t *testing.T) {
	t.Parallel()
	member := etcdtest.Start(t, 1, 10).Members[0]
	s := newIdleProxy(t, "--endpoints="+member.URL, "--listen-admin-urls=", "--scan-interval=0")
	const removedMember = 4
	s.divergenceDetector.Incident().Restore(
		incident.State{ID: "open", ClusterID: 100, Suspects: []quorum.MemberID{removedMember}})

	s.statusReport(true)
	assert.Nil(t, s.proxyState("open").Majority.Exposure, "reading the status has frozen the exposure")

	runInBackground(t, s)
	waitFor(t, "the exposure to be frozen", func() bool { return s.proxyState("open").Majority.Exposure != nil })
}

// An unprotected write between the end of an incident and the next probe must not count against it.
func TestServer_UpdatesExposureWithoutProbeWhenIncidentCloses(t *testing.T) {
	for _, closing := range []incident.EventType{incident.Resolved, incident.Abandoned} {
		synctest.Test(t, func(t *testing.T) {
			s := newIdleProxy(t, unusedEndpointFlag)
			s.divergenceDetector.Incident().Restore(incident.State{ID: "a", ClusterID: 100})
			go s.exposure.Run(t.Context())

			s.detectorConfig().OnEvent(incident.Event{Type: closing})
			synctest.Wait()
			assert.NotNil(t, s.exposure.Frozen(), closing)
		})
	}
}
