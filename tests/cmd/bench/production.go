package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/kubedata"
)

// newProductionSections returns the sections that run once, on Kubernetes-shaped data.
func newProductionSections() []*section {
	return []*section{{
		name: "rehearsal",
		description: "An incident on three members of etcd " + binary.Etcd36 + " with fsync and mutual TLS, " +
			"each with a proxy that has the configuration for kubeadm.",
		isLarge:    true,
		standalone: (*benchmark).runRehearsal,
	}, {
		name:        "snapshot",
		description: "A check of a Kubernetes-shaped file that has just been written, with default flags.",
		isLarge:     true,
		standalone:  (*benchmark).runSnapshotCheck,
	}, {
		name:        "scale",
		description: "CPU time and peak memory of each command and admin endpoint, at two sizes of each input.",
		isLarge:     true,
		standalone:  (*benchmark).runScale,
	}}
}

// runStandalone prints the heading of a section, and runs the section in a new directory.
func (b *benchmark) runStandalone(ctx context.Context, s *section) (err error) {
	// b.tempDir is in memory, where these files would not fit and fsync would be free.
	dir, err := os.MkdirTemp("", "parallax-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	_, err = fmt.Fprintf(b.out, "\nSection `%s`: %s One run on %s, with %d cores and %s.\n",
		s, s.description, time.Now().Format(time.DateOnly), runtime.NumCPU(), runtime.Version())
	if err != nil {
		return err
	}
	return s.standalone(b, ctx, dir)
}

// runRehearsal runs TestRehearsal from tests/e2e/operator on a database of -rehearsal-mib MiB. It
// streams the test's output, so a failed run still shows the results of its earlier phases.
func (b *benchmark) runRehearsal(ctx context.Context, dir string) error {
	_, thisFile, _, _ := runtime.Caller(0)
	packageDir := filepath.Join(filepath.Dir(thisFile), "../../e2e/operator")

	// Run the test binary directly, because killing "go test" would leave it running.
	testPath := filepath.Join(dir, "operator.test")
	build := exec.CommandContext(ctx, "go", "test", "-C", packageDir, "-c", "-vet=off", "-o", testPath)
	if output, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the rehearsal: %w\n%s", err, output)
	}

	test := exec.CommandContext(ctx, testPath, "-test.v", "-test.run=^TestRehearsal$",
		fmt.Sprint("-rehearsal-mib=", b.rehearsalMiB))
	test.Dir = packageDir
	// With CI=true, a missing prerequisite fails the test instead of skipping it.
	test.Env = append(test.Environ(), "TMPDIR="+dir, "CI=true")
	test.Stderr = os.Stderr
	stdout, err := test.StdoutPipe()
	if err != nil {
		return err
	}
	if err := test.Start(); err != nil {
		return err
	}

	var writeErr error
	for reader := bufio.NewReader(stdout); ; {
		line, err := reader.ReadString('\n')
		if err != nil {
			return errors.Join(test.Wait(), writeErr)
		}
		if result, ok := strings.CutPrefix(strings.TrimLeft(line, " "), "result: "); ok {
			_, err := fmt.Fprint(b.out, result)
			writeErr = errors.Join(writeErr, err)
		} else {
			b.logf("%s", strings.TrimSuffix(line, "\n"))
		}
	}
}

// runSnapshotCheck fails unless "parallax check-snapshot" finds a generated file intact.
func (b *benchmark) runSnapshotCheck(ctx context.Context, dir string) error {
	data, path := kubedata.OfSize(b.snapshotMiB<<20), filepath.Join(dir, "snapshot.db")
	b.logf("snapshot: writing %d keys", data.NumKeys())
	if err := data.WriteSnapshot(ctx, path); err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !b.quick {
		syscall.Sync() // so that writing the file back does not slow the check down
	}

	b.logf("snapshot: checking %d MiB", info.Size()>>20)
	start := time.Now()
	peakBytes, err := runForPeakMemory(ctx, b.parallaxPath, "check-snapshot", path)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(b.out, "\n| | file, MiB | keys | stored revisions | time, s | peak memory, MiB |\n"+
		"|---|---|---|---|---|---|\n| `parallax check-snapshot` | %d | %d | %d | %.1f | %d |\n",
		info.Size()>>20, data.NumKeys(), data.NumKeys()+data.UpdatedPods, time.Since(start).Seconds(), peakBytes>>20)
	return err
}
