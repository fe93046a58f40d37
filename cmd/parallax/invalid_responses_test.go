package main

import (
	"bytes"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// A responseMutator modifies a response of a fake member in place, and reports
// whether it applied to that response.
type responseMutator func(response any) bool

// mutateRanges returns a responseMutator that applies mutate to every Range
// response that contains at least one key, or to the first such response in a batch.
func mutateRanges(mutate func(*pb.RangeResponse)) responseMutator {
	return func(response any) bool {
		var ranges []*pb.RangeResponse
		switch r := response.(type) {
		case *pb.RangeResponse:
			ranges = append(ranges, r)
		case *pb.TxnResponse:
			for _, op := range r.Responses {
				op.GetResponseRange().Header = r.Header // only this header identifies the member
				ranges = append(ranges, op.GetResponseRange())
			}
		}
		for _, r := range ranges {
			if len(r.Kvs) > 0 {
				mutate(r)
				return true
			}
		}
		return false
	}
}

// mutateHeaders returns a responseMutator that applies mutate to the header of
// every response.
func mutateHeaders(mutate func(*pb.ResponseHeader)) responseMutator {
	return func(response any) bool {
		mutate(response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader())
		return true
	}
}

// invalidResponseMutators produce responses that a real etcd member would never
// send.
var invalidResponseMutators = map[string]responseMutator{
	"wrong member ID": mutateRanges(func(r *pb.RangeResponse) { r.Header.MemberId++ }),
	"random IDs": mutateRanges(func(r *pb.RangeResponse) {
		r.Header.ClusterId, r.Header.MemberId = rand.Uint64(), rand.Uint64()
	}),
	"random revisions":   mutateHeaders(func(h *pb.ResponseHeader) { h.Revision = rand.Int64() }),
	"negative revisions": mutateHeaders(func(h *pb.ResponseHeader) { h.Revision = -h.Revision }),
	"no header": func(response any) bool {
		message := response.(proto.Message).ProtoReflect()
		message.Clear(message.Descriptor().Fields().ByName("header"))
		return true
	},
	"wrong counts": mutateRanges(func(r *pb.RangeResponse) { r.Count += rand.Int64N(9) - 10 }),
	"oversized values": mutateRanges(func(r *pb.RangeResponse) {
		r.Kvs[0].Value = make([]byte, cluster.MaxResponseBytes+1)
	}),
	"10,000 duplicate keys": mutateRanges(func(r *pb.RangeResponse) {
		for range 10_000 {
			r.Kvs = append(r.Kvs, r.Kvs[0])
		}
	}),
	"10,000 members": func(response any) bool {
		r, ok := response.(*pb.MemberListResponse)
		if !ok {
			return false
		}
		for id := range uint64(10_000) {
			r.Members = append(r.Members, &pb.Member{ID: id, ClientURLs: []string{"http://127.0.0.1:1"}})
		}
		return true
	},
	"random status": func(response any) bool {
		r, ok := response.(*pb.StatusResponse)
		if !ok {
			return false
		}
		r.RaftIndex, r.RaftAppliedIndex = rand.Uint64(), rand.Uint64()
		r.RaftTerm, r.Leader = rand.Uint64(), rand.Uint64()
		r.Version = strings.Repeat("9", 1<<20)
		r.Errors = []string{"", "\x00"}
		r.Header.Revision = rand.Int64()
		return true
	},
}

// One member sends many kinds of invalid responses. Parallax must keep running,
// keep its memory bounded, and not report a divergence because of them. It must
// still report a key whose stored revisions are corrupt.
//
// Each kind gets its own process. On a busy host, large responses are slow, and
// the backoff from the member would otherwise grow from one kind to the next.
func TestServe_IgnoresInvalidResponses(t *testing.T) {
	for name, mutate := range invalidResponseMutators {
		t.Run(name, func(t *testing.T) {
			if name == "random status" || name == "10,000 members" {
				testutil.SkipIfShort(t)
			}
			testInvalidResponses(t, mutate)
		})
	}
	t.Run("garbage after valid frames", func(t *testing.T) { testInvalidResponses(t, nil) })
}

// testInvalidResponses applies mutate to the responses of one member. If mutate
// is nil, it appends garbage to them instead.
func testInvalidResponses(t *testing.T, mutate responseMutator) {
	t.Parallel()
	const maxMemoryMiB = 256
	c := startConsistentCluster(t)
	faulty := c.Members[2]
	garbage := startGarbageProxy(t, faulty.Addr())
	p := startServeProcess(t,
		"--endpoints="+strings.Join(append(c.URLs()[:2], garbage.url), ","),
		"--discover-members=false",
		"--shadow-max-reads-per-second=50000", // allows about 1 GiB of responses per second
	)

	restoreFaultyMember := func() {
		faulty.Update(func(m *etcdtest.Member) { m.MutateResponse = nil })
		waitFor(t, "all members to be compared", func() bool {
			metrics := p.scrapeMetrics(t)
			return strings.Contains(metrics, `parallax_unmonitored_members{etcd_cluster="64"} 0`) &&
				countMembersUp(metrics) == 3
		})
	}
	restoreFaultyMember()
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the log of the proxy:\n%.10000s", p.stderr.String())
		}
	})
	// Any earlier, the faulty member could be the only one in rotation, and get the client.
	_, readsMayFail := startBackgroundReads(t, p.clientAddr)

	var numInjected atomic.Int64
	if mutate == nil {
		garbage.injectionCounter.Store(&numInjected)
	} else {
		faulty.Update(func(m *etcdtest.Member) {
			m.MutateResponse = func(response any) {
				// A slow probe causes a gRPC health check, whose response has no header.
				if _, ok := response.(interface{ GetHeader() *pb.ResponseHeader }); ok && mutate(response) {
					numInjected.Add(1)
				}
			}
		})
	}
	waitFor(t, "five invalid responses", func() bool { return numInjected.Load() >= 5 })
	garbage.injectionCounter.Store(nil)

	restoreFaultyMember()
	if events := p.stdout.String(); strings.Contains(events, `"event":"opened"`) {
		t.Fatalf("an invalid response opened an incident: %s", events)
	}
	if used := p.memoryMiB(t); used > maxMemoryMiB {
		t.Errorf("memory use = %.0f MiB, want at most %d", used, maxMemoryMiB)
	}

	// The client may be using the faulty member by now, and then loses its connection to the drain.
	readsMayFail.Store(true)
	corruptRevisions := mutateRanges(func(r *pb.RangeResponse) {
		for _, kv := range r.Kvs {
			kv.ModRevision, kv.CreateRevision, kv.Version = 1<<60, 1<<61, -1
		}
	})
	faulty.Update(func(m *etcdtest.Member) { m.MutateResponse = func(response any) { corruptRevisions(response) } })
	p.stdout.WaitFor(t, `"/k/`)
}

// A garbageProxy is a TCP proxy in front of a member that can append random
// bytes to each chunk of data that the member sends.
type garbageProxy struct {
	url string

	// injectionCounter enables the injection of garbage while it is not nil,
	// and is incremented for each injection.
	injectionCounter atomic.Pointer[atomic.Int64]
}

func startGarbageProxy(t *testing.T, memberAddr string) *garbageProxy {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	p := &garbageProxy{url: "http://" + listener.Addr().String()}
	var wg sync.WaitGroup
	t.Cleanup(func() {
		_ = listener.Close()
		wg.Wait()
	})

	wg.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			member, err := net.Dial("tcp", memberAddr)
			if err != nil {
				_ = client.Close()
				continue
			}
			wg.Go(func() {
				_, _ = io.Copy(member, client)
				_ = member.Close()
			})
			wg.Go(func() {
				_, _ = io.Copy(&garbageWriter{dest: client, proxy: p}, member)
				_ = client.Close()
			})
		}
	})
	return p
}

// A garbageWriter appends random bytes to each write while its proxy has
// injection enabled.
type garbageWriter struct {
	dest  io.Writer
	proxy *garbageProxy
}

func (w *garbageWriter) Write(b []byte) (int, error) {
	counter := w.proxy.injectionCounter.Load()
	if counter == nil {
		return w.dest.Write(b)
	}
	counter.Add(1)
	garbage := bytes.Repeat([]byte{byte(rand.IntN(256)), byte(rand.IntN(256)), byte(rand.IntN(256))}, 20_000)
	if _, err := w.dest.Write(append(bytes.Clone(b), garbage...)); err != nil {
		return 0, err
	}
	return len(b), nil
}
