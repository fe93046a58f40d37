package simtest

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
)

// An rpcRecorder records Parallax's RPCs to the members in the order in which
// they complete.
type rpcRecorder struct {
	mu   sync.Mutex
	rpcs []recordedRPC
	// numInFlight counts the unfinished RPCs to each URL.
	numInFlight map[string]int
}

// addInFlight adds n to the number of unfinished RPCs to url, and returns the sum.
func (r *rpcRecorder) addInFlight(url string, n int) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.numInFlight[url] += n
	return r.numInFlight[url]
}

// A recordedRPC is one completed RPC from Parallax to a member.
type recordedRPC struct {
	sentAt      time.Time
	completedAt time.Time
	url         string
	method      string
	request     proto.Message
	response    proto.Message
	err         error
	// origin is the zero value if it changed during the RPC.
	origin responseOrigin
}

// A recordingConn is a Conn that passes every completed RPC to the recorder and
// the auditor.
type recordingConn struct {
	*Conn
	recorder *rpcRecorder
	auditor  *verdictAuditor
}

// newRecordingConn connects Parallax to the member at url, which may belong to
// the cloned cluster.
func (h *harness) newRecordingConn(url string, onLost func()) cluster.Transport {
	target := h.cluster
	if h.clonedCluster != nil && slices.Contains(h.clonedCluster.URLs(), url) {
		target = h.clonedCluster
	}
	return &recordingConn{Conn: target.Connect(url, onLost), recorder: h.recorder, auditor: h.auditor}
}

// origin returns the origin of a response that arrives on c now.
func (c *recordingConn) origin() responseOrigin {
	c.cluster.mu.Lock()
	defer c.cluster.mu.Unlock()
	return c.originLocked()
}

// originLocked is like origin, but requires the cluster's lock to be held.
func (c *recordingConn) originLocked() responseOrigin {
	origin := responseOrigin{member: c.member, conn: c, processExited: c.processExited}
	if c.member != nil {
		origin.log = c.member.log
	}
	return origin
}

// Invoke performs the RPC and records it.
func (c *recordingConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	call := recordedRPC{
		sentAt: time.Now(), url: c.url, method: method,
		request: args.(proto.Message), response: reply.(proto.Message),
	}
	before := c.origin()
	c.recorder.addInFlight(c.url, 1)
	call.err = c.Conn.Invoke(ctx, method, args, reply, opts...)
	c.recorder.addInFlight(c.url, -1)
	call.completedAt = time.Now()
	after := c.origin()
	if before == after {
		call.origin = after
	}

	for _, part := range call.splitBatch() {
		c.auditor.observe(part)
	}
	c.recorder.mu.Lock()
	defer c.recorder.mu.Unlock()
	c.recorder.rpcs = append(c.recorder.rpcs, call)
	return call.err
}

// splitBatch returns the Range RPCs that are equivalent to a successful
// transaction. It returns any other RPC unchanged.
func (r recordedRPC) splitBatch() []recordedRPC {
	txn, ok := r.request.(*pb.TxnRequest)
	if !ok || r.err != nil {
		return []recordedRPC{r}
	}
	var parts []recordedRPC
	resp := r.response.(*pb.TxnResponse)
	for i, op := range resp.GetResponses() {
		result := op.GetResponseRange()
		part := r
		part.method = pb.KV_Range_FullMethodName
		part.request = txn.GetSuccess()[i].GetRequestRange()
		part.response = &pb.RangeResponse{Header: resp.GetHeader(), Kvs: result.GetKvs(), Count: result.GetCount()}
		parts = append(parts, part)
	}
	return parts
}

// countCalls returns the number of recorded RPCs with the given method.
func (r *rpcRecorder) countCalls(method string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := 0
	for _, call := range r.rpcs {
		if call.method == method {
			n++
		}
	}
	return n
}

// isMemberDiscovery reports whether the RPC is a linearizable MemberList
// request. Parallax uses those to find the members, and does not compare them.
func (r recordedRPC) isMemberDiscovery() bool {
	req, ok := r.request.(*pb.MemberListRequest)
	return ok && req.GetLinearizable()
}
