package collect

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// SaveSnapshot saves a small bundle in dir, with the snapshot of one member and
// the status, member list and leases of all members. It returns the path of the
// snapshot file, whose checksum it has verified.
//
// It is meant for a repair, during which a divergent member may be losing
// writes. It therefore applies no rate limit, and does not wait long for
// anything but the snapshot. The other files are optional.
func SaveSnapshot(
	ctx context.Context, client *etcdclient.Cluster, id quorum.MemberID, dir string, progress *cli.Progress,
) (path string, err error) {
	members := client.View().MemberList()
	i := slices.IndexFunc(members, func(m *pb.Member) bool { return quorum.MemberID(m.GetID()) == id })
	if i < 0 {
		return "", fmt.Errorf("member %s is no longer in the member list", id)
	}
	b, err := bundle.Open(dir, cluster.FormatID(client.View().ClusterID))
	if err != nil {
		return "", err
	}
	defer b.Close()
	defer progress.Clear()

	// Keep the slice in a variable and read the outcome from it afterwards,
	// because b.Collect replaces each element with the manifest's entry.
	entries := new(Options).snapshotEntries(client, members[i:i+1], b.Path, progress, snapshotSources{})
	if err := b.Collect(ctx, entries); err != nil {
		return "", err
	}
	if reason := entries[0].MissingReason; reason != "" {
		return "", errors.New(reason)
	}

	const statusTimeout = 2 * time.Second
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	isFromHTTP := func(e *bundle.Entry) bool {
		name := filepath.Base(e.Path)
		return name == versionFileName || name == metricsFileName
	}
	err = b.Collect(ctx, slices.DeleteFunc(statusEntries(client, members), isFromHTTP))
	return filepath.Join(b.Path, entries[0].Path), err
}
