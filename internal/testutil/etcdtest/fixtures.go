package etcdtest

import (
	"context"
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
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
	return ServeKVs(kvs...)
}

// StartWithThousandKeys starts three fake members at revision 10 that use [ServeThousandKeys]. The
// third member has a different value for the keys whose numbers are listed in divergentKeys.
func StartWithThousandKeys(t *testing.T, divergentKeys ...int) *Cluster {
	c := Start(t, 3, 10)
	for i, m := range c.Members {
		m.Update(func(m *Member) {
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

// StartWith starts a fake cluster with one member for each of the
// configure functions, and returns the URL of the first member.
func StartWith(t *testing.T, configure ...func(*Member)) string {
	c := Start(t, len(configure), 1)
	for i, m := range c.Members {
		m.Update(configure[i])
	}
	return c.URLs()[0]
}

// StartWithSecrets starts three fake members with four keys, two of
// which are Kubernetes Secrets. The third member is missing /app/tenant-aaaa
// and one of the Secrets.
func StartWithSecrets(t *testing.T) *Cluster {
	c := Start(t, 3, 10)
	keys := []*mvccpb.KeyValue{
		KeyValue("/app/tenant-aaaa", "v"), KeyValue("/registry/pods/default/web", "v"),
		KeyValue("/registry/secrets/default/token-bbbb", "v"), KeyValue("/registry/secrets/default/token-cccc", "v"),
	}
	for _, m := range c.Members {
		m.Update(func(m *Member) { m.RangeFunc = ServeKVs(keys...) })
	}
	c.Members[2].Update(func(m *Member) {
		m.RangeFunc = ServeKVs(keys[1], keys[3])
	})
	return c
}

// StartDivergent starts three fake members at revision 10. The first two store the given keys,
// which must be sorted, and the third is empty.
func StartDivergent(t *testing.T, keys ...string) *Cluster {
	c := Start(t, 3, 10)
	for _, m := range c.Members[:2] {
		m.SetKeys("v", keys...)
	}
	return c
}
