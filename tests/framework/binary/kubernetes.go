package binary

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// condaKubernetes is the release that is installed from conda-forge, which has no newer minor version.
const condaKubernetes = "1.34.3"

// versionedPrograms are the programs to which [KubernetesVersion] applies. The others do not
// talk to etcd or configure it, so they are not worth the time of a build.
var versionedPrograms = []string{"kubeadm", "kube-apiserver"}

// KubernetesVersion returns the version of kube-apiserver and kubeadm, such as "1.37.3". It is
// PARALLAXTEST_KUBERNETES, which make sets from KUBERNETES, or else conda-forge's release.
func KubernetesVersion() string {
	return cmp.Or(os.Getenv("PARALLAXTEST_KUBERNETES"), condaKubernetes)
}

// KubernetesMinorVersion returns the minor number of [KubernetesVersion], such as 38 for "1.38.0-rc.0".
// It returns 0 if the version is malformed.
func KubernetesMinorVersion() int {
	_, rest, _ := strings.Cut(KubernetesVersion(), ".")
	text, _, _ := strings.Cut(rest, ".")
	minor, _ := strconv.Atoi(text)
	return minor
}

// KubernetesEtcdVersion returns the version of etcd in which a Kubernetes control plane stores its
// data: the first version in PARALLAXTEST_ETCD, or else [Etcd36].
func KubernetesEtcdVersion() string { return EtcdVersionsOr(Etcd36)[0] }

// Kubernetes returns the path of a Kubernetes program such as "kube-apiserver"
// or "kubelet", or of "helm" or "coredns". The first call installs them from
// conda-forge into one directory, which requires micromamba. If [KubernetesVersion]
// is not conda-forge's release, kube-apiserver and kubeadm are built from source
// into another directory.
func Kubernetes(ctx context.Context, name string) (string, error) {
	// Install first in any case, so that a missing micromamba is reported before a long build.
	path, err := condaProgram(ctx, name)
	if err != nil || KubernetesVersion() == condaKubernetes || !slices.Contains(versionedPrograms, name) {
		return path, err
	}
	return buildKubernetesProgram(ctx, KubernetesVersion(), name)
}

// BuildKubernetes builds the programs that [Kubernetes] would otherwise build on first use. It does
// nothing if [KubernetesVersion] is conda-forge's release.
func BuildKubernetes(ctx context.Context) error {
	if KubernetesVersion() == condaKubernetes {
		return nil
	}
	for _, name := range versionedPrograms {
		if _, err := buildKubernetesProgram(ctx, KubernetesVersion(), name); err != nil {
			return err
		}
	}
	return nil
}

// buildKubernetesProgram builds tests/bin/kubernetes-<version>/<name> if it is missing, and returns that path.
func buildKubernetesProgram(ctx context.Context, version, name string) (string, error) {
	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	module := filepath.Join(root, "versions", "kubernetes-v"+version)
	if _, err := os.Stat(filepath.Join(module, "go.mod")); err != nil {
		return "", fmt.Errorf("%s %s: module %s not found; add it or use a pinned version", name, version, module)
	}

	// Set the version as Kubernetes's hack/lib/version.sh does. The programs would otherwise report v0.0.0.
	major, rest, _ := strings.Cut(version, ".")
	minor, _, _ := strings.Cut(rest, ".")
	ldflags := "-ldflags=-s -w"
	for _, pkg := range []string{"k8s.io/client-go/pkg/version", "k8s.io/component-base/version"} {
		ldflags += fmt.Sprintf(" -X %[1]s.gitVersion=v%[2]s -X %[1]s.gitMajor=%[3]s -X %[1]s.gitMinor=%[4]s",
			pkg, version, major, minor)
	}
	// The linker drops the debug information, so save the time of generating it.
	flags := []string{"-buildvcs=false", "-gcflags=all=-dwarf=false", ldflags}

	return buildOnce(ctx, root, "kubernetes-"+version, name, func(output string) error {
		fmt.Fprintf(os.Stderr, "building %s %s, which can take a quarter of an hour\n", name, version)
		// Kubernetes may need a newer Go than the rest of the project, so let the go command download it.
		return goBuild(ctx, module, output, "k8s.io/kubernetes/cmd/"+name, flags, "CGO_ENABLED=0", "GOTOOLCHAIN=auto")
	})
}

// condaProgram returns the path of a program from conda-forge, installing all of them if necessary.
func condaProgram(ctx context.Context, name string) (string, error) {
	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	unlock, err := lockBuild(ctx, root, "kubernetes")
	if err != nil {
		return "", err
	}
	defer unlock()

	dir := filepath.Join(root, "bin", "kubernetes-"+condaKubernetes)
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

	fmt.Fprintf(os.Stderr, "installing Kubernetes %s from conda-forge\n", condaKubernetes)
	cmd := exec.CommandContext(ctx, "micromamba", "create", "--quiet", "--yes", "--prefix", prefix,
		"--override-channels", "--channel", "conda-forge",
		"kubernetes-server=="+condaKubernetes, "kubernetes-node=="+condaKubernetes,
		"kubernetes-client=="+condaKubernetes, "kubernetes-helm==4.2.0", "coredns==1.8.4")
	// Keep micromamba's caches and records out of the home directory.
	cmd.Env = append(os.Environ(), "CONDA_PKGS_DIRS="+filepath.Join(dir, "packages"),
		"HOME="+dir)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("install Kubernetes: %w\n%s", err, out)
	}
	return nil
}
