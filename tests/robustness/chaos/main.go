// Command chaos injects process, disk and network faults into a real etcd
// cluster behind Parallax, and verifies what Parallax reports.
//
//	cd tests
//	go run ./chaos healthy -duration 5m [-etcd 3.5.35,mixed] [-seed 7] [-auth]
//	go run ./chaos storms -count 10 [-seed 7]
//
// In "healthy" mode, the members' data stays consistent, so Parallax must never
// report a divergence. In runs of ten minutes or more, its resource usage must
// not grow either. Clients use every watch option, and Parallax must check each
// of etcd's API guarantees without reporting a violation. The exceptions are
// early progress notifications, which etcd does send, and the durability
// violations that the command causes by restoring a backup.
//
// In "storms" mode, the command runs a series of divergence trials, which its
// output calls storms. Each trial makes one member diverge at a random point
// between other faults. Parallax must report that member and its keys, and
// nothing else.
//
// The exit status is 0 if these conditions hold. Ctrl-C stops the run
// gracefully and prints a report. After an interruption of any kind, including
// SIGKILL or a host failure, the -resume flag continues the latest run of the
// same mode. Several runs can share a directory.
//
// # Terms
//
// A step injects a member fault, a network fault or both, and then undoes them.
// In healthy mode, a round is a series of steps between a backup of the cluster
// and its restore, and a session is an uninterrupted series of rounds on one
// cluster.
//
// Long-running functions take two contexts. The context named interrupted is
// canceled by a signal and is checked only between steps or trials, so that the
// current fault is undone and a report can be produced. The context named ctx
// is used for the work itself.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/command"
)

// These are the modes that the first command-line argument selects.
const (
	modeHealthy = "healthy"
	modeStorms  = "storms"
)

func main() {
	command.Main(func(interrupted context.Context) error { return run(interrupted, os.Args[1:]) })
}

// options holds the command-line flags and the values that are derived from
// them.
type options struct {
	etcdVersions string // the comma-separated value of -etcd
	seed         uint64
	duration     time.Duration // how long to test each cluster in healthy mode
	numTrials    int           // the number of divergence trials in storms mode
	auth         bool          // enable etcd's authentication in healthy mode
	resume       bool

	clusters     [][]string // for each cluster to test, the etcd versions of its members
	parallaxPath string     // the path of the Parallax binary
	progress     *progress
}

// parseFlags parses the flags of the given mode. With -resume, it loads the
// progress of the interrupted run and uses that run's flags.
func parseFlags(mode string, args []string) (opts options, err error) {
	flags := flag.NewFlagSet("chaos "+mode, flag.ContinueOnError)
	flags.StringVar(&opts.etcdVersions, "etcd", "",
		"comma-separated etcd `versions`; \"mixed\" is 3.6 and 3.7 in one cluster (default 3.6.16; storms: all)")
	flags.Uint64Var(&opts.seed, "seed", 0, "random seed `number`; 0 picks a seed, which is printed in the report")
	flags.BoolVar(&opts.resume, "resume", false, "continue the latest interrupted run with its original flags")
	switch mode {
	case modeHealthy:
		flags.DurationVar(&opts.duration, "duration", time.Minute, "how long to test each etcd version")
		flags.BoolVar(&opts.auth, "auth", false, "enable etcd's authentication")
	case modeStorms:
		flags.IntVar(&opts.numTrials, "count", 5, "number of storms to run, with consecutive seeds")
	default:
		return opts, fmt.Errorf("unknown mode %q: want healthy or storms", mode)
	}
	if err := flags.Parse(args); err != nil {
		return opts, err
	}
	switch {
	case flags.NArg() > 0:
		return opts, fmt.Errorf("unexpected argument %q", flags.Arg(0))
	case opts.resume && flags.NFlag() > 1:
		return opts, errors.New("-resume reuses the flags of the interrupted run and cannot be combined with others")
	case opts.duration <= 0 && opts.numTrials <= 0:
		return opts, errors.New("-duration or -count must be positive")
	}

	if opts.resume {
		saved, err := loadLatestProgress(mode)
		if err != nil {
			return opts, err
		}
		opts, err = parseFlags(mode, saved.Args)
		opts.progress = saved
		return opts, err
	}

	if opts.seed == 0 {
		opts.seed = uint64(rand.Uint32())
	}
	opts.progress = &progress{
		Args: append(args, "-seed", fmt.Sprint(opts.seed)),
		path: progressPath(mode, fmt.Sprint(os.Getpid())),
	}
	if opts.etcdVersions == "" {
		opts.etcdVersions = binary.Etcd36
		if mode == modeStorms {
			opts.etcdVersions = strings.Join(binary.EtcdVersions(), ",")
		}
	}
	opts.clusters, err = parseClusterVersions(opts.etcdVersions)
	return opts, err
}

// parseClusterVersions parses the value of the -etcd flag. For each entry, it
// returns the etcd versions of the three members of a cluster.
func parseClusterVersions(list string) ([][]string, error) {
	var clusters [][]string
	for _, version := range strings.Split(list, ",") {
		if version == "mixed" {
			clusters = append(clusters, []string{binary.Etcd36, binary.Etcd37, binary.Etcd36})
			continue
		}
		if known := binary.KnownEtcdVersions(); !slices.Contains(known, version) {
			return nil, fmt.Errorf("-etcd: unknown version %q: want %s or mixed", version, strings.Join(known, ", "))
		}
		clusters = append(clusters, []string{version, version, version})
	}
	return clusters, nil
}

// run executes the mode named by args[0]. If it is interrupted, it keeps the
// progress file so that the run can be resumed.
func run(interrupted context.Context, args []string) error {
	mode := ""
	if len(args) > 0 {
		mode, args = args[0], args[1:]
	}
	opts, err := parseFlags(mode, args)
	if err != nil {
		return err
	}
	opts.parallaxPath, err = binary.Parallax(interrupted, false)
	if err != nil {
		return err
	}
	if err := opts.progress.save(); err != nil {
		return err
	}

	switch mode {
	case modeHealthy:
		err = runHealthyCommand(context.Background(), interrupted, opts)
	case modeStorms:
		err = runDivergenceTrials(context.Background(), interrupted, opts)
	}
	if interrupted.Err() != nil {
		return errors.Join(errors.New("interrupted: to continue, run again with only RESUME=1 (-resume)"), err)
	}
	return errors.Join(err, os.RemoveAll(opts.progress.path))
}
