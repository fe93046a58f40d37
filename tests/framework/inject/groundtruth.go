package inject

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// GroundTruth describes how the members actually differ, as determined by
// reading them directly. Tests check Parallax's reports against it.
type GroundTruth struct {
	// Revisions maps each member's name to its current revision.
	Revisions map[string]int64

	// MinRevision is the lowest of those revisions. The keys of all members
	// were read at this revision.
	MinRevision int64

	// DivergentMemberByKey maps each divergent key to the name of the member
	// that disagrees with the other two, or to "" if all three disagree.
	// Differences in only create_revision and mod_revision are ignored.
	DivergentMemberByKey map[string]string
}

// DivergentKeys returns the divergent keys in sorted order.
func (t GroundTruth) DivergentKeys() []string {
	return slices.Sorted(maps.Keys(t.DivergentMemberByKey))
}

// ReadGroundTruth reads the keys under prefix from every member of a
// three-member cluster and compares them.
func ReadGroundTruth(ctx context.Context, c *cluster.Cluster, prefix string) (GroundTruth, error) {
	truth := GroundTruth{Revisions: make(map[string]int64), DivergentMemberByKey: make(map[string]string)}
	for _, m := range c.Members {
		// This read only serves to obtain the revision in the response header.
		resp, err := m.Client().Get(ctx, prefix, clientv3.WithSerializable())
		if err != nil {
			return truth, fmt.Errorf("read the revision of %s: %w", m.Name, err)
		}
		revision := resp.Header.Revision
		truth.Revisions[m.Name] = revision
		if truth.MinRevision == 0 || revision < truth.MinRevision {
			truth.MinRevision = revision
		}
	}

	contents := make(map[string]map[string]string) // indexed by key, then by member name
	for _, m := range c.Members {
		resp, err := m.Client().Get(ctx, prefix,
			clientv3.WithPrefix(), clientv3.WithSerializable(), clientv3.WithRev(truth.MinRevision))
		if err != nil {
			return truth, fmt.Errorf("read %s at revision %d: %w", m.Name, truth.MinRevision, err)
		}
		for _, kv := range resp.Kvs {
			key := string(kv.Key)
			if contents[key] == nil {
				contents[key] = make(map[string]string)
			}
			contents[key][m.Name] = formatComparedFields(kv)
		}
	}

	for key, contentByMember := range contents {
		if name, divergent := findDivergentMember(c.Members, contentByMember); divergent {
			truth.DivergentMemberByKey[key] = name
		}
	}
	return truth, nil
}

// formatComparedFields formats the fields of kv that are compared across
// members.
func formatComparedFields(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("version %d, lease %x, value %s", kv.Version, kv.Lease, kv.Value)
}

// findDivergentMember reports whether three members disagree about a key. If
// two of them agree, it also returns the name of the third.
func findDivergentMember(members []*cluster.Member, contentByMember map[string]string) (name string, divergent bool) {
	contentAt := func(i int) string { return contentByMember[members[i%len(members)].Name] }
	for i, m := range members {
		if contentAt(i+1) == contentAt(i+2) && contentAt(i) != contentAt(i+1) {
			return m.Name, true
		}
	}
	return "", contentByMember[members[0].Name] != contentByMember[members[1].Name]
}
