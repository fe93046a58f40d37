package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const trialTimeout = 3 * time.Minute

// A trialPlan describes a section that damages or restarts a member, or needs syncing disks,
// and therefore starts a new cluster for each measurement. The -rounds flag does not apply to it.
type trialPlan struct {
	parallaxRuns int  // for each row whose name begins with parallaxName
	otherRuns    int  // for each other row; at most parallaxRuns
	syncsFiles   bool // the members use a disk instead of memory, and sync their files
	columns      []column
	measure      func(*trial, context.Context) (figures, error)
}

// A trial is one measurement of one row.
type trial struct {
	bench    *benchmark
	row      string
	cluster  *cluster.Cluster
	leader   *cluster.Member
	follower *cluster.Member // the member to disrupt
	cleanups []func() error  // called in reverse order

	majorityProxy *parallax.Process // nil unless the row is majorityName
}

// runTrials measures all rows of a section that has a trialPlan. The rows take turns,
// so that a change in the host's speed affects all of them.
func (b *benchmark) runTrials(ctx context.Context, s *section, results resultTable) error {
	for run := range unlessQuick(b, s.trials.parallaxRuns, 1) {
		for _, cfg := range s.proxies {
			if run >= s.trials.otherRuns && !strings.HasPrefix(cfg.name, parallaxName) {
				continue
			}
			values, err := b.runTrial(ctx, s.trials, cfg.name)
			if err != nil {
				return fmt.Errorf("%s: %w", cfg, err)
			}
			b.logf("%s: %s, run %d: %v", s, cfg, run+1, values)
			results.add(cfg.name, values)
		}
	}
	return nil
}

func (b *benchmark) runTrial(ctx context.Context, plan *trialPlan, row string) (_ figures, err error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	parent := b.tempDir
	if plan.syncsFiles {
		parent = os.TempDir()
	}
	dir, err := os.MkdirTemp(parent, "parallax-trial-")
	if err != nil {
		return nil, err
	}
	t := &trial{bench: b, row: row}
	defer func() {
		for _, cleanup := range slices.Backward(t.cleanups) {
			err = errors.Join(err, cleanup())
		}
		err = errors.Join(err, os.RemoveAll(dir))
	}()

	t.cluster, err = cluster.Start(ctx, cluster.Options{Dir: dir, ElectionTimeout: time.Second, Fsync: plan.syncsFiles})
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, t.cluster.Close)
	if _, err := t.cluster.Put(ctx, "/first", "v"); err != nil {
		return nil, err
	}
	t.leader, err = t.cluster.Leader(ctx)
	if err != nil {
		return nil, err
	}
	t.follower = t.cluster.OtherMembers(t.leader)[0]
	return plan.measure(t, ctx)
}

// startParallax starts n instances of the row's binary in front of all members, and
// waits until each has compared all keys.
func (t *trial) startParallax(ctx context.Context, n int, flags ...string) ([]*parallax.Process, error) {
	path := t.bench.parallaxPath
	if strings.HasSuffix(t.row, olderSuffix) {
		path = t.bench.olderParallaxPath
	}
	var instances []*parallax.Process
	for range n {
		p, err := parallax.StartBinary(ctx, path, parallax.Options{Endpoints: t.cluster.Endpoints(), Flags: flags})
		if err != nil {
			return nil, err
		}
		t.cleanups = append(t.cleanups, p.Close, p.Kill)
		instances = append(instances, p)
	}
	for _, p := range instances {
		err := p.WaitMetrics(ctx, "the first scan", func(samples map[string]float64) bool {
			return parallax.Sum(samples, "parallax_scan_verdict", `verdict="consistent"`) > 0
		})
		if err != nil {
			return nil, err
		}
	}
	return instances, nil
}

// unlessQuick returns normal, or quick if the run is only a smoke test.
func unlessQuick[T any](b *benchmark, normal, quick T) T {
	if b.quick {
		return quick
	}
	return normal
}
