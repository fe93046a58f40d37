package check

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
)

// defaultPeerURL is what a member gets from a restore without peer flags.
const defaultPeerURL = "http://localhost:2380"

// A LocalEtcd describes the etcd on this host, which need not belong to the cluster. Its fields are
// empty if they are unknown.
type LocalEtcd struct {
	// Name and PeerURLs come from etcd's configuration, and MemberID from its data directory.
	Name     string
	PeerURLs []string
	MemberID quorum.MemberID
	// DataDir and WALDir are paths on the host.
	DataDir, WALDir string
}

// A localHost describes the host on which the check runs.
type localHost struct {
	installation config.LocalInstallation
	etcd         LocalEtcd
}

// inspectHost looks for an etcd on this host. members is nil if the cluster is down.
func (o *Options) inspectHost(ctx context.Context, members []*pb.Member) localHost {
	host := localHost{installation: o.LocalInstallation(members)}
	if o.DescribeLocalEtcd == nil {
		return host
	}

	host.etcd = o.DescribeLocalEtcd(ctx, o.RootDir)
	if host.installation.Installer == "kubeadm" {
		// The flags in a kubeadm manifest are paths in the container. A restore needs the paths on
		// the host, or etcd would start with its old data.
		host.installation.DataDir, host.installation.WALDir = host.etcd.DataDir, host.etcd.WALDir
	}
	return host
}

// isLocal reports whether m is the etcd on this host. A name such as "default" can occur in several
// clusters, so the member ID must match too. The exception is kubeadm, which is detected only if
// its manifest matches the cluster's addresses.
func (h localHost) isLocal(m *pb.Member) bool {
	if m.GetName() != h.etcd.Name {
		return false
	}
	return h.installation.Installer == "kubeadm" || quorum.MemberID(m.GetID()) == h.etcd.MemberID
}

// hasOtherPeerURLs reports whether m runs on this host, and its configured peer URLs differ from
// its entry in the member list. Such a mismatch can go unnoticed, because etcd ignores the
// configured URLs once it has data.
func (h localHost) hasOtherPeerURLs(m *pb.Member) bool {
	return h.isLocal(m) && IsConfiguredWithOtherURLs(h.etcd.PeerURLs, m.GetPeerURLs())
}

// IsConfiguredWithOtherURLs reports whether a member's configured peer URLs are known to differ from
// its listed ones, in any order. It returns false if no URL is configured.
func IsConfiguredWithOtherURLs(configured, listed []string) bool {
	// A URL with a reference such as $(POD_IP) cannot be compared, because the kubelet expands it.
	hasVariable := strings.Contains(strings.Join(configured, ","), "$(")
	if len(configured) == 0 || hasVariable {
		return false
	}
	return !slices.Equal(slices.Sorted(slices.Values(configured)), slices.Sorted(slices.Values(listed)))
}

// peerURLsToRestore returns the peer URLs that m should have after a restore. The member list
// normally wins over the configuration, because "etcdctl member update" may have changed it. The
// exception is etcd's default URL, which an earlier restore without peer flags leaves behind.
func (h localHost) peerURLsToRestore(m *pb.Member) []string {
	if h.hasOtherPeerURLs(m) && slices.Equal(m.GetPeerURLs(), []string{defaultPeerURL}) {
		return h.etcd.PeerURLs
	}
	return m.GetPeerURLs()
}
