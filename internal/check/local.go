package check

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
)

// defaultPeerURL is what a member gets from a restore without peer flags.
const defaultPeerURL = "http://localhost:2380"

// A LocalEtcd describes the etcd on this host, which need not belong to the cluster. Its
// fields are empty if they are unknown.
type LocalEtcd struct {
	// Name and PeerURLs are from its configuration, and MemberID is from its data.
	Name     string
	PeerURLs []string
	MemberID quorum.MemberID
	// DataDir and WALDir are paths on the host.
	DataDir, WALDir string
}

// inspectHost sets r.local and r.localEtcd. members is nil if the cluster is down.
func (r *run) inspectHost(ctx context.Context, members []*pb.Member) {
	r.local = r.LocalInstallation(members)
	if r.local.FileErr != nil {
		r.warnf(report.CodeInstallerFileUnusable, "Parallax %v", r.local.FileErr)
	}
	if r.DescribeLocalEtcd == nil {
		return
	}
	r.localEtcd = r.DescribeLocalEtcd(ctx, r.RootDir)
	if r.local.Installer == "kubeadm" {
		r.local.DataDir, r.local.WALDir = r.localEtcd.DataDir, r.localEtcd.WALDir
	}
	for _, m := range members {
		r.warnOfOtherPeerURLs(m)
	}
}

// isLocal reports whether m is the etcd on this host. A kubeadm manifest has already been
// matched with the cluster's addresses, so its data is not needed.
func (r *run) isLocal(m *pb.Member) bool {
	if m.GetName() != r.localEtcd.Name {
		return false
	}
	return r.local.Installer == "kubeadm" || quorum.MemberID(m.GetID()) == r.localEtcd.MemberID
}

// hasOtherPeerURLs reports whether m runs on this host, and is configured with other peer
// URLs than it is listed with. etcd ignores that setting once it has data.
func (r *run) hasOtherPeerURLs(m *pb.Member) bool {
	configured := slices.Sorted(slices.Values(r.localEtcd.PeerURLs))
	hasVariable := strings.Contains(strings.Join(configured, ","), "$(")
	if !r.isLocal(m) || len(configured) == 0 || hasVariable {
		return false
	}
	return !slices.Equal(configured, slices.Sorted(slices.Values(m.GetPeerURLs())))
}

func (r *run) warnOfOtherPeerURLs(m *pb.Member) {
	if !r.hasOtherPeerURLs(m) || r.report.HasNotice(report.CodePeerURLMismatch) {
		return
	}
	r.report.Warn(noticef(report.CodePeerURLMismatch, "%s is listed with the peer URL %s, but is configured with %s",
		m.GetName(), strings.Join(m.GetPeerURLs(), ","), strings.Join(r.localEtcd.PeerURLs, ","),
	).WithMembers(quorum.MemberID(m.GetID()).String()))
}

// peerURLsToRestore replaces only etcd's default. Any other listed URL may be the result of
// "etcdctl member update", and so be newer than the configuration.
func (r *run) peerURLsToRestore(m *pb.Member) []string {
	r.warnOfOtherPeerURLs(m) // m is from the file if the cluster is down
	if r.hasOtherPeerURLs(m) && slices.Equal(m.GetPeerURLs(), []string{defaultPeerURL}) {
		return r.localEtcd.PeerURLs
	}
	return m.GetPeerURLs()
}
