package binary

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// kubernetesVersion is the release that is installed from conda-forge.
const kubernetesVersion = "1.34.3"

// Kubernetes returns the path of a Kubernetes program such as "kube-apiserver"
// or "kubelet", or of "helm" or "coredns". All are in one directory. The first
// call installs them from conda-forge, which requires micromamba.
func Kubernetes(ctx context.Context, name string) (string, error) {
	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	unlock, err := lockBuild(ctx, root, "kubernetes")
	if err != nil {
		return "", err
	}
	defer unlock()

	dir := filepath.Join(root, "bin", "kubernetes-"+kubernetesVersion)
	path := filepath.Join(dir, "env", "bin", name)
	marker := filepath.Join(dir, "installed")
	if _, err := os.Stat(marker); err == nil {
		return path, nil
	}
	if err := installKubernetes(ctx, dir); err != nil {
		return "", err
	}
	return path, os.WriteFile(marker, nil, 0o644)
}

// installKubernetes replaces dir/env with a new conda environment.
func installKubernetes(ctx context.Context, dir string) error {
	if _, err := exec.LookPath("micromamba"); err != nil {
		return fmt.Errorf("install Kubernetes: %w; get it from https://mamba.readthedocs.io", err)
	}
	prefix := filepath.Join(dir, "env")
	if err := os.RemoveAll(prefix); err != nil {
		return err
	}

	fmt.Fprintf(os.Stderr, "installing Kubernetes %s from conda-forge\n", kubernetesVersion)
	cmd := exec.CommandContext(ctx, "micromamba", "create", "--quiet", "--yes", "--prefix", prefix,
		"--override-channels", "--channel", "conda-forge",
		"kubernetes-server=="+kubernetesVersion, "kubernetes-node=="+kubernetesVersion,
		"kubernetes-client=="+kubernetesVersion, "kubernetes-helm==4.2.0", "coredns==1.8.4")
	// Keep micromamba's caches and records out of the home directory.
	cmd.Env = append(os.Environ(), "CONDA_PKGS_DIRS="+filepath.Join(dir, "packages"),
		"HOME="+dir)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("install Kubernetes: %w\n%s", err, out)
	}
	return nil
}
