// Package repairtest lets the repair commands run against a simulated cluster.
// It adds the parts of etcd's API that package simulation does not serve:
// snapshots, membership changes, leadership transfers and alarms.
package repairtest

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// These are the names of two of the [simulation.Faults].
const (
	SkippedEntry  = "an entry skipped"
	ChangedRecord = "a record changed"
)

// A Cluster is a simulated cluster that can be repaired.
type Cluster struct {
	*simulation.Cluster

	// StateDir is the state directory that System passes to a command.
	StateDir string
	// Intercept, if not nil, is called in place of every request. Calling send
	// passes the request on. It may be set only while no command is running.
	Intercept func(method string, send func() error) error

	rootDir string
	// predecessors maps each peer URL to the first member that had it.
	predecessors map[string]*simulation.Member

	mu      sync.Mutex
	changes []string
}

// New returns sim with an empty state directory.
func New(t *testing.T, sim *simulation.Cluster) *Cluster {
	c := &Cluster{
		Cluster: sim, StateDir: t.TempDir(), rootDir: t.TempDir(), predecessors: map[string]*simulation.Member{},
	}
	for _, m := range sim.Members() {
		c.predecessors[strings.Replace(m.URL, "2379", "2380", 1)] = m
	}
	return c
}

// Put writes key, and waits until all members have applied the write.
func Put(t *testing.T, sim *simulation.Cluster, key string) {
	t.Helper()
	put := &pb.PutRequest{Key: []byte(key), Value: []byte("v")}
	err := sim.ConnectClient(sim.URLs()[0]).Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{})
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
}

// InjectFault injects the fault with the given name into m.
func InjectFault(t *testing.T, sim *simulation.Cluster, name string, m *simulation.Member) {
	t.Helper()
	faults := simulation.Faults()
	i := slices.IndexFunc(faults, func(f simulation.Fault) bool { return f.Name == name })
	if i < 0 || !sim.InjectFault(faults[i], m) {
		t.Fatalf("failed to inject the fault %q", name)
	}
}

// System returns a System whose connections lead to c.
func (c *Cluster) System() etcdclient.System {
	return etcdclient.System{
		Environ: []string{config.StateDirEnvVar + "=" + c.StateDir},
		RootDir: c.rootDir,
		DialMember: func(url string, onOpen, onLost func()) cluster.Conn {
			return &conn{Conn: c.Connect(url, onOpen, onLost), cluster: c, url: url}
		},
		Dial: func(_ context.Context, _, address string) (net.Conn, error) {
			for _, m := range c.Members() {
				if m.URL == "http://"+address && m.IsRunning() {
					clientEnd, serverEnd := net.Pipe()
					return clientEnd, serverEnd.Close()
				}
			}
			return nil, errors.New("no member listens at that address")
		},
	}
}

// Changes returns the methods of all requests that have changed the cluster.
func (c *Cluster) Changes() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.changes)
}

// Member returns the member with the given ID, or nil.
func (c *Cluster) Member(id string) *simulation.Member {
	for _, m := range c.Members() {
		if m.ID.String() == id {
			return m
		}
	}
	return nil
}

func (c *Cluster) intercept(method string, send func() error) error {
	if c.Intercept == nil {
		return send()
	}
	return c.Intercept(method, send)
}

type conn struct {
	cluster.Conn
	cluster *Cluster
	url     string
}

func (c *conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	return c.cluster.intercept(method, func() error {
		isChange, ok := c.change(args, reply)
		if !isChange {
			return c.Conn.Invoke(ctx, method, args, reply, opts...)
		}
		if !ok {
			return rpctypes.ErrGRPCTimeout
		}
		c.cluster.mu.Lock()
		defer c.cluster.mu.Unlock()
		c.cluster.changes = append(c.cluster.changes, method)
		return nil
	})
}

// change performs args if it is an administrative request, and reports whether
// it succeeded.
func (c *conn) change(args, reply any) (isChange, ok bool) {
	sim := c.cluster
	member := func(id uint64) *simulation.Member { return sim.Member(quorum.MemberID(id).String()) }
	switch req := args.(type) {
	case *pb.MemberAddRequest:
		m := sim.AddLearner(sim.predecessors[strings.Join(req.GetPeerURLs(), ",")])
		if m == nil || !req.GetIsLearner() {
			return true, false
		}
		m.Kill() // The operator has yet to start it.
		reply.(*pb.MemberAddResponse).Member = &pb.Member{ID: uint64(m.ID)}
		return true, true
	case *pb.MemberPromoteRequest:
		m := member(req.GetID())
		return true, m != nil && sim.Promote(m)
	case *pb.MemberRemoveRequest:
		m := member(req.GetID())
		if m == nil || !sim.Remove(m) {
			return true, false
		}
		sim.Destroy(m)
		return true, true
	case *pb.MoveLeaderRequest:
		m := member(req.GetTargetID())
		return true, m != nil && sim.MoveLeader(m)
	case *pb.AlarmRequest:
		if req.GetAction() == pb.AlarmRequest_GET {
			reply.(*pb.AlarmResponse).Alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}}
			return true, true
		}
		for _, m := range sim.Members() {
			m.SetAlarms()
		}
		return true, true
	}
	return false, false
}

// NewStream serves a Snapshot request with a few bytes and their checksum.
func (c *conn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	data := []byte("the database of " + c.url)
	checksum := sha256.Sum256(data)
	return &snapshotStream{chunks: [][]byte{data, checksum[:]}}, c.cluster.intercept(method, ctx.Err)
}

type snapshotStream struct {
	grpc.ClientStream
	chunks [][]byte
}

func (s *snapshotStream) SendMsg(any) error { return nil }
func (s *snapshotStream) CloseSend() error  { return nil }

func (s *snapshotStream) RecvMsg(resp any) error {
	if len(s.chunks) == 0 {
		return io.EOF
	}
	resp.(*pb.SnapshotResponse).Blob, s.chunks = s.chunks[0], s.chunks[1:]
	return nil
}
