// Command build builds any missing etcd binaries and tools that the end-to-end
// tests need, and prints its progress.
//
// "make test" runs it before the tests, because the first build takes several
// minutes, during which "go test" would print nothing.
package main

import (
	"context"
	"flag"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

func main() {
	smoke := flag.Bool("smoke", false, "build only the binaries that 'make test' needs")
	all := flag.Bool("all", false, "also build the old etcd versions that the full track record needs")
	kubeadm := flag.Bool("kubeadm", false, "build only the binaries that 'make test-kubernetes' needs")
	kubernetes := flag.Bool("kubernetes", false, "only install Kubernetes and containerd, with micromamba and apt")
	prometheus := flag.Bool("prometheus", false, "only install Prometheus and node_exporter, with apt")
	flag.Parse()
	process.Main(func(ctx context.Context) error {
		if *kubernetes {
			return installKubernetes(ctx)
		}
		if *kubeadm {
			return buildForKubeadm(ctx)
		}
		if *prometheus {
			_, err := binary.Prometheus(ctx)
			return err
		}
		return build(ctx, *smoke, *all)
	})
}

func installKubernetes(ctx context.Context) error {
	if _, err := binary.Kubernetes(ctx, "kube-apiserver"); err != nil {
		return err
	}
	if _, err := binary.Containerd(ctx); err != nil {
		return err
	}
	_, err := binary.Crictl(ctx)
	return err
}

func buildForKubeadm(ctx context.Context) error {
	if _, err := binary.Etcdctl(ctx); err != nil {
		return err
	}
	if err := buildEtcd(ctx, binary.Etcd36, binary.KubernetesEtcdVersion()); err != nil {
		return err
	}
	if _, err := binary.Crictl(ctx); err != nil {
		return err
	}
	return binary.BuildKubernetes(ctx)
}

// build builds the binaries in the order in which CI needs them.
func build(ctx context.Context, smoke, all bool) error {
	if _, err := binary.Etcdctl(ctx); err != nil {
		return err
	}
	if err := buildEtcd(ctx, binary.Etcd36); err != nil {
		return err
	}
	if smoke {
		return nil
	}

	if _, err := binary.Etcdutl(ctx); err != nil {
		return err
	}
	if _, err := binary.Etcdctl34(ctx); err != nil {
		return err
	}
	// Some tests request etcd 3.4.13, 3.5.5 and 3.5.21 explicitly.
	versions := append(binary.EtcdVersions(), binary.Etcd34, binary.Etcd355, binary.Etcd3521)
	if err := buildEtcd(ctx, versions...); err != nil {
		return err
	}
	if err := binary.BuildKubernetes(ctx); err != nil {
		return err
	}
	if !all {
		return nil
	}
	return buildEtcd(ctx,
		binary.Etcd3516, binary.Etcd3513, binary.Etcd352, binary.Etcd350,
		binary.Etcd343, binary.Etcd33, binary.Etcd32)
}

func buildEtcd(ctx context.Context, versions ...string) error {
	for _, version := range versions {
		if _, err := binary.Etcd(ctx, version); err != nil {
			return err
		}
	}
	return nil
}
