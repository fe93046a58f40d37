package inspect

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/member"
	"github.com/etcd-parallax/parallax/shadow/member/membertest"
	"github.com/etcd-parallax/parallax/shadow/snapshot/snapshottest"
)

// holding keys, as a member does.
func holding(kvs ...*mvccpb.KeyValue) func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
		resp := &pb.RangeResponse{}
		for _, kv := range kvs {
			if !(compare.Range{Key: req.GetKey(), End: req.GetRangeEnd()}).Covers(kv.Key) {
				continue
			}
			if resp.Count++; req.GetLimit() == 0 || resp.Count <= req.GetLimit() {
				resp.Kvs = append(resp.Kvs, kv)
			}
		}
		return resp, nil
	}
}

func keyValue(key, value string) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: 3, ModRevision: 3, Version: 1}
}

// keeping a thousand keys, of which some are another on this member.
func keeping(others ...int) func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	var kvs []*mvccpb.KeyValue
	for i := range 1000 {
		value := "a secret"
		if slices.Contains(others, i) {
			value = "another secret"
		}
		kvs = append(kvs, keyValue(fmt.Sprintf("/k/%04d", i), value))
	}
	return holding(kvs...)
}

func clusterOf(t *testing.T, others ...int) *membertest.Cluster {
	c := membertest.Start(t, 3, 10)
	for i, m := range c.Members {
		m.Change(func(m *membertest.Member) {
			m.Range = keeping()
			if i == 2 {
				m.Range = keeping(others...)
			}
		})
	}
	return c
}

func record(key, value string, mod int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: mod, ModRevision: mod, Version: 1}
}

// records of ten keys, from revision 2 on, and some more.
func records(more ...*mvccpb.KeyValue) (all []*mvccpb.KeyValue) {
	for i := range int64(10) {
		all = append(all, record(fmt.Sprintf("/k/%d", i), "a secret", 2+i))
	}
	return append(all, more...)
}

func backupOf(t *testing.T, name string, s snapshottest.Store) string {
	return snapshottest.Write(t, filepath.Join(t.TempDir(), name), s)
}

// past answers as a member does that holds these records and has compacted up to a revision.
func past(revision, compacted int64, all ...*mvccpb.KeyValue) func(m *membertest.Member) {
	return func(m *membertest.Member) {
		m.Revision = revision
		m.Range = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if req.GetRevision() > 0 && req.GetRevision() < compacted {
				return nil, rpctypes.ErrGRPCCompacted
			}
			var held []*mvccpb.KeyValue
			for _, kv := range all {
				if req.GetRevision() > 0 && kv.ModRevision > req.GetRevision() ||
					!(compare.Range{Key: req.GetKey(), End: req.GetRangeEnd()}).Covers(kv.Key) {
					continue
				}
				for i, other := range held {
					if string(other.Key) == string(kv.Key) {
						held = append(held[:i], held[i+1:]...)
						break
					}
				}
				if kv.Version > 0 {
					held = append(held, kv)
				}
			}
			resp := &pb.RangeResponse{Count: int64(len(held))}
			if req.GetLimit() > 0 && int64(len(held)) > req.GetLimit() {
				held, resp.More = held[:req.GetLimit()], true
			}
			resp.Kvs = held
			return resp, nil
		}
	}
}

func clusterWith(t *testing.T, members ...func(*membertest.Member)) string {
	c := membertest.Start(t, len(members), 1)
	for i, m := range c.Members {
		m.Change(members[i])
	}
	return c.URLs()[0]
}

// namesOf four keys, two of them Secrets; the last member lacks half of them.
func namesOf(t *testing.T) *membertest.Cluster {
	c := membertest.Start(t, 3, 10)
	keys := []*mvccpb.KeyValue{
		keyValue("/app/tenant-aaaa", "v"), keyValue("/registry/pods/default/web", "v"),
		keyValue("/registry/secrets/default/token-bbbb", "v"), keyValue("/registry/secrets/default/token-cccc", "v"),
	}
	for _, m := range c.Members {
		m.Change(func(m *membertest.Member) { m.Range = holding(keys...) })
	}
	c.Members[2].Change(func(m *membertest.Member) { m.Range = holding(keys[1], keys[3]) })
	return c
}

// oddReads is a connection on which something befalls reads of keys.
type oddReads struct {
	member.Conn
	before func(ctx context.Context, n int) error

	mu sync.Mutex
	n  int
}

func (c *oddReads) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if r, ok := args.(*pb.RangeRequest); ok && !r.GetCountOnly() {
		c.mu.Lock()
		c.n++
		n := c.n
		c.mu.Unlock()
		if err := c.before(ctx, n); err != nil {
			return err
		}
	}
	return c.Conn.Invoke(ctx, method, args, reply, opts...)
}

// takes so long, or as long as somebody waits.
func takes(d time.Duration) func(context.Context, int) error {
	return func(ctx context.Context, _ int) error {
		select {
		case <-time.After(d):
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}
