package simtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// farFutureRevision is a revision that no simulated cluster reaches.
const farFutureRevision = 1 << 40

// A client is an etcd client behind the proxy: the detector observes its RPCs
// as it would through the tap. Most of its methods ignore errors, because
// requests are expected to fail during disruptions.
type client struct {
	h   *harness
	rng *rand.Rand
	// conns holds one connection for each member URL.
	conns map[string]*Conn
}

var errWithheld = errors.New("the response was withheld")

// newClient returns a client whose random choices are determined by id and the
// harness's seed.
func (h *harness) newClient(id int) *client {
	return &client{h: h, rng: rand.New(rand.NewPCG(h.seed, uint64(100+id))), conns: map[string]*Conn{}}
}

// invoke sends a request to m, and shows the detector as much of the request
// and the response as it wants to capture.
func (c *client) invoke(m *Member, method string, req, resp proto.Message) error {
	conn := c.conns[m.URL]
	if conn == nil {
		conn = c.h.cluster.ConnectClient(m.URL)
		c.conns[m.URL] = conn
	}

	inspector, gate := c.h.startCall(m, method)
	ctx, cancel := context.WithTimeout(c.h.ctx, 5*time.Second)
	defer cancel()
	err := conn.Invoke(ctx, method, req, resp)
	showCall(inspector, mustMarshal(req), resp, err)
	if err == nil && !c.awaitGate(gate) {
		return errWithheld
	}
	return err
}

// startCall starts a call on a new connection to m, as the proxy does. The inspector is nil if the detector
// ignores the call, and the gate is nil unless the harness waits for a majority.
func (h *harness) startCall(m *Member, method string) (inspect.Inspector, *majority.Gate) {
	conn, call := h.detector.NewConn(inspect.Conn{Endpoint: m.endpoint()}), inspect.Call{Method: method}
	if method != pb.KV_Range_FullMethodName && method != pb.Watch_Watch_FullMethodName {
		return conn.StartCall(call), conn.Gate
	}

	// Leave out the guarantee checks. The "stale reads" disruption really violates linearizability, and the
	// responses of runWatcher belong to no watch.
	var gate decode.Consumer
	if conn.Gate != nil {
		gate = conn.Gate.StartCall(call)
	}
	return new(decode.Budget).NewConn().Start(call, gate, h.detector.Sampler().StartCall(method)), conn.Gate
}

// awaitGate waits until gate, which may be nil, releases the bytes that it has seen, or until the proxy
// would give up.
func (c *client) awaitGate(gate *majority.Gate) (isRelayed bool) {
	if gate == nil {
		return true
	}

	logAtStart := c.h.currentLog()
	expired := time.After(proxy.MaxHold)
	for changed := gate.Poll(); changed != nil; changed = gate.Poll() {
		select {
		case <-changed:
		case <-expired:
			isRelayed = gate.Expire()
			if !isRelayed && c.h.currentLog() != logAtStart {
				c.h.numWithheldAcrossRestore.Add(1)
			}
			return isRelayed
		}
	}
	return true
}

// currentLog returns the cluster's raft log, which only a restore replaces.
func (h *harness) currentLog() *raftLog {
	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	return h.cluster.log
}

// showCall shows a call to inspector, which may be nil.
func showCall(inspector inspect.Inspector, request []byte, resp proto.Message, err error) {
	if inspector == nil {
		return
	}
	inspector.RequestData(request, len(request), true)
	if err == nil {
		response := mustMarshal(resp)
		inspector.ResponseData(response, len(response), true)
	}
	inspector.End(int(status.Code(err)), false)
}

func mustMarshal(m proto.Message) []byte {
	encoded, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return encoded
}

// sendRange returns the response to req, or nil if the request failed.
func (c *client) sendRange(m *Member, req *pb.RangeRequest) *pb.RangeResponse {
	resp := &pb.RangeResponse{}
	if c.invoke(m, pb.KV_Range_FullMethodName, req, resp) != nil {
		return nil
	}
	return resp
}

func (c *client) sendPut(m *Member, req *pb.PutRequest) {
	_ = c.invoke(m, pb.KV_Put_FullMethodName, req, &pb.PutResponse{})
}

func (c *client) sendDelete(m *Member, req *pb.DeleteRangeRequest) {
	_ = c.invoke(m, pb.KV_DeleteRange_FullMethodName, req, &pb.DeleteRangeResponse{})
}

func (c *client) sendTxn(m *Member, req *pb.TxnRequest) {
	_ = c.invoke(m, pb.KV_Txn_FullMethodName, req, &pb.TxnResponse{})
}

func (c *client) grantLease(m *Member, id, ttl int64) {
	req := &pb.LeaseGrantRequest{ID: id, TTL: ttl}
	_ = c.invoke(m, pb.Lease_LeaseGrant_FullMethodName, req, &pb.LeaseGrantResponse{})
}

func (c *client) revokeLease(m *Member, id int64) {
	_ = c.invoke(m, pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeRequest{ID: id}, &pb.LeaseRevokeResponse{})
}

func (c *client) firstMember() *Member { return c.h.cluster.Members()[0] }

// get reads key from the first member.
func (c *client) get(key string) { c.sendRange(c.firstMember(), &pb.RangeRequest{Key: []byte(key)}) }

// put writes key through the first member.
func (c *client) put(key, value string) {
	c.sendPut(c.firstMember(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
}

func (c *client) putRandomValue(key string) { c.put(key, fmt.Sprint(c.rng.Uint32())) }

// putInitialKeys writes the keys k0 to k19 with the value "v".
func (c *client) putInitialKeys() {
	for i := range 20 {
		c.put(fmt.Sprint("k", i), "v")
	}
}

// putPodKeys writes n keys that resemble those of Kubernetes Pods.
func (c *client) putPodKeys(n int) {
	for i := range n {
		c.put(fmt.Sprintf("/registry/pods/ns%02d/pod-%05d", i%20, i), "v")
	}
}

// connectDirectly returns a new client connection to m that bypasses the proxy,
// so that the detector does not observe its RPCs.
func (h *harness) connectDirectly(m *Member) *Conn { return h.cluster.ConnectClient(m.URL) }

// putDirectly writes key over conn without showing the RPC to the detector.
func putDirectly(ctx context.Context, conn *Conn, key, value string) error {
	req := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	return conn.Invoke(ctx, pb.KV_Put_FullMethodName, req, &pb.PutResponse{})
}

// grantLeaseDirectly grants a lease over conn without showing the RPC to the
// detector.
func grantLeaseDirectly(ctx context.Context, conn *Conn, ttl int64) error {
	req := &pb.LeaseGrantRequest{TTL: ttl}
	return conn.Invoke(ctx, pb.Lease_LeaseGrant_FullMethodName, req, &pb.LeaseGrantResponse{})
}

func putOp(key, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}
}

func getOp(key []byte, revision int64) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
		RequestRange: &pb.RangeRequest{Key: key, Revision: revision},
	}}
}

func deleteRangeOp(start, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(start), RangeEnd: []byte(end)},
	}}
}

func nestedTxnOp(ops ...*pb.RequestOp) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: unconditionalTxn(ops...)}}
}

func unconditionalTxn(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

// randomMember returns a random member, which may be down. It never returns the
// degraded member, because clients that wait for it would touch fewer keys.
func (c *client) randomMember() *Member {
	members := slices.DeleteFunc(c.h.cluster.Members(), func(m *Member) bool { return m == c.h.degradedMember })
	return pickRandom(c.rng, members...)
}

// randomKey returns one of 8 frequently used keys or one of 300 rarely used
// keys, with equal probability.
func (c *client) randomKey() []byte {
	if c.rng.IntN(2) == 0 {
		return fmt.Appendf(nil, "/hot/%d", c.rng.IntN(8))
	}
	return fmt.Appendf(nil, "/cold/%03d", c.rng.IntN(300))
}

func (c *client) randomValue() []byte {
	return fmt.Appendf(nil, "%x", c.rng.Uint64()>>uint(c.rng.IntN(64)))
}

// startTraffic runs a random workload of about opsPerSecond operations, a
// watcher and periodic compactions until ctx ends.
func (h *harness) startTraffic(ctx context.Context, opsPerSecond float64) {
	const numClients = 4
	for id := range numClients {
		h.wg.Go(func() { h.newClient(id).runWorkload(ctx, opsPerSecond/numClients) })
	}
	h.wg.Go(func() { h.newClient(numClients).runWatcher(ctx) })
	h.wg.Go(func() { h.newClient(numClients+1).runCompactor(ctx, time.Minute) })
}

// runWorkload performs about opsPerSecond random operations until ctx ends.
func (c *client) runWorkload(ctx context.Context, opsPerSecond float64) {
	for ctx.Err() == nil {
		time.Sleep(time.Duration(c.rng.ExpFloat64() / opsPerSecond * float64(time.Second)))
		c.performRandomOperation()
	}
}

func (c *client) performRandomOperation() {
	key := c.randomKey()
	switch percentile := c.rng.IntN(100); {
	case percentile < 30:
		c.sendRange(c.randomMember(), &pb.RangeRequest{Key: key, Serializable: c.rng.IntN(4) == 0})
	case percentile < 40:
		prefix := key[:len(key)-1]
		end := append(slices.Clone(prefix), key[len(key)-1]+1)
		c.sendRange(c.randomMember(), &pb.RangeRequest{Key: prefix, RangeEnd: end, Limit: int64(c.rng.IntN(20))})
	case percentile < 72:
		c.sendPut(c.randomMember(), &pb.PutRequest{Key: key, Value: c.randomValue(), PrevKv: c.rng.IntN(4) == 0})
	case percentile < 78:
		c.sendDelete(c.randomMember(), &pb.DeleteRangeRequest{Key: key, PrevKv: c.rng.IntN(2) == 0})
	case percentile < 90:
		c.compareAndSwap(key)
	case percentile < 94:
		c.performLeaseOperation()
	default:
		c.sendUnusualRequest()
	}
}

// compareAndSwap updates key as kube-apiserver does, with a transaction that
// succeeds only if the key has not changed since it was read.
func (c *client) compareAndSwap(key []byte) {
	current := c.sendRange(c.randomMember(), &pb.RangeRequest{Key: key})
	if current == nil {
		return
	}
	var modRevision int64
	if len(current.Kvs) > 0 {
		modRevision = current.Kvs[0].ModRevision
	}
	c.sendTxn(c.randomMember(), conditionalPut(key, c.randomValue(), modRevision))
}

func conditionalPut(key, value []byte, modRevision int64) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: modRevision},
		}},
		Success: []*pb.RequestOp{putOp(key, value)},
		Failure: []*pb.RequestOp{getOp(key, 0)},
	}
}

// performLeaseOperation either revokes a lease, or grants one and attaches a
// key to it. It uses few IDs, so that expired and revoked IDs are reused.
func (c *client) performLeaseOperation() {
	id := int64(0x700 + c.rng.IntN(12))
	if c.rng.IntN(3) == 0 {
		c.revokeLease(c.randomMember(), id)
		return
	}
	c.grantLease(c.randomMember(), id, int64(1+c.rng.IntN(60)))
	c.sendPut(c.randomMember(), &pb.PutRequest{
		Key: fmt.Appendf(nil, "/leased/%d", c.rng.IntN(20)), Value: c.randomValue(), Lease: id,
	})
}

// sendUnusualRequest sends a request that exercises an edge case of etcd's API.
func (c *client) sendUnusualRequest() {
	key := c.randomKey()
	switch c.rng.IntN(8) {
	case 0:
		// The invalid read makes etcd reject the entire transaction.
		c.sendTxn(c.randomMember(), unconditionalTxn(putOp(key, c.randomValue()), getOp(key, farFutureRevision)))
	case 1:
		// The put is acknowledged, although the same transaction may delete the
		// key again.
		c.sendTxn(c.randomMember(), unconditionalTxn(
			nestedTxnOp(putOp(key, c.randomValue())),
			nestedTxnOp(deleteRangeOp("/hot/", "/hot0")),
		))
	case 2:
		c.sendTxn(c.randomMember(), unconditionalTxn(
			putOp(key, c.randomValue()),
			putOp(append(slices.Clone(key), 'x'), nil),
			deleteRangeOp("/cold/1", "/cold/11"),
		))
	case 3:
		c.sendRange(c.randomMember(), &pb.RangeRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, Limit: 5,
			SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND,
		})
	case 4:
		c.sendRange(c.randomMember(), &pb.RangeRequest{
			Key: []byte("/"), RangeEnd: []byte("0"), KeysOnly: true, MinModRevision: int64(c.rng.IntN(1000)),
		})
	case 5:
		c.sendPut(c.randomMember(), &pb.PutRequest{Key: key, IgnoreValue: true})
	case 6:
		c.sendDelete(c.randomMember(), &pb.DeleteRangeRequest{
			Key: []byte("/cold/2"), RangeEnd: []byte("/cold/22"), PrevKv: true,
		})
	case 7:
		if current := c.sendRange(c.randomMember(), &pb.RangeRequest{Key: key}); current != nil {
			pastRevision := max(1, current.Header.Revision-int64(c.rng.IntN(200)))
			c.sendRange(c.randomMember(), &pb.RangeRequest{
				Key: []byte("/cold/"), RangeEnd: []byte("/cold0"), Revision: pastRevision,
			})
		}
	}
}

// runWatcher watches all keys until ctx ends, and occasionally moves to another
// member.
func (c *client) runWatcher(ctx context.Context) {
	m := c.randomMember()
	var lastIndex uint64
	for ctx.Err() == nil {
		time.Sleep(randomDuration(c.rng, 100*time.Millisecond))
		if c.rng.IntN(1000) == 0 {
			m = c.randomMember()
			lastIndex = 0
		}
		var resp *pb.WatchResponse
		resp, lastIndex = m.WatchEventsSince(lastIndex)
		if len(resp.Events) > 0 {
			inspector, gate := c.h.startCall(m, pb.Watch_Watch_FullMethodName)
			showCall(inspector, nil, resp, nil)
			c.awaitGate(gate)
		}
	}
}

// runCompactor compacts at random intervals until ctx ends, as kube-apiserver
// does every five minutes.
func (c *client) runCompactor(ctx context.Context, meanInterval time.Duration) {
	for ctx.Err() == nil {
		time.Sleep(randomDuration(c.rng, 2*meanInterval))
		c.compact(int64(c.rng.IntN(2) * c.rng.IntN(500)))
	}
}

// compact discards all history except for the given number of past revisions.
func (c *client) compact(revisionsToKeep int64) {
	current := c.sendRange(c.randomMember(), &pb.RangeRequest{Key: []byte("x"), CountOnly: true})
	if current == nil {
		return
	}
	req := &pb.CompactionRequest{Revision: max(1, current.Header.Revision-revisionsToKeep)}
	_ = c.invoke(c.randomMember(), pb.KV_Compact_FullMethodName, req, &pb.CompactionResponse{})
}
