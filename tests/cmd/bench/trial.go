package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const trialTimeout = 5 * time.Minute

// A trialPlan describes a section that cannot use the shared cluster, because it damages or
// restarts a member or needs different etcd settings.
type trialPlan struct {
	// If parallaxRuns is zero, every row runs once in each round of the -rounds flag.
	parallaxRuns int // runs of each row whose name begins with parallaxName
	otherRuns    int // runs of each other row; at most parallaxRuns

	syncsFiles   bool // the members use a disk instead of memory, and sync their files
	usesTLS      bool // the members require mutual TLS
	usesRSA      bool // all certificates have RSA keys
	isConcurrent bool // all rows run at once, which suits only a light load
	columns      []column
	measure      func(*trial, context.Context) (figures, error)

	// These are passed on as the cluster.Options Version and RemoteRoundTrip.
	etcdVersion     string
	remoteRoundTrip time.Duration

	// timeout limits one measurement. Zero means trialTimeout, plus the time that the -measured flag asks for.
	timeout time.Duration

	// If sharedKeys is not empty, all measurements use one cluster that has these keys.
	// Otherwise, each gets a new cluster.
	sharedKeys load.KeySet
}

// usesRounds reports whether the -rounds and -measured flags apply to the plan.
func (p *trialPlan) usesRounds() bool { return p.parallaxRuns == 0 }

// A trial is one run of one row in a section with a trialPlan. It belongs to a single goroutine,
// and registers whatever it starts in cleanups.
type trial struct {
	bench    *benchmark
	row      string
	cluster  *cluster.Cluster
	leader   *cluster.Member
	follower *cluster.Member // the member to disrupt
	cleanups []func() error  // called in reverse order

	majorityProxy *parallax.Process // nil unless the row waits for a majority
}

// runTrials measures all rows of a section that has a trialPlan. The rows take turns, forward and
// then backward, so that a steady change in the host's speed favors none of them.
func (b *benchmark) runTrials(ctx context.Context, s *section, results resultTable) (err error) {
	shared := &trial{bench: b}
	defer func() { err = errors.Join(err, shared.cleanUp()) }()
	if s.trials.sharedKeys.Count > 0 {
		if err := shared.startCluster(ctx, s.trials); err != nil {
			return err
		}
	}

	var mu sync.Mutex // guards results
	group, ctx := errgroup.WithContext(ctx)
	if !s.trials.isConcurrent {
		group.SetLimit(1)
	}

	parallaxRuns, otherRuns := s.trials.parallaxRuns, s.trials.otherRuns
	if s.trials.usesRounds() {
		parallaxRuns, otherRuns = b.rounds, b.rounds
	}
	rows := slices.Clone(s.proxies)
	for run := range unlessQuick(b, parallaxRuns, 1) {
		if run > 0 {
			slices.Reverse(rows)
		}
		for _, cfg := range rows {
			if run >= otherRuns && !strings.HasPrefix(cfg.name, parallaxName) {
				continue
			}
			t := &trial{bench: b, row: cfg.name, cluster: shared.cluster}
			group.Go(func() error {
				values, err := t.run(ctx, s.trials)
				if err != nil {
					return fmt.Errorf("%s: %w", cfg, err)
				}
				mu.Lock()
				defer mu.Unlock()
				b.logf("%s: %s, run %d: %v", s, cfg, run+1, values)
				results.add(cfg.name, values)
				return nil
			})
		}
	}
	return group.Wait()
}

// run takes the measurement and cleans up. It starts a new cluster unless t.cluster is already set.
func (t *trial) run(ctx context.Context, plan *trialPlan) (_ figures, err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(plan.timeout, trialTimeout+t.bench.measured(4)))
	defer cancel()
	defer func() { err = errors.Join(err, t.cleanUp()) }()

	if t.cluster == nil {
		if err := t.startCluster(ctx, plan); err != nil {
			return nil, err
		}
	}

	t.leader, err = t.cluster.Leader(ctx)
	if err != nil {
		return nil, err
	}
	t.follower = t.cluster.OtherMembers(t.leader)[0]
	return plan.measure(t, ctx)
}

func (t *trial) cleanUp() (err error) {
	for _, cleanup := range slices.Backward(t.cleanups) {
		err = errors.Join(err, cleanup())
	}
	return err
}

func (t *trial) startCluster(ctx context.Context, plan *trialPlan) error {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	parent := t.bench.tempDir
	if plan.syncsFiles {
		parent = os.TempDir()
	}
	dir, err := os.MkdirTemp(parent, "parallax-trial-")
	if err != nil {
		return err
	}
	t.cleanups = append(t.cleanups, func() error { return os.RemoveAll(dir) })

	// Unless the plan measures fsync, the disk's latency would only add noise.
	opts := cluster.Options{
		Dir: dir, ElectionTimeout: time.Second, NoFsync: !plan.syncsFiles, TLS: plan.usesTLS,
		Version: plan.etcdVersion, RemoteRoundTrip: plan.remoteRoundTrip,
	}
	if plan.usesRSA {
		opts.CAOptions = []testutil.CertOption{testutil.WithRSA}
	}
	t.cluster, err = cluster.Start(ctx, opts)
	if err != nil {
		return err
	}
	t.cleanups = append(t.cleanups, t.cluster.Close)

	if _, err := t.cluster.Put(ctx, "/first", "v"); err != nil {
		return err
	}
	return t.populate(ctx, plan.sharedKeys)
}

// populate writes the keys to all members, or only a few of them in a smoke test.
func (t *trial) populate(ctx context.Context, keys load.KeySet) error {
	keys.Count = unlessQuick(t.bench, keys.Count, min(keys.Count, 100))
	return errors.Join(keys.Populate(ctx, t.cluster.Client()), t.cluster.WaitApplied(ctx))
}

// launchParallax starts one instance with the row's binary and mode.
func (t *trial) launchParallax(ctx context.Context, opts parallax.Options) (*parallax.Process, error) {
	path, isOlder := t.bench.parallaxPath, strings.HasSuffix(t.row, olderSuffix)
	if isOlder {
		path = t.bench.olderParallaxPath
	}
	opts.Flags = slices.Concat(opts.Flags, t.cluster.ClientFlags())
	switch {
	case !t.waitsForMajority():
		opts.Flags = append(opts.Flags, noWaitFlag)
	case isOlder:
		opts.Flags = append(opts.Flags, waitFlag)
	}
	if t.bench.profilePath != "" {
		opts.Flags = append(opts.Flags, "--log-level=debug") // enables /debug/pprof/
	}
	p, err := parallax.StartBinary(ctx, path, opts)
	if err != nil {
		return nil, err
	}
	// Cleanups run in reverse: Kill stops the process, and then Close checks its output.
	t.cleanups = append(t.cleanups, p.Close, p.Kill)
	return p, nil
}

// waitsForMajority reports whether the responses of the row's Parallax wait for a majority.
func (t *trial) waitsForMajority() bool {
	return strings.TrimSuffix(t.row, olderSuffix) != noWaitName
}

// startParallax starts n instances in front of all members, and waits until each has
// compared all keys.
func (t *trial) startParallax(ctx context.Context, n int, flags ...string) ([]*parallax.Process, error) {
	var instances []*parallax.Process
	for range n {
		p, err := t.launchParallax(ctx, parallax.Options{Endpoints: t.cluster.Endpoints(), Flags: flags})
		if err != nil {
			return nil, err
		}
		instances = append(instances, p)
	}
	for _, p := range instances {
		if err := waitForFirstScan(ctx, p); err != nil {
			return nil, err
		}
	}
	return instances, nil
}

func waitForFirstScan(ctx context.Context, p *parallax.Process) error {
	// A scan can take minutes, and more frequent scrapes would disturb concurrent rows.
	for ; ctx.Err() == nil; wait.Sleep(ctx, 100*time.Millisecond) {
		samples, err := p.Metrics(ctx)
		if err != nil || parallax.Sum(samples, "parallax_scan_verdict", `verdict="consistent"`) > 0 {
			return err
		}
	}
	return fmt.Errorf("wait for the first scan: %w", ctx.Err())
}

// unlessQuick returns normal, or quick if the run is only a smoke test.
func unlessQuick[T any](b *benchmark, normal, quick T) T {
	if b.quick {
		return quick
	}
	return normal
}
