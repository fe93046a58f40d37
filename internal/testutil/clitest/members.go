package clitest

import (
	"bytes"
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

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// KeyValue returns a record for a key that was created at revision 3 and has
// not been modified since.
func KeyValue(key, value string) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: 3, ModRevision: 3, Version: 1}
}

// ServeThousandKeys returns a Range handler that serves the keys /k/0000 to
// /k/0999. All keys have the same value, except those whose numbers are listed
// in divergentKeys.
func ServeThousandKeys(divergentKeys ...int) func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	var kvs []*mvccpb.KeyValue
	for i := range 1000 {
		value := "a secret"
		if slices.Contains(divergentKeys, i) {
			value = "another secret"
		}
		kvs = append(kvs, KeyValue(fmt.Sprintf("/k/%04d", i), value))
	}
	return etcdtest.ServeKVs(kvs...)
}

// StartCluster starts three fake members that use [ServeThousandKeys]. The
// third member has a different value for the keys whose numbers are listed in
// divergentKeys.
func StartCluster(t *testing.T, divergentKeys ...int) *etcdtest.Cluster {
	c := etcdtest.Start(t, 3, 10)
	for i, m := range c.Members {
		m.Update(func(m *etcdtest.Member) {
			m.RangeFunc = ServeThousandKeys()
			if i == 2 {
				m.RangeFunc = ServeThousandKeys(divergentKeys...)
			}
		})
	}
	return c
}

// KeyValueAt returns a record for a key that was created at the given revision
// and has not been modified since.
func KeyValueAt(key, value string, revision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key: []byte(key), Value: []byte(value), CreateRevision: revision, ModRevision: revision, Version: 1,
	}
}

// BaseRecords returns records for the keys /k/0 to /k/9, created at revisions 2
// to 11, followed by extra.
func BaseRecords(extra ...*mvccpb.KeyValue) (records []*mvccpb.KeyValue) {
	for i := range int64(10) {
		records = append(records, KeyValueAt(fmt.Sprintf("/k/%d", i), "a secret", 2+i))
	}
	return append(records, extra...)
}

// WriteSnapshot writes a snapshot file with the given name and contents to a
// new temporary directory, and returns its path.
func WriteSnapshot(t *testing.T, name string, contents snapshottest.Contents) string {
	return snapshottest.Write(t, filepath.Join(t.TempDir(), name), contents)
}

// ServeRecords returns a function that configures a fake member to be at the
// given revision, and to serve Range requests and snapshots from history, which lists
// the writes in revision order, and a record with version 0 is a deletion.
// Reads below compactedRevision fail.
func ServeRecords(revision, compactedRevision int64, history ...*mvccpb.KeyValue) func(m *etcdtest.Member) {
	return func(m *etcdtest.Member) {
		m.Revision, m.Database.CompactRevision, m.Database.Records = revision, compactedRevision, history
		m.RangeFunc = func(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if req.GetRevision() > 0 && req.GetRevision() < compactedRevision {
				return nil, rpctypes.ErrGRPCCompacted
			}

			kvs := replayHistory(history, req)
			resp := &pb.RangeResponse{Count: int64(len(kvs))}
			if req.GetLimit() > 0 && int64(len(kvs)) > req.GetLimit() {
				kvs, resp.More = kvs[:req.GetLimit()], true
			}
			resp.Kvs = kvs
			return resp, nil
		}
	}
}

// replayHistory returns the keys in the range of req that exist at its
// revision.
func replayHistory(history []*mvccpb.KeyValue, req *pb.RangeRequest) []*mvccpb.KeyValue {
	requested := compare.Range{Key: req.GetKey(), End: req.GetRangeEnd()}
	var kvs []*mvccpb.KeyValue
	for _, write := range history {
		isTooNew := req.GetRevision() > 0 && write.ModRevision > req.GetRevision()
		if isTooNew || !requested.ContainsKey(write.Key) {
			continue
		}
		kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool { return bytes.Equal(kv.Key, write.Key) })
		if write.Version > 0 {
			kvs = append(kvs, write)
		}
	}
	return kvs
}

// StartClusterWith starts a fake cluster with one member for each of the
// configure functions, and returns the URL of the first member.
func StartClusterWith(t *testing.T, configure ...func(*etcdtest.Member)) string {
	c := etcdtest.Start(t, len(configure), 1)
	for i, m := range c.Members {
		m.Update(configure[i])
	}
	return c.URLs()[0]
}

// StartClusterWithSecrets starts three fake members with four keys, two of
// which are Kubernetes Secrets. The third member is missing /app/tenant-aaaa
// and one of the Secrets.
func StartClusterWithSecrets(t *testing.T) *etcdtest.Cluster {
	c := etcdtest.Start(t, 3, 10)
	keys := []*mvccpb.KeyValue{
		KeyValue("/app/tenant-aaaa", "v"), KeyValue("/registry/pods/default/web", "v"),
		KeyValue("/registry/secrets/default/token-bbbb", "v"), KeyValue("/registry/secrets/default/token-cccc", "v"),
	}
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) { m.RangeFunc = etcdtest.ServeKVs(keys...) })
	}
	c.Members[2].Update(func(m *etcdtest.Member) {
		m.RangeFunc = etcdtest.ServeKVs(keys[1], keys[3])
	})
	return c
}

// A RangeHookConn wraps a connection to a member, so that tests can delay or
// fail the requests that read keys.
type RangeHookConn struct {
	cluster.Transport

	// BeforeRange is called before each Range request that is not count-only.
	// The argument n numbers these requests, starting at 1. If BeforeRange
	// returns an error, the request fails with that error.
	BeforeRange func(ctx context.Context, n int) error

	mu          sync.Mutex
	numRequests int
}

// Invoke calls BeforeRange if args is a Range request that reads keys, and then
// forwards the call to the wrapped connection.
func (c *RangeHookConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if r, ok := args.(*pb.RangeRequest); ok && !r.GetCountOnly() {
		c.mu.Lock()
		c.numRequests++
		n := c.numRequests
		c.mu.Unlock()
		if err := c.BeforeRange(ctx, n); err != nil {
			return err
		}
	}
	return c.Transport.Invoke(ctx, method, args, reply, opts...)
}

// Delay returns a hook for [RangeHookConn] that delays each request by d. If
// the request is canceled first, the hook returns a gRPC error.
func Delay(d time.Duration) func(context.Context, int) error {
	return func(ctx context.Context, _ int) error {
		select {
		case <-time.After(d):
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}
