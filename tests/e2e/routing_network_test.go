package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestNetwork_ClientRecoversFromDroppedConnection starts a firewall that admits only
// connections whose start it has seen. The client of Parallax sends no keepalives, and
// there is no other member to move it to. Unless Parallax gives up on unacknowledged
// data, the read therefore hangs for the 15 minutes in which Linux retransmits.
func TestNetwork_ClientRecoversFromDroppedConnection(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "nft")
	if !harness.InOwnNetwork(t) {
		return
	}
	env := harness.Start(t, harness.Options{Cluster: cluster.Options{Size: 1}})
	m := env.Cluster.Members[0]
	clients := map[string]*clientv3.Client{
		"through Parallax":          connectWithKeepalive(t, env.Parallax.ClientURL, nil, 0),
		"directly, with keepalives": connectWithKeepalive(t, m.ClientURL, nil, apiserverKeepalive),
	}

	mustRun(t, "nft", fmt.Sprintf(`table ip firewall {
		chain input {
			type filter hook input priority 0
			tcp flags == syn ct mark set 1
			tcp dport %[1]d ct mark 0 drop
			tcp sport %[1]d ct mark 0 drop
		}
	}`, clientAddress(m).Port()))

	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	var reads sync.WaitGroup
	for route, client := range clients {
		reads.Go(func() {
			startedAt := time.Now()
			if _, err := client.Get(ctx, "/k", clientv3.WithSerializable()); err != nil {
				t.Errorf("read %s: %v", route, err)
			}
			t.Logf("read %s: took %v", route, time.Since(startedAt))
		})
	}
	reads.Wait()
}

// TCP_USER_TIMEOUT overrides the number of keepalive probes, so one lost probe can end an idle
// connection. A direct gRPC client sends no such probe for hours, and neither may the proxy.
func TestNetwork_IdleWatchSurvivesLostPackets(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "nft")
	if !harness.InOwnNetwork(t) {
		return
	}
	env := harness.Start(t, harness.Options{Cluster: cluster.Options{Size: 1}})
	m := env.Cluster.Members[0]
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()

	watches := map[string]pb.Watch_WatchClient{}
	for route, url := range map[string]string{"through Parallax": env.Parallax.ClientURL, "directly": m.ClientURL} {
		client := connectWithKeepalive(t, url, nil, 0)
		_, err := client.Put(ctx, "/large", strings.Repeat("v", 1_100_000)) // marks the connection, see below
		require.NoError(t, err)

		// Unlike clientv3's watcher, the plain stream does not resume by itself.
		watches[route], err = pb.NewWatchClient(client.ActiveConnection()).Watch(ctx)
		require.NoError(t, err)
		require.NoError(t, watches[route].Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("/watched")},
		}}))
		_, err = watches[route].Recv()
		require.NoError(t, err)
	}

	// Only the two connections that have sent a megabyte lose packets. The probes are not affected.
	idleConn := regexp.MustCompile(`:(\d+) +\S+ .* bytes_sent:\d{7,} .* lastrcv:\d{4,}`)
	var matches [][]string
	harness.Eventually(t, "both connections to be idle for a second", func() bool {
		out, err := exec.Command("ss", "-HOtni", fmt.Sprint("dport = :", clientAddress(m).Port())).Output()
		require.NoError(t, err)
		matches = idleConn.FindAllStringSubmatch(string(out), -1)
		return len(matches) == 2
	})
	mustRun(t, "nft", fmt.Sprintf(`table ip loss {
		chain input {
			type filter hook input priority 0
			tcp sport { %[1]s, %[2]s } drop
			tcp dport { %[1]s, %[2]s } drop
		}
	}`, matches[0][1], matches[1][1]))
	wait.Sleep(ctx, 35*time.Second) // longer than two of Go's default keepalive intervals
	mustRun(t, "nft", "delete table ip loss")

	_, err := connectWithKeepalive(t, m.ClientURL, nil, 0).Put(ctx, "/watched", "v")
	require.NoError(t, err)
	for route, watch := range watches {
		response, err := watch.Recv()
		require.NoError(t, err, route)
		require.Len(t, response.Events, 1, route)
	}
}

// TestNetwork_WritesToPausedMember shows the price of TCP_USER_TIMEOUT, which also ends a
// connection whose receive window stays closed. A write that fits into the window must
// outlast the pause. A larger one may fail, but its client must recover.
func TestNetwork_WritesToPausedMember(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	const small, large, pause = 1000, 1_000_000, 20 * time.Second
	// With TLS, etcd's initial HTTP/2 window is larger than that of TCP.
	env := harness.Start(t, harness.Options{Cluster: cluster.Options{Size: 1, TLS: true}})
	m, proxyURL, tlsConfig := env.Cluster.Members[0], env.Parallax.ClientURL, env.Cluster.ClientTLS()
	cases := []struct {
		route  string
		size   int
		client *clientv3.Client
	}{
		{"through Parallax", small, connectWithKeepalive(t, proxyURL, nil, 0)},
		{"through Parallax", large, connectWithKeepalive(t, proxyURL, nil, 0)},
		{"directly", large, connectWithKeepalive(t, m.ClientURL, tlsConfig, 0)},
		{"directly, with keepalives", large, connectWithKeepalive(t, m.ClientURL, tlsConfig, apiserverKeepalive)},
	}

	require.NoError(t, m.Pause())
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	var writes sync.WaitGroup
	defer writes.Wait()
	for _, tc := range cases {
		writes.Go(func() {
			startedAt := time.Now()
			_, err := tc.client.Put(ctx, "/k", strings.Repeat("v", tc.size))
			t.Logf("put %d bytes %s: took %v, error: %v", tc.size, tc.route, time.Since(startedAt), err)
			if err != nil && tc.size == small {
				t.Errorf("the small write failed: %v", err)
			}
			if _, err := tc.client.Get(ctx, "/k"); err != nil {
				t.Errorf("read %s after the write: %v", tc.route, err)
			}
		})
	}
	wait.Sleep(ctx, pause)
	require.NoError(t, m.Resume())
}

// TestNetwork_SilentNameserverHarmsNoClient makes every lookup of a member take five
// seconds, which is longer than Parallax waits for a connection or a probe.
func TestNetwork_SilentNameserverHarmsNoClient(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) {
		return
	}
	var endpoints []string
	c := cluster.StartT(t, cluster.Options{
		ElectionTimeout: patientElectionTimeout,
		Prepare: func(m *cluster.Member) error {
			url := fmt.Sprintf("http://%s.etcd.test:%d", m.Name, clientAddress(m).Port())
			m.Flags = []string{"--advertise-client-urls=" + url}
			endpoints = append(endpoints, url)
			return nil
		},
	})
	populateKeys(t, c, "/first/", 1, 1)
	startNameservers(t, clientAddress(c.Members[0]).Addr())

	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, SkipReadyWait: true})
	harness.Eventually(t, "Parallax to listen", func() bool {
		conn, err := net.Dial("tcp", strings.TrimPrefix(p.ClientURL, "http://"))
		return err == nil && conn.Close() == nil
	})
	// Unlike a gRPC client, this one does not retry by itself, so it shows if the proxy gives up on
	// the lookup.
	startedAt := time.Now()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: harness.RequestTimeout}
	if resp, err := client.Get(p.ClientURL + "/version"); err == nil {
		require.NoError(t, resp.Body.Close())
		require.Equal(t, http.StatusOK, resp.StatusCode)
	} else {
		// The probes fail until the lookups end. If one member's probes recover well before the
		// others', the client can be drained from a member that it has just reached. See "A slow
		// nameserver" in docs/limitations.md.
		t.Logf("the first request failed: %v", err)
		harness.Eventually(t, "a drain to explain the failure", func() bool {
			return harness.SumMetric(t, p, "parallax_proxy_connections_drained_total") == 1
		})
		harness.HTTPGet(t, p.ClientURL+"/version", nil)
	}
	t.Logf("the first client waited for %v", time.Since(startedAt))

	harness.WaitForMembers(t, p, len(c.Members))
	harness.Eventually(t, "the status to be consistent", func() bool { return hasVerifiedAllKeys(t, p) })
	waitForEvenRouting(t, p, len(c.Members))

	const leaseTTL = 10 * time.Second
	m := pickFollower(t, c)
	var l *load.Conditional
	harness.Eventually(t, "a lease to be renewed through "+m.Name, func() bool {
		if l != nil {
			l.Stop()
		}
		l = startLoad(t, p, c.OtherMembers(m)[0], load.ConditionalOptions{Clients: 6, Leases: 6, LeaseTTL: leaseTTL})
		return l.IsConnectedTo(t.Context(), m.ID)
	})
	require.NoError(t, m.Kill())
	require.NoError(t, m.Launch(t.Context()))
	wait.Sleep(t.Context(), leaseTTL+time.Second) // a lease that is no longer renewed expires meanwhile
	if harm := finishLoad(t, l); harm.LostLeases > 0 {
		t.Errorf("%d leases are lost", harm.LostLeases)
	}
	waitForEvenRouting(t, p, len(c.Members))
}

func mustRun(t *testing.T, program string, args ...string) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	require.NoError(t, err, "%s\n%s", program, out)
	if len(out) > 0 {
		t.Logf("%s", out)
	}
}

func clientAddress(m *cluster.Member) netip.AddrPort {
	return netip.MustParseAddrPort(strings.TrimPrefix(m.ClientURL, "http://"))
}

// apiserverKeepalive is the interval of kube-apiserver's gRPC keepalives.
const apiserverKeepalive = 30 * time.Second

// connectWithKeepalive returns a client that has completed a request. Unless interval is
// zero, it has kube-apiserver's keepalive timeout, which gRPC also sets as TCP_USER_TIMEOUT.
func connectWithKeepalive(t *testing.T, url string, tlsConfig *tls.Config, interval time.Duration) *clientv3.Client {
	t.Helper()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{url}, TLS: tlsConfig, Logger: zap.NewNop(),
		DialKeepAliveTime: interval, DialKeepAliveTimeout: 10 * time.Second,
	})
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	harness.Eventually(t, "a response from "+url, func() bool {
		_, err := servingMemberID(t.Context(), client)
		return err == nil
	})
	return client
}

// startNameservers configures two nameservers. The first never responds, and the second
// resolves every name to ip. The test must run in [harness.InOwnNetwork].
func startNameservers(t *testing.T, ip netip.Addr) {
	t.Helper()
	silent, silentErr := net.ListenPacket("udp", "127.0.0.2:53")
	working, workingErr := net.ListenPacket("udp", "127.0.0.3:53")
	require.NoError(t, silentErr)
	require.NoError(t, workingErr)
	var server sync.WaitGroup
	server.Go(func() {
		serveDNS(working, func(dnsmessage.Question) ([]netip.Addr, bool) { return []netip.Addr{ip}, true })
	})
	t.Cleanup(func() {
		require.NoError(t, errors.Join(silent.Close(), working.Close()))
		server.Wait()
	})
	mountResolvConf(t, "nameserver 127.0.0.2\nnameserver 127.0.0.3\n")
}

// mountResolvConf covers /etc/resolv.conf. The test must run in [harness.InOwnNetwork].
func mountResolvConf(t *testing.T, content string) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "resolv.conf")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o644))
	require.NoError(t, syscall.Mount(path, "/etc/resolv.conf", "", syscall.MS_BIND, ""))
}

// serveDNS answers queries until conn is closed. An answer has those addresses from resolve
// that are of the requested family. If resolve returns false, the query is dropped.
func serveDNS(conn net.PacketConn, resolve func(dnsmessage.Question) ([]netip.Addr, bool)) {
	buf := make([]byte, 1500)
	for {
		n, from, err := conn.ReadFrom(buf)
		if err != nil {
			return
		}
		var msg dnsmessage.Message
		if msg.Unpack(buf[:n]) != nil || len(msg.Questions) != 1 {
			continue
		}
		q := msg.Questions[0]
		ips, ok := resolve(q)
		if !ok {
			continue
		}

		msg.Response, msg.Authoritative = true, true
		for _, ip := range ips {
			answer := dnsmessage.Resource{Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}}
			switch {
			case q.Type == dnsmessage.TypeA && ip.Is4():
				answer.Body = &dnsmessage.AResource{A: ip.As4()}
			case q.Type == dnsmessage.TypeAAAA && ip.Is6():
				answer.Body = &dnsmessage.AAAAResource{AAAA: ip.As16()}
			default:
				continue
			}
			msg.Answers = append(msg.Answers, answer)
		}
		if response, err := msg.Pack(); err == nil {
			_, _ = conn.WriteTo(response, from)
		}
	}
}
