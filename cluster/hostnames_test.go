package cluster_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A namedMember is a tracker whose only endpoint is a host name for one member.
type namedMember struct {
	*cluster.Tracker
	log        testutil.LogBuffer
	endpoint   endpoint.Endpoint
	address    netip.Addr // of the member
	answer     atomic.Pointer[[]string]
	numLookups atomic.Int64
	numDials   atomic.Int64
}

// addressedConn gives an in-memory connection the remote address of a TCP connection.
type addressedConn struct {
	net.Conn
	remote net.Addr
}

func (c addressedConn) RemoteAddr() net.Addr { return c.remote }

func startNamedMember(t *testing.T) (*namedMember, *etcdtest.Member) {
	fake := etcdtest.Start(t, 1, 7).Members[0]
	address := netip.MustParseAddrPort(fake.Addr())
	m := &namedMember{endpoint: endpoint.Endpoint{Scheme: "http", Address: "etcd.test:2379"}, address: address.Addr()}
	m.answer.Store(&[]string{m.address.String()})

	m.Tracker = newTracker(cluster.Config{
		Endpoints: []endpoint.Endpoint{m.endpoint},
		Logger:    m.log.Logger(),
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			m.numDials.Add(1)
			conn, err := etcdtest.Dial(ctx, network, fake.Addr())
			return addressedConn{conn, net.TCPAddrFromAddrPort(address)}, err
		},
		LookupHost: func(context.Context, string) ([]string, error) {
			m.numLookups.Add(1)
			if answer := *m.answer.Load(); answer != nil {
				return answer, nil
			}
			return nil, errors.New("the nameserver does not respond")
		},
	})
	runUntilCleanup(t, m.Tracker)
	m.answerFor(time.Second, m.address.String())
	return m, fake
}

// answerFor lets simulated time pass while the name resolves to the addresses. Without any address,
// the lookups fail.
func (m *namedMember) answerFor(d time.Duration, addresses ...string) {
	m.answer.Store(&addresses)
	time.Sleep(d)
	synctest.Wait()
}

func TestMovedNames_NeedsSeveralAnswersWithoutProbedAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _ := startNamedMember(t)
		m.answerFor(time.Minute, "127.0.0.99")
		assert.Empty(t, m.MovedNames())

		m.answerFor(time.Minute, "127.0.0.99")
		want := cluster.MovedName{Endpoint: m.endpoint, Probed: m.address, Resolved: []string{"127.0.0.99"}}
		assert.Equal(t, []cluster.MovedName{want}, m.MovedNames())
		assert.Equal(t, m.address, m.RoutingDecision().ProbedAddresses[m.endpoint])
		assert.Equal(t, 1, m.log.Count("no longer resolves"))
		assert.EqualValues(t, 4, m.numLookups.Load())

		m.answerFor(time.Minute, "127.0.0.99", m.address.String())
		assert.Empty(t, m.MovedNames())
		assert.Equal(t, 1, m.log.Count("in use again"))
	})
}

func TestMovedNames_IgnoresFailedLookups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _ := startNamedMember(t)
		m.answerFor(2 * time.Minute)
		assert.Empty(t, m.MovedNames())

		m.answerFor(2*time.Minute, "127.0.0.99")
		m.answerFor(2 * time.Minute)
		assert.Len(t, m.MovedNames(), 1)
	})
}

func TestMovedNames_EndsWithOldServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, fake := startNamedMember(t)
		m.answerFor(2*time.Minute, "127.0.0.99")
		require.Len(t, m.MovedNames(), 1)

		fake.Stop()
		synctest.Wait()
		assert.Empty(t, m.MovedNames())
		assert.Empty(t, m.RoutingDecision().ProbedAddresses)

		before := m.numLookups.Load()
		m.answerFor(30*time.Second, "127.0.0.99")
		assert.Equal(t, before, m.numLookups.Load(), "there is no address to compare an answer with")
	})
}

func TestMovedNames_StaysWithOldServerDuringDefragmentation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, fake := startNamedMember(t)
		m.answerFor(time.Minute, "127.0.0.99")
		conn := connAt(m.Tracker, m.endpoint)

		fake.Update(func(fake *etcdtest.Member) { fake.HangStatus = true })
		m.answerFor(time.Minute, "127.0.0.99")
		assert.True(t, conn.Alive())
	})
}

func TestMovedNames_LeavesForeignServerWhenNameMovesBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, fake := startNamedMember(t)
		fake.Update(func(fake *etcdtest.Member) { fake.ClusterID, fake.Revision = 999, 1 })
		m.answerFor(time.Minute, m.address.String())
		require.Equal(t, cluster.CauseForeignCluster, m.EndpointProblem(m.endpoint).Cause)

		before := m.numDials.Load()
		m.answerFor(time.Minute, "127.0.0.99")
		assert.Greater(t, m.numDials.Load(), before)
	})
}

// A Pod can get the old address of another Pod while DNS is stale.
func TestMovedNames_LeavesMemberIfOnlyAnotherMemberAdvertisesName(t *testing.T) {
	name := []string{"http://etcd.test:2379"}
	for _, ownURLs := range [][]string{name, nil} {
		synctest.Test(t, func(t *testing.T) {
			m, fake := startNamedMember(t)
			fake.Update(func(fake *etcdtest.Member) {
				fake.MemberListOverride = []*pb.Member{{ID: 1, ClientURLs: ownURLs}, {ID: 2, ClientURLs: name}}
			})
			conn := connAt(m.Tracker, m.endpoint)
			m.answerFor(30*time.Second, "127.0.0.99")
			assert.Equal(t, ownURLs != nil, conn.Alive(), "the member advertises %v", ownURLs)
		})
	}
}

func TestMovedNames_LeavesOldServerAfterTenSecondsOfSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, fake := startNamedMember(t)
		m.answerFor(time.Minute, "127.0.0.99")
		conn := connAt(m.Tracker, m.endpoint)

		fake.Update(func(fake *etcdtest.Member) { fake.MutateResponse = func(any) { <-t.Context().Done() } })
		m.answerFor(9*time.Second, "127.0.0.99")
		assert.True(t, conn.Alive())
		m.answerFor(3*time.Second, "127.0.0.99")
		assert.False(t, conn.Alive())

		fake.Update(func(fake *etcdtest.Member) { fake.MutateResponse = nil })
		m.answerFor(30*time.Second, "127.0.0.99")
		assert.Empty(t, m.MovedNames(), "the earlier lookups were for the old connection")
	})
}
