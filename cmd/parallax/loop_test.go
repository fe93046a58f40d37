package main

import (
	"io"
	"math/rand/v2"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// triedPorts keeps freePort from returning a port twice before it is in use.
var triedPorts sync.Map

// freePort returns an unused port for an instance whose address must be known
// before it starts. The port is below the kernel's ephemeral range, so that a
// test that listens on port 0 cannot take it in the meantime.
func freePort(t *testing.T) string {
	t.Helper()
	for range 100 {
		port := strconv.Itoa(20_000 + rand.IntN(12_000))
		if _, wasTried := triedPorts.LoadOrStore(port, true); wasTried {
			continue
		}
		// A trial listener could be kept open by a child process that is being forked.
		conn, err := net.Dial("tcp", "127.0.0.1:"+port)
		if err != nil {
			return port
		}
		_ = conn.Close()
	}
	t.Fatal("no port is free")
	return ""
}

// startServeProcessOnPort is like startServeProcess, but accepts clients on the
// given loopback port.
func startServeProcessOnPort(t *testing.T, port string, args ...string) serveProcess {
	t.Helper()
	return startServeProcess(t, append([]string{"--listen-client-urls=http://127.0.0.1:" + port}, args...)...)
}

var rejectedConnsPattern = regexp.MustCompile(`(?m)^parallax_proxy_connections_rejected_total\{.*\} (\S+)$`)

// rejectedConns returns the number of client connections that the proxy has
// rejected, for any reason.
func (p serveProcess) rejectedConns(t *testing.T) int {
	t.Helper()
	total := 0
	for _, match := range rejectedConnsPattern.FindAllStringSubmatch(p.scrapeMetrics(t), -1) {
		n, err := strconv.ParseFloat(match[1], 64)
		require.NoError(t, err)
		total += int(n)
	}
	return total
}

// countLoopWarnings returns how often the processes have logged a forwarding
// loop. If two instances point at each other, only one of them may log it,
// because that instance then breaks the loop for both.
func countLoopWarnings(processes ...serveProcess) int {
	total := 0
	for _, p := range processes {
		total += strings.Count(p.stderr.String(), "the endpoint points back to this")
	}
	return total
}

// An endpoint that points back at the proxy must be detected. Otherwise each
// client would cause an endless chain of connections that outlives the client.
func TestServe_BreaksForwardingLoops(t *testing.T) {
	t.Parallel()
	const (
		numRequests      = 20
		maxRejectedConns = 500
		observeFor       = 2 * time.Second
	)
	for name, start := range map[string]func(t *testing.T, portA, portB string) []serveProcess{
		"own port under a different address": func(t *testing.T, port, _ string) []serveProcess {
			return []serveProcess{startServeProcessOnPort(t, port, "--endpoints=http://0.0.0.0:"+port)}
		},
		"own port with the shadow disabled": func(t *testing.T, port, _ string) []serveProcess {
			return []serveProcess{
				startServeProcessOnPort(t, port, "--endpoints=http://0.0.0.0:"+port, "--shadow=false"),
			}
		},
		"own http port as an https endpoint": func(t *testing.T, port, _ string) []serveProcess {
			return []serveProcess{startServeProcessOnPort(t, port, "--endpoints=https://0.0.0.0:"+port)}
		},
		"two instances that point at each other": func(t *testing.T, portA, portB string) []serveProcess {
			downMember := "http://127.0.0.1:" + freePort(t)
			return []serveProcess{
				startServeProcessOnPort(t, portA, "--endpoints=http://127.0.0.1:"+portB+","+downMember),
				startServeProcessOnPort(t, portB, "--endpoints=http://127.0.0.1:"+portA+","+downMember),
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			processes := start(t, freePort(t), freePort(t))
			sendRequest := func() {
				conn, err := net.Dial("tcp", processes[0].clientAddr)
				require.NoError(t, err)
				defer conn.Close()
				_, _ = io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
				_ = conn.SetReadDeadline(time.Now().Add(10 * time.Second))
				if n, err := conn.Read(make([]byte, 1)); n != 0 || err == nil {
					t.Errorf("Read() = %d, %v; want an error because no member is reachable", n, err)
				}
			}

			sendRequest()
			waitFor(t, "the loop to be logged", func() bool { return countLoopWarnings(processes...) > 0 })
			for range numRequests {
				sendRequest()
			}

			time.Sleep(observeFor) // a loop would keep opening connections
			for _, p := range processes {
				if n := p.rejectedConns(t); n > maxRejectedConns {
					t.Errorf("%d connections were rejected for only %d clients", n, numRequests+1)
				}
			}
			if n := countLoopWarnings(processes...); n > len(processes) {
				t.Errorf("the loop was logged %d times, want at most %d", n, len(processes))
			}
		})
	}
}

// Another Parallax instance whose member is up is a valid endpoint. It must
// become usable again after an outage of all members has caused a loop.
func TestServe_RoutesThroughAnotherInstance(t *testing.T) {
	c := etcdtest.Start(t, 1, 10)
	portA, portB := freePort(t), freePort(t)
	first := startServeProcessOnPort(t, portA, "--endpoints=http://127.0.0.1:"+freePort(t)+",http://127.0.0.1:"+portB)
	second := startServeProcessOnPort(t, portB, "--endpoints="+c.URLs()[0]+",http://127.0.0.1:"+portA)
	readThroughFirst := func() error {
		kv := servetest.NewKVClient(t, first.clientAddr)
		_, err := kv.Range(t.Context(), newReadRequest("a"), grpc.WaitForReady(true))
		return err
	}
	require.NoError(t, readThroughFirst())

	c.Members[0].Stop()
	waitFor(t, "the loop to be logged", func() bool { return countLoopWarnings(first, second) > 0 })

	// A connection may still enter the loop and be rejected, so retry.
	c.Members[0].Listen(t, c.Members[0].Addr())
	waitFor(t, "a client to be served", func() bool { return readThroughFirst() == nil })
	first.waitUntilReady(t)
}

// Some members advertise the proxy as their client URL, so that clients
// discover it. The shadow must not read such a member through the proxy, must
// not report keys as consistent without it, and must not count its own reads as
// client traffic.
func TestServe_SkipsMemberThatAdvertisesProxyAddress(t *testing.T) {
	c := startConsistentCluster(t)
	setMemberList := func(extra ...*pb.Member) {
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.MemberListOverride = append([]*pb.Member{
					{ID: 1, ClientURLs: []string{c.Members[0].URL}},
					{ID: 2, ClientURLs: []string{c.Members[1].URL}},
				}, extra...)
			})
		}
	}

	// Hide the third member at first, or Parallax would learn its real address
	// and keep using that.
	setMemberList()
	divergenceLog, clientAddr, adminAddr := startServer(t, "--endpoints="+strings.Join(c.URLs()[:2], ","))
	setMemberList(&pb.Member{ID: 3, ClientURLs: []string{"http://" + clientAddr}})

	sumSeries := func(prefix string, labels ...string) (sum float64) {
		_, metrics := servetest.HTTPGet(t, "http://"+adminAddr+"/metrics")
		for line := range strings.Lines(metrics) {
			lacksLabel := func(label string) bool { return !strings.Contains(line, label) }
			if strings.HasPrefix(line, prefix) && !slices.ContainsFunc(labels, lacksLabel) {
				value, _ := strconv.ParseFloat(strings.Fields(line)[1], 64)
				sum += value
			}
		}
		return sum
	}
	waitFor(t, "one member to be skipped", func() bool { return sumSeries("parallax_unmonitored_members") == 1 })

	observedReads := func() float64 { return sumSeries("parallax_shadow_client_requests_total", `operation="read"`) }
	const inconclusiveChecks = `parallax_shadow_comparisons_total` +
		`{reason="unreachable",trigger="write",verdict="inconclusive"`
	clientReads, _ := startBackgroundReads(t, clientAddr)
	kv := servetest.NewKVClient(t, clientAddr)
	waitFor(t, "keys to be checked", func() bool {
		// Without the third voter, only the keys that clients write are compared.
		_, _ = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("/written")})
		return observedReads() > 50 && sumSeries(inconclusiveChecks) > 20
	})

	// One read may be in flight.
	if observed, sent := observedReads(), float64(clientReads.Load()); observed > sent+1 {
		t.Errorf("the shadow observed %v reads, but the client sent only %v", observed, sent)
	}
	if events := divergenceLog.String(); strings.Contains(events, `"event":"opened"`) {
		t.Errorf("an incident was opened for a consistent cluster: %s", events)
	}
}
