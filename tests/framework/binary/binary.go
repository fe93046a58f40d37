// Package binary builds the programs that the end-to-end tests run and caches
// them in tests/bin.
//
// etcd is built from source. Each directory tests/versions/v* is a Go module whose
// go.mod and go.sum pin one version. Kubernetes is installed from conda-forge, and
// tests/versions/kubernetes-v* pins a newer kube-apiserver and kubeadm.
package binary

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// These etcd versions are pinned by a module in tests/versions.
const (
	// Etcd34 is the newest 3.4 release whose source is available from the Go
	// module proxy. etcd 3.4 is no longer maintained, so only the core of the
	// contract test suite runs against it.
	Etcd34 = "3.4.13"

	// Etcd35, Etcd36 and Etcd37 are the versions that are tested in full.
	Etcd35 = "3.5.37"
	Etcd36 = "3.6.18"
	Etcd37 = "3.7.5"

	// The following versions have known data inconsistency bugs, which tests/robustness reproduces.
	// See "Track record" in docs/design/measurements.md.
	Etcd32   = "3.2.26" // etcd issue 11689
	Etcd343  = "3.4.3"  // etcd issues 11651 and 11613
	Etcd350  = "3.5.0"  // etcd issues 13196 and 13514
	Etcd352  = "3.5.2"  // etcd issues 12535 and 13766
	Etcd355  = "3.5.5"  // etcd issues 14571, 14685, 15220, 15271, 17529 and 18089, and pull request 22134
	Etcd3513 = "3.5.13" // etcd issue 17780
	Etcd3516 = "3.5.16" // etcd issues 19179 and 20271
	Etcd3521 = "3.5.21" // etcd issues 14009, 20221 and 20418, and pull request 20693

	// Etcd33 is the version that a 3.2 member is upgraded to in order to
	// reproduce etcd issue 11689.
	Etcd33 = "3.3.18"
)

// etcdctlVersion is the version of etcdctl and etcdutl that is used with every
// server version. Its module lists both programs as tools.
const etcdctlVersion = Etcd36

// KnownEtcdVersions returns the fully tested etcd versions, oldest first.
func KnownEtcdVersions() []string { return []string{Etcd35, Etcd36, Etcd37} }

// EtcdVersionsOr returns the comma-separated versions in PARALLAXTEST_ETCD, which
// make sets from ETCD, or the defaults if there are none.
func EtcdVersionsOr(defaults ...string) []string {
	if list := os.Getenv("PARALLAXTEST_ETCD"); list != "" {
		return strings.Split(list, ",")
	}
	return defaults
}

// EtcdVersions returns the etcd versions that most tests run against: the oldest and newest of
// [KnownEtcdVersions], or all of them with FULL=1. PARALLAXTEST_ETCD overrides both defaults.
func EtcdVersions() []string {
	known := KnownEtcdVersions()
	if testutil.IsFull() {
		return EtcdVersionsOr(known...)
	}
	return EtcdVersionsOr(known[0], known[len(known)-1])
}

// AllEtcdVersions is like [EtcdVersions], but the default with FULL=1 includes etcd
// 3.4, which is only partially tested.
func AllEtcdVersions() []string {
	if testutil.IsFull() {
		return EtcdVersionsOr(append([]string{Etcd34}, KnownEtcdVersions()...)...)
	}
	return EtcdVersions()
}

// RaceEnabled reports whether E2E_RACE is set, which requests a Parallax binary
// built with the race detector. It is independent of "go test -race", because
// the tests themselves do not need the detector and run faster without it.
func RaceEnabled() bool { return os.Getenv("E2E_RACE") != "" }

// IsBefore reports whether a version of etcd is older than a release, such as "3.6.0".
func IsBefore(version, release string) bool { return cluster.ParseVersion(version).Before(release) }

// Etcd returns the path of the etcd server binary for a version such as
// "3.6.18", building it first if necessary.
func Etcd(ctx context.Context, version string) (string, error) {
	pkg := "go.etcd.io/etcd/server/v3"
	switch {
	case IsBefore(version, "3.4.0"):
		pkg = "github.com/coreos/etcd"
	case IsBefore(version, "3.5.0"):
		pkg = "go.etcd.io/etcd" // etcd was a single module before 3.5
	}
	return buildPinned(ctx, version, "etcd", pkg)
}

// Etcdctl returns the path of the etcdctl binary, building it if necessary.
func Etcdctl(ctx context.Context) (string, error) {
	return buildPinned(ctx, etcdctlVersion, "etcdctl", "go.etcd.io/etcd/etcdctl/v3")
}

// Etcdctl34 returns the path of etcdctl 3.4, building it if necessary. Unlike later
// versions, it leaves the old cluster's members in the database when it restores a snapshot.
func Etcdctl34(ctx context.Context) (string, error) {
	return buildPinned(ctx, Etcd34, "etcdctl", "go.etcd.io/etcd/etcdctl")
}

// Etcdutl returns the path of the etcdutl binary, building it if necessary.
func Etcdutl(ctx context.Context) (string, error) {
	return buildPinned(ctx, etcdctlVersion, "etcdutl", "go.etcd.io/etcd/etcdutl/v3")
}

// buildPinned builds pkg as tests/bin/<version>/<name> and returns that path.
// A pinned version never changes, so an existing binary is reused.
func buildPinned(ctx context.Context, version, name, pkg string) (string, error) {
	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	module := filepath.Join(root, "versions", "v"+version)
	if _, err := os.Stat(filepath.Join(module, "go.mod")); err != nil {
		return "", fmt.Errorf("%s %s: module %s not found; add it or use one of %s",
			name, version, module, strings.Join(KnownEtcdVersions(), ", "))
	}

	return buildOnce(ctx, root, version, name, func(output string) error {
		// Announce the build, because the calling test would otherwise seem to hang.
		fmt.Fprintf(os.Stderr, "building %s %s, which takes a minute or two\n", name, version)
		// etcd and etcdctl are compiled with the same compiler flags as Parallax,
		// so that the demo compiles their shared dependencies only once.
		flags := []string{"-ldflags=-s -w"}
		if IsBefore(version, "3.3.0") {
			dir, err := os.MkdirTemp("", "parallax-codec-")
			if err != nil {
				return err
			}
			defer func() { _ = os.RemoveAll(dir) }()
			if err := patchCodec(ctx, module, dir); err != nil {
				return err
			}
			flags = append(flags, "-modfile="+filepath.Join(dir, "go.mod"))
		}
		return goBuild(ctx, module, output, pkg, flags, "CGO_ENABLED=0")
	})
}

// patchCodec writes a go.mod to dir with which etcd 3.2 uses a corrected copy of github.com/ugorji/go.
// The original has a base64 alphabet with a repeated character, for which Go 1.22 and later panic.
func patchCodec(ctx context.Context, module, dir string) error {
	cmd := exec.CommandContext(ctx, "sh", "-ec", `codec=github.com/ugorji/go
		go mod download $codec
		cp -R "$(go list -m -f '{{.Dir}}' $codec)" "$1/codec"
		chmod -R u+w "$1"
		echo "module $codec" >"$1/codec/go.mod"
		sed -i 's/0123456789__"/0123456789_."/' "$1/codec/codec/gen.go"
		cp go.mod go.sum "$1"
		go mod edit -replace "$codec=$1/codec" "$1/go.mod"`, "sh", dir)
	cmd.Dir = module
	cmd.Env = append(os.Environ(), "GOWORK=off")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("patch github.com/ugorji/go: %w\n%s", err, out)
	}
	return nil
}

// buildOnce returns the path tests/bin/<dir>/<name>. If that file is missing, it calls build to
// write the program to a temporary path, which it renames on success.
func buildOnce(ctx context.Context, root, dir, name string, build func(output string) error) (string, error) {
	target := filepath.Join(root, "bin", dir, name)
	if _, err := os.Stat(target); err == nil {
		return target, nil
	}

	unlock, err := lockBuild(ctx, root, dir)
	if err != nil {
		return "", err
	}
	defer unlock()
	if _, err := os.Stat(target); err == nil {
		return target, nil // another process built it while this one waited for the lock
	}

	if err := build(target + ".new"); err != nil {
		return "", err
	}
	return target, os.Rename(target+".new", target)
}

// parallaxPaths caches the results of [Parallax], keyed by its race argument.
// Running "go build" takes about a second even if no source file has changed.
var parallaxPaths sync.Map

// Parallax builds cmd/parallax from this source tree and returns the path of
// the binary. If race is true, it enables the race detector, which requires a C
// compiler. If GOCOVERDIR is set, the binary writes its coverage there. Later calls in
// the same process reuse the result.
func Parallax(ctx context.Context, race bool) (string, error) {
	if path, ok := parallaxPaths.Load(race); ok {
		return path.(string), nil
	}
	name, cgo := "parallax", "CGO_ENABLED=0"
	var flags []string
	if race {
		name, cgo = "parallax-race", "CGO_ENABLED=1"
		flags = []string{"-race"}
	}
	if os.Getenv("GOCOVERDIR") != "" {
		flags = append(flags, "-cover", "-covermode=atomic")
	}

	root, err := sourceRoot()
	if err != nil {
		return "", err
	}
	unlock, err := lockBuild(ctx, root, "parallax")
	if err != nil {
		return "", err
	}
	defer unlock()

	output := filepath.Join(root, "bin", "build", name)
	if err := goBuild(ctx, filepath.Dir(root), output, "./cmd/parallax", flags, cgo); err != nil {
		return "", err
	}

	// The go command may write its output in place, and another test process
	// may be about to execute the binary, so publish it with an atomic rename.
	target := filepath.Join(root, "bin", name)
	link := target + ".new"
	// An earlier link is left behind if the binary was unchanged, because
	// renaming a file onto another hard link to itself does nothing.
	_ = os.Remove(link)
	if err := os.Link(output, link); err != nil {
		return "", err
	}
	if err := os.Rename(link, target); err != nil {
		return "", err
	}
	parallaxPaths.Store(race, target)
	return target, nil
}

// sourceRoot returns the path of the tests directory, which it derives from the
// location of this source file.
//
// Every request for a program passes through here, so it also keeps the calling
// test out of the test cache.
func sourceRoot() (string, error) {
	if err := DisableTestCache(); err != nil {
		return "", err
	}
	_, file, _, _ := runtime.Caller(0)
	root := filepath.Join(filepath.Dir(file), "../..")
	goMod, err := os.ReadFile(filepath.Join(root, "go.mod"))
	if err != nil || !bytes.Contains(goMod, []byte("/parallax/tests\n")) {
		return "", fmt.Errorf("tests module not found at %q: build in the source tree, without -trimpath", root)
	}
	return root, nil
}
