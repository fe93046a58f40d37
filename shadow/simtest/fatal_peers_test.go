package simtest

// With --wait-for-majority, two components repeat a client's read: verification and the sampler.
// These tests make sure that they do not each crash a peer with the same record.

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	// msgBothPeersCrashed is the failure that TestMutants searches for.
	msgBothPeersCrashed = "both peers crashed"

	// A peer needs slowExit to close its connections, and may be held up for hiccup before it reads
	// the record. The sum is below the 200 ms after which verification sends a hedged request to the
	// other peer, which would crash that peer too.
	slowExit = 120 * time.Millisecond
	hiccup   = 60 * time.Millisecond

	numIntactKeys = 50
)

// deliveries lists the ways in which a client of m can receive the record of targetKey. Each
// function reports whether the client got a response.
var deliveries = []struct {
	name string
	// withKeys writes any further keys that receive needs.
	withKeys func(*harness)
	receive  func(c *client, m *Member) bool
}{
	{name: "get", receive: func(c *client, m *Member) bool { return c.sendRange(m, getRequest(targetKey)) != nil }},
	{name: "list", receive: func(c *client, m *Member) bool { return c.sendRange(m, listRequest()) != nil }},
	{name: "txn", receive: func(c *client, m *Member) bool {
		// The comparison fails, so the transaction returns the record.
		req := conditionalPut([]byte(targetKey), nil, farFutureRevision)
		return c.invoke(m, pb.KV_Txn_FullMethodName, req, &pb.TxnResponse{}) == nil
	}},
	{name: "watch", receive: func(c *client, m *Member) bool {
		// The watch starts at an old revision, and so replays the writes of the listed keys.
		list := c.h.rangeDirectly(m, listRequest())
		resp := &pb.WatchResponse{Header: list.GetHeader()}
		for _, kv := range list.GetKvs() {
			resp.Events = append(resp.Events, &mvccpb.Event{Kv: kv})
		}
		return c.receiveInChunks(m, pb.Watch_Watch_FullMethodName, &pb.WatchRequest{}, resp)
	}},
	{
		// Verification reads this list in three parts. It starts on the part with the record while
		// the rest is still arriving, and before the sampler has seen the end of the call. The
		// sampler picks four keys from the first 64 KiB, which hold exactly four.
		name: "large list",
		withKeys: func(h *harness) {
			h.putKeysDirectly("/pods/large-", 12, strings.Repeat("v", 100<<10))
		},
		receive: func(c *client, m *Member) bool {
			return c.receiveInChunks(m, pb.KV_Range_FullMethodName, listRequest(), c.h.rangeDirectly(m, listRequest()))
		},
	},
}

// hiccups lists what can happen to the peers just before the client receives the record from m.
// preferred is the peer that verification asks first.
var hiccups = []struct {
	name  string
	begin func(h *harness, m, preferred *Member)
}{
	{"no hiccup", func(*harness, *Member, *Member) {}},
	{"preferred peer pauses", func(_ *harness, _, preferred *Member) {
		preferred.SetPaused(true)
		time.AfterFunc(hiccup, func() { preferred.SetPaused(false) })
	}},
	// The response first waits for the peers to apply a write, so its verification starts late.
	{"peers lag", func(h *harness, m, _ *Member) {
		for _, peer := range h.peersOf(m) {
			peer.SetReplicationLag(hiccup)
		}
		h.putKeyDirectly(m, otherKey, "new")
	}},
}

// The sampler reads the members in the order m1, m2, m3, whereas verification prefers the next
// member in the ring. For a client of m2, they therefore start with different peers.
func TestVerification_SamplerDoesNotCrashSecondPeer(t *testing.T) {
	for _, delivery := range deliveries {
		for _, event := range hiccups {
			for i := range 3 {
				t.Run(fmt.Sprintf("%s,%s,m%d", delivery.name, event.name, i+1), func(t *testing.T) {
					configure := []func(*harness){withIntactKeys, withOldKeys(t), withoutScan}
					if delivery.withKeys != nil {
						configure = slices.Insert(configure, 0, delivery.withKeys)
					}

					// The other client's reads start a batch of samples about every 100 ms. Depending on
					// when the record joins a batch, the sampler reads it 15 to 100 ms later.
					const batchWindow = 100 * time.Millisecond
					step := batchWindow / time.Duration(numRuns(1, 3, 20))
					for offset := batchWindow - 10*time.Millisecond; offset >= 0; offset -= step {
						simulate(t, 1, 3, func(h *harness) {
							m, preferred := h.cluster.Members()[i], h.cluster.Members()[(i+1)%3]
							h.makeFatalOnPeersOf(m)
							h.wg.Go(func() { h.newClient(1).readIntactKeys(m) })
							time.Sleep(offset)

							event.begin(h, m, preferred)
							if !delivery.receive(h.newClient(0), m) {
								t.Errorf("offset %v: the client got no response", offset)
							}
							time.Sleep(3 * time.Second) // for the sample and its retry

							switch down := h.downMemberNames(); len(down) {
							case 0:
								t.Errorf("offset %v: the record was not read from any peer", offset)
							case 2:
								t.Errorf("offset %v: %s: %v", offset, msgBothPeersCrashed, down)
							}
						}, configure...)
					}
				})
			}
		}
	}
}

// The first client's read is verified while the record is intact, so its sample is free to go. The second
// client's response is being verified, or is waiting for lagging peers, when the sampler is about to read.
func TestVerification_SampleOfOtherClientDoesNotCrashSecondPeer(t *testing.T) {
	for _, lag := range []time.Duration{0, hiccup, 160 * time.Millisecond} {
		for i := range 3 {
			t.Run(fmt.Sprintf("%v,m%d", lag, i+1), func(t *testing.T) {
				simulate(t, 1, 3, func(h *harness) {
					m := h.cluster.Members()[i]
					h.settleWithLeader(m)
					h.newClient(0).sendRange(m, getRequest(targetKey))

					h.damagePeersOf(m)
					for _, peer := range h.peersOf(m) {
						peer.SetReplicationLag(lag)
					}
					h.putKeyDirectly(m, otherKey, "new")
					h.newClient(1).sendRange(m, listRequest()) // a peer has already confirmed the get
					time.Sleep(3 * time.Second)                // for the sample and its retry

					switch down := h.downMemberNames(); len(down) {
					case 0:
						t.Error("the record was not read from any peer")
					case 2:
						t.Errorf("%s: %v", msgBothPeersCrashed, down)
					}
				}, withOldKeys(t), withoutScan)
			})
		}
	}
}

func (h *harness) peersOf(m *Member) []*Member {
	return slices.DeleteFunc(h.cluster.Members(), func(other *Member) bool { return other == m })
}

// makeFatalOnPeersOf waits until Parallax has settled, and then damages targetKey on the peers of m.
func (h *harness) makeFatalOnPeersOf(m *Member) {
	h.settleWithLeader(m)
	h.damagePeersOf(m)
}

func (h *harness) settleWithLeader(m *Member) {
	// Unlike a real leader, a simulated leader is deposed by even the shortest pause.
	h.cluster.MoveLeader(m)
	time.Sleep(recoveryTime)
}

func (h *harness) damagePeersOf(m *Member) {
	for _, peer := range h.peersOf(m) {
		peer.CrashOnRead([]byte(targetKey))
		peer.SetExitDelay(slowExit)
	}
}

func withIntactKeys(h *harness) { h.putKeysDirectly("/intact/", numIntactKeys, intactValue) }

// readIntactKeys reads each key of withIntactKeys once, because the sampler ignores repeated reads.
func (c *client) readIntactKeys(m *Member) {
	for i := range numIntactKeys {
		c.sendRange(m, getRequest(fmt.Sprint("/intact/", i)))
		c.h.detector.Sampler().Hurry() // as after an unprotected response, which keeps the batches short
		time.Sleep(10 * time.Millisecond)
	}
}

// putKeysDirectly writes n numbered keys without showing them to the detector.
func (h *harness) putKeysDirectly(prefix string, n int, value string) {
	for i := range n {
		h.putKeyDirectly(h.cluster.Members()[0], fmt.Sprint(prefix, i), value)
	}
}

// putKeyDirectly is like putDirectly, but panics if the write fails.
func (h *harness) putKeyDirectly(m *Member, key, value string) {
	if err := putDirectly(context.Background(), h.connectDirectly(m), key, value); err != nil {
		panic(err)
	}
}

// rangeDirectly reads from m without showing the RPC to the detector, and panics if that fails.
func (h *harness) rangeDirectly(m *Member, req *pb.RangeRequest) *pb.RangeResponse {
	resp := &pb.RangeResponse{}
	if err := h.connectDirectly(m).Invoke(h.ctx, pb.KV_Range_FullMethodName, req, resp); err != nil {
		panic(err)
	}
	return resp
}

// receiveInChunks passes a response from m through the detector in chunks of 32 KiB, and
// holds each chunk as the proxy does.
func (c *client) receiveInChunks(m *Member, method string, req, resp proto.Message) (isRelayed bool) {
	conn := c.h.detector.NewConn(inspect.Conn{Endpoint: m.endpoint()})
	inspector := conn.StartCall(inspect.Call{Method: method})
	request, response := mustMarshal(req), mustMarshal(resp)
	inspector.RequestData(request, len(request), true)

	remaining := len(response)
	for chunk := range slices.Chunk(response, 32<<10) {
		time.Sleep(100 * time.Microsecond)
		remaining -= len(chunk)
		inspector.ResponseData(chunk, len(response), remaining == 0)
		if remaining == 0 {
			inspector.End(0, false)
		}
		if !c.awaitGate(conn.Gate) {
			return false
		}
	}
	return true
}

// A peer that is crashing reports no more changes. It then looks like a peer that lags, which a
// verification normally avoids.
func TestVerification_SecondReadDoesNotCrashSecondPeer(t *testing.T) {
	for i := range 3 {
		simulate(t, 1, 3, func(h *harness) {
			m := h.cluster.Members()[i]
			h.makeFatalOnPeersOf(m)

			h.wg.Go(func() { h.newClient(0).sendRange(m, getRequest(targetKey)) })
			time.Sleep(slowExit / 4)
			h.putKeyDirectly(m, otherKey, "new")
			time.Sleep(slowExit / 4)
			h.newClient(1).sendRange(m, getRequest(targetKey))
			time.Sleep(3 * time.Second)

			if down := h.downMemberNames(); len(down) != 1 {
				t.Errorf("client of m%d: %v crashed, want exactly one peer", i+1, down)
			}
		}, withOldKeys(t), withoutScan)
	}
}
