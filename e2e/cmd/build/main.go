// Command build builds the etcd members and tools that the e2e tests run, where
// they are not there yet, and shows how far it is. `make test` calls it first:
// the first time it takes minutes, and a test would be silent meanwhile.
package main

import (
	"context"
	"flag"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/internal/command"
)

func main() {
	smoke := flag.Bool("smoke", false, "only what make test runs")
	all := flag.Bool("all", false, "also what make track-record and make e2e-kube run")
	flag.Parse()
	command.Main(func(ctx context.Context) error { return build(ctx, *smoke, *all) })
}

// build goes in the order in which CI needs the programs.
func build(ctx context.Context, smoke, all bool) error {
	if _, err := binary.Etcdctl(ctx); err != nil {
		return err
	}
	if err := each(ctx, binary.Etcd, binary.Etcd36); err != nil || smoke {
		return err
	}
	if _, err := binary.Etcdutl(ctx); err != nil {
		return err
	}
	versions := append(binary.EtcdVersions(), binary.Etcd34, binary.Etcd355) // some tests name these two
	if err := each(ctx, binary.Etcd, versions...); err != nil || !all {
		return err
	}
	if err := each(ctx, binary.Etcd, binary.Etcd3521, binary.Etcd343, binary.Etcd33, binary.Etcd32); err != nil {
		return err
	}
	return each(ctx, binary.Kubernetes, "kubeadm", "kubectl", "kube-apiserver", "kube-controller-manager",
		"kube-scheduler")
}

func each(ctx context.Context, build func(context.Context, string) (string, error), names ...string) error {
	for _, name := range names {
		if _, err := build(ctx, name); err != nil {
			return err
		}
	}
	return nil
}
