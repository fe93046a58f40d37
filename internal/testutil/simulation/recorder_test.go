package simulation

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
)

// An rpcRecorder records Parallax's RPCs to the members in the order in which
// they complete. A seed reproduces the disruptions of a simulation but not the
// scheduling of its goroutines. A recording captures exactly what the checks
// saw, so that it can be replayed deterministically.
type rpcRecorder struct {
	mu   sync.Mutex
	rpcs []recordedRPC
}

// A recordedRPC is one completed RPC from Parallax to a member.
type recordedRPC struct {
	sentAt      time.Time
	completedAt time.Time
	url         string
	method      string
	// epoch numbers the successive connections to url. It is zero if a new
	// connection was established during the RPC.
	epoch    uint64
	request  proto.Message
	response proto.Message
	err      error
	// origin is the zero value if it changed during the RPC, or if the RPC was
	// read from a file.
	origin responseOrigin
}

// A recordingConn is a Conn that passes every completed RPC to the recorder and
// the auditor.
type recordingConn struct {
	*Conn
	recorder *rpcRecorder
	auditor  *verdictAuditor
	// epoch counts how often the connection has been established. It is guarded
	// by the cluster's lock.
	epoch uint64
}

// newRecordingConn connects Parallax to the member at url, which may belong to
// the cloned cluster.
func (h *harness) newRecordingConn(url string, onOpen, onLost func()) cluster.Conn {
	target := h.cluster
	if h.clonedCluster != nil && slices.Contains(h.clonedCluster.URLs(), url) {
		target = h.clonedCluster
	}
	c := &recordingConn{recorder: h.recorder, auditor: h.auditor}
	c.Conn = target.Connect(url, func() {
		c.epoch++
		onOpen()
	}, onLost)
	h.auditor.addConn(c)
	return c
}

// origin returns the origin of a response that arrives on c now.
func (c *recordingConn) origin() responseOrigin {
	c.cluster.mu.Lock()
	defer c.cluster.mu.Unlock()
	return c.originLocked()
}

// originLocked is like origin, but requires the cluster's lock to be held.
func (c *recordingConn) originLocked() responseOrigin {
	origin := responseOrigin{member: c.member, url: c.url, epoch: c.epoch, processExited: c.processExited}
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
	call.err = c.Conn.Invoke(ctx, method, args, reply, opts...)
	call.completedAt = time.Now()
	after := c.origin()
	if before.epoch == after.epoch {
		call.epoch = before.epoch
	}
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

// recordedRPCJSON is the form of a recordedRPC in a recording file, which has
// one JSON object per line.
type recordedRPCJSON struct {
	SentAt      time.Time       `json:"asked"`
	CompletedAt time.Time       `json:"came"`
	URL         string          `json:"url"`
	Epoch       uint64          `json:"epoch"`
	Method      string          `json:"method"`
	Request     json.RawMessage `json:"request"`
	Response    json.RawMessage `json:"answer,omitempty"`
	Code        codes.Code      `json:"code,omitempty"`
	Error       string          `json:"error,omitempty"`
}

// writeRecording writes the recorded RPCs in the form that readRecording reads.
func (r *rpcRecorder) writeRecording(w io.Writer) error {
	encoder := json.NewEncoder(w)
	for _, call := range r.rpcs {
		line := recordedRPCJSON{
			SentAt: call.sentAt, CompletedAt: call.completedAt, URL: call.url, Epoch: call.epoch, Method: call.method,
		}
		var err error
		if line.Request, err = protojson.Marshal(call.request); err != nil {
			return err
		}
		if call.err != nil {
			line.Code = status.Code(call.err)
			line.Error = status.Convert(call.err).Message()
		} else if line.Response, err = protojson.Marshal(call.response); err != nil {
			return err
		}
		if err := encoder.Encode(line); err != nil {
			return err
		}
	}
	return nil
}

// saveForReplay writes the recording to a temporary file. It returns
// instructions for reproducing the simulation, or the text of the error.
func (r *rpcRecorder) saveForReplay(seed uint64) string {
	f, err := os.CreateTemp("", fmt.Sprintf("simulation-%d-*.jsonl", seed))
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	if err := r.writeRecording(f); err != nil {
		return err.Error()
	}
	return fmt.Sprintf("to repeat the disruptions, with different goroutine scheduling:\n"+
		"\tgo test ./internal/testutil/simulation -run TEST -v -args -runs=1 -seed=%d\n"+
		"to replay the recorded responses through the checks:\n"+
		"\tgo test ./internal/testutil/simulation -run TestReplay_RecordingFile -v -answers %s", seed, f.Name())
}

// newMessages returns an empty request and response for one of the methods that
// Parallax calls. Both are nil for any other method.
func newMessages(method string) (request, response proto.Message) {
	switch method {
	case grpc_health_v1.Health_Check_FullMethodName:
		return &grpc_health_v1.HealthCheckRequest{}, &grpc_health_v1.HealthCheckResponse{}
	case pb.KV_Range_FullMethodName:
		return &pb.RangeRequest{}, &pb.RangeResponse{}
	case pb.KV_Txn_FullMethodName:
		return &pb.TxnRequest{}, &pb.TxnResponse{}
	case pb.Maintenance_Status_FullMethodName:
		return &pb.StatusRequest{}, &pb.StatusResponse{}
	case pb.Cluster_MemberList_FullMethodName:
		return &pb.MemberListRequest{}, &pb.MemberListResponse{}
	case pb.Lease_LeaseLeases_FullMethodName:
		return &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}
	}
	return nil, nil
}

// readRecording parses the output of writeRecording.
func readRecording(r io.Reader) ([]recordedRPC, error) {
	var rpcs []recordedRPC
	scanner := bufio.NewScanner(r)
	scanner.Buffer(nil, 1<<30)
	for scanner.Scan() {
		var line recordedRPCJSON
		if err := json.Unmarshal(scanner.Bytes(), &line); err != nil {
			return nil, err
		}
		call := recordedRPC{
			sentAt: line.SentAt, completedAt: line.CompletedAt, url: line.URL, epoch: line.Epoch, method: line.Method,
		}
		call.request, call.response = newMessages(line.Method)
		if call.request == nil {
			return nil, fmt.Errorf("unknown method %s", line.Method)
		}
		if err := protojson.Unmarshal(line.Request, call.request); err != nil {
			return nil, err
		}
		if line.Response == nil {
			call.err = status.Error(line.Code, line.Error)
		} else if err := protojson.Unmarshal(line.Response, call.response); err != nil {
			return nil, err
		}
		rpcs = append(rpcs, call)
	}
	return rpcs, scanner.Err()
}

// isMemberDiscovery reports whether the RPC is a linearizable MemberList
// request. Parallax uses those to find the members, and does not compare them.
func (r recordedRPC) isMemberDiscovery() bool {
	req, ok := r.request.(*pb.MemberListRequest)
	return ok && req.GetLinearizable()
}
