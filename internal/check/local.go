package check

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A LocalEtcd describes the etcd on this host, which need not belong to the cluster. Its
// fields are empty if they are unknown.
type LocalEtcd struct {
	// DataDir and WALDir are paths on the host.
	DataDir, WALDir string
}

// inspectHost sets r.local. members is nil if the cluster is down.
func (r *run) inspectHost(ctx context.Context, members []*pb.Member) {
	r.local = r.LocalInstallation(members)
	if r.DescribeLocalEtcd == nil {
		return
	}
	etcd := r.DescribeLocalEtcd(ctx, r.RootDir)
	if r.local.Installer == "kubeadm" {
		r.local.DataDir, r.local.WALDir = etcd.DataDir, etcd.WALDir
	}
}
