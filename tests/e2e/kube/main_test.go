// Command kube runs a real Kubernetes control plane on real etcd members, to
// test that Parallax is transparent to it. "make e2e-kube" runs the command.
//
// The same workload and faults are applied in three connection modes:
// kube-apiserver connects to etcd directly, through Parallax over a Unix
// socket, and through Parallax over HTTPS. The outcome must be the same in each
// mode.
//
// Three more tests follow. In the first, a Node object is deleted from the
// database of one member, and Parallax must report its key although all health
// checks pass. In the second, members are paused, wiped, moved and restored,
// and no object that was created through Parallax may be lost. In the third,
// all members are restored from a snapshot, and kube-apiserver must be served
// again without any action on Parallax.
//
// The report is written to standard output and progress to standard error. The
// exit code is 0 if all tests pass.
package main

import (
	"context"
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/command"
)

// runTimeout limits the duration of the whole run, including builds.
const runTimeout = 45 * time.Minute

// A connectionMode specifies how kube-apiserver connects to etcd.
type connectionMode string

const (
	modeDirect connectionMode = "direct" // without Parallax
	modeUnix   connectionMode = "unix"   // through Parallax, over a Unix socket
	modeHTTPS  connectionMode = "https"  // through Parallax, over TCP with TLS
)

// connectionModes lists the modes in the order in which they are tested. The
// first is the baseline for the others, and the last also runs testMissingNode.
var connectionModes = []connectionMode{modeDirect, modeUnix, modeHTTPS}

func main() { command.Main(run) }

func run(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	binaries, err := buildBinaries(ctx)
	if err != nil {
		return err
	}

	var results []result
	for _, mode := range connectionModes {
		r, err := runScenario(ctx, binaries, mode)
		if err != nil {
			return fmt.Errorf("%s: %w", mode, err)
		}
		results = append(results, r)
	}
	churnSummary, err := testMemberChurn(ctx, binaries)
	if err != nil {
		return err
	}

	fmt.Print(formatReport(results) + churnSummary)
	return compareResults(results)
}

// binaryPaths maps program names to the paths of their binaries.
type binaryPaths map[string]string

// buildBinaries builds Parallax and installs the Kubernetes control plane components.
func buildBinaries(ctx context.Context) (binaryPaths, error) {
	binaries := make(binaryPaths)
	for _, name := range []string{"kube-apiserver", "kube-controller-manager", "kube-scheduler"} {
		path, err := binary.Kubernetes(ctx, name)
		if err != nil {
			return nil, err
		}
		binaries[name] = path
	}
	path, err := binary.Parallax(ctx, false)
	binaries["parallax"] = path
	return binaries, err
}
