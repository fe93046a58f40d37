package binary

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// crictlVersion must have the same minor version as the kubelet, which is condaKubernetes.
const crictlVersion = "1.34.0"

// Crictl returns the path of crictl, building it if necessary. Neither Debian
// nor conda-forge has a package.
func Crictl(ctx context.Context) (string, error) {
	dir, err := installOnce(ctx, "crictl-"+crictlVersion, `GOBIN=$PWD CGO_ENABLED=0 `+
		`go install -trimpath -ldflags='-s -w' sigs.k8s.io/cri-tools/cmd/crictl@v`+crictlVersion)
	return filepath.Join(dir, "crictl"), err
}

// Containerd returns the directory of Debian's containerd, its shims, ctr and
// runc. The first call downloads them, which requires apt's package lists. They
// are only unpacked, because installing them would start a service.
func Containerd(ctx context.Context) (string, error) {
	dir, err := installOnce(ctx, "containerd",
		`apt-get -q download containerd runc; for p in *.deb; do dpkg-deb -x "$p" .; rm "$p"; done`)
	return filepath.Join(dir, "usr", "bin"), err
}

// installOnce returns the directory tests/bin/<name>, running the shell script to populate it on
// first use. The script runs in a staging directory that is renamed on success, so an interrupted
// installation is never mistaken for a complete one.
func installOnce(ctx context.Context, name, script string) (string, error) {
	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	unlock, err := lockBuild(ctx, root, name)
	if err != nil {
		return "", err
	}
	defer unlock()

	dir := filepath.Join(root, "bin", name)
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}

	fmt.Fprintf(os.Stderr, "installing %s\n", name)
	partial := dir + ".new"
	if err := os.RemoveAll(partial); err != nil {
		return "", err
	}
	if err := os.Mkdir(partial, 0o755); err != nil {
		return "", err
	}

	cmd := exec.CommandContext(ctx, "sh", "-ec", script)
	cmd.Dir = partial
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("install %s: %w\n%s", name, err, out)
	}
	return dir, os.Rename(partial, dir)
}
