package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// runTimeout limits the steps after the build, which take a few seconds on an
// idle host.
const runTimeout = 3 * time.Minute

// errNotDetected means that Parallax did not report the divergent key in time.
var errNotDetected = errors.New("the divergence was not detected")

// A demo holds the processes, clients and output of a running demonstration.
type demo struct {
	*terminal
	opts options

	// Each route has its own cluster, so that the clients of one cannot affect
	// the results of the other.
	direct, proxied route

	parallax     *parallax.Process
	dir          string // holds the data and the logs
	parallaxPath string
	etcdctlPath  string

	// completed means that the demo reached its last step without being
	// interrupted or losing its output. Otherwise, the --keep flag is ignored.
	completed bool
}

// runSteps runs the demo, and returns the time from sending the transaction
// until Parallax reported the divergent key.
func (d *demo) runSteps(ctx context.Context) (time.Duration, error) {
	if err := d.buildBinaries(ctx); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	if err := d.startRoutes(ctx); err != nil {
		return 0, err
	}

	d.printHeading("Trigger a real bug in both clusters: https://github.com/etcd-io/etcd/issues/18667")
	d.printf("One transaction writes %s and reads at a future revision.\n"+
		"%s rejects it, but the other two members apply the write.", checkoutKey, d.direct.local().Name)
	if err := d.onBothRoutes(ctx, (*route).triggerBug); err != nil {
		return 0, err
	}
	latency, err := d.waitForDetection(ctx)
	if err != nil {
		return 0, err
	}
	for _, step := range []func(context.Context) error{d.finishLoads, d.showHealth, d.showLog} {
		if err := step(ctx); err != nil {
			return 0, err
		}
	}
	d.printHarm()

	// The other figures depend on the speed of the host.
	if n := d.proxied.harm.StaleEntries; n > 0 {
		return 0, fmt.Errorf("%d cache entries are stale, although Parallax has reset the watches", n)
	}
	if d.direct.harm.StaleEntries == 0 {
		return 0, errors.New("the direct client's cache should lack the key, so the measurement has failed")
	}
	d.completed = ctx.Err() == nil && d.writeErr == nil
	return latency, nil
}

// onBothRoutes calls f for both routes at the same time.
func (d *demo) onBothRoutes(ctx context.Context, f func(*route, context.Context) error) error {
	var group errgroup.Group
	group.Go(func() error { return f(&d.direct, ctx) })
	group.Go(func() error { return f(&d.proxied, ctx) })
	return group.Wait()
}

// buildBinaries builds Parallax, etcd and etcdctl, unless they are already up
// to date.
func (d *demo) buildBinaries(ctx context.Context) error {
	d.printHeading("Build Parallax and etcd (this takes a few minutes the first time)")
	// Build Parallax and etcd concurrently, because both builds have long
	// single-threaded phases.
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() (err error) {
		d.parallaxPath, err = binary.Parallax(ctx, false)
		return err
	})
	group.Go(func() (err error) {
		if _, err := binary.Etcd(ctx, binary.Etcd36); err != nil {
			return err
		}
		d.etcdctlPath, err = binary.Etcdctl(ctx)
		return err
	})
	return group.Wait()
}

// startRoutes starts the clusters, Parallax and the clients.
func (d *demo) startRoutes(ctx context.Context) (err error) {
	d.printHeading("Run the same workload on two three-member clusters of etcd " + binary.Etcd36)
	d.dir, err = os.MkdirTemp("", "parallax-demo-")
	if err != nil {
		return err
	}
	err = d.onBothRoutes(ctx, func(r *route, ctx context.Context) error {
		return r.startCluster(ctx, d.dir, d.opts.keepRunning && r == &d.proxied)
	})
	if err != nil {
		return err
	}

	d.printf("%d clients send %d conditional writes and %d lists per second, and one keeps a watch cache.\n"+
		"Like kubeadm's kube-apiserver, they use one member, %s. (Clients of all three lose fewer writes.)\n"+
		"They reach it directly in one cluster, and through Parallax in the other:",
		numClients, writesPerSecond, listsPerSecond, d.direct.local().Name)
	if err := d.startParallax(ctx); err != nil {
		return err
	}
	if err := d.startProxiedLoad(ctx); err != nil {
		return err
	}
	if err := d.direct.startLoad(ctx, d.direct.local().ClientURL); err != nil {
		return err
	}
	if err := d.onBothRoutes(ctx, (*route).warmUp); err != nil {
		return err
	}
	if records := d.parallax.Records(); len(records) > 0 {
		return fmt.Errorf("a divergence was reported for a healthy cluster; please report this as a Parallax bug\n%s",
			records[0].Raw)
	}
	return nil
}

// startParallax starts a proxy that routes clients as the static Pod for kubeadm
// does, and waits until it has compared the members.
func (d *demo) startParallax(ctx context.Context) (err error) {
	local := d.proxied.local()
	opts := parallax.Options{
		Endpoints: []string{local.ClientURL},
		Flags:     []string{"--failover-to-discovered", "--reset-watches"},
	}
	if d.opts.keepRunning {
		opts.KeepDir = d.dir
	}
	d.printCommand(fmt.Sprintf("parallax serve --endpoints=$%s %s ...",
		strings.ToUpper(local.Name), strings.Join(opts.Flags, " ")))
	d.parallax, err = parallax.Start(ctx, opts)
	if err != nil {
		return err
	}
	return d.parallax.WaitMetrics(ctx, "Parallax to compare the members", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_scan_verdict", `verdict="consistent"`) > 0
	})
}

// startProxiedLoad starts the clients of Parallax. It starts over if one reaches
// another member than the local one, because that client would escape the bug.
func (d *demo) startProxiedLoad(ctx context.Context) error {
	const metric = "parallax_proxy_member_connections"
	label := fmt.Sprintf("etcd_endpoint=%q", d.proxied.local().ClientURL)
	return wait.Until(ctx, "all clients to reach the local member", func() error {
		d.proxied.stopLoad()
		if err := d.proxied.startLoad(ctx, d.parallax.ClientURL); err != nil {
			return err
		}
		samples, err := d.parallax.Metrics(ctx)
		if err != nil {
			return err
		}
		if local, all := parallax.Sum(samples, metric, label), parallax.Sum(samples, metric); local < all {
			return fmt.Errorf("it has %v of %v connections", local, all)
		}
		return nil
	})
}

// waitForDetection waits for Parallax to report the divergent key, checks that it
// names the right member, and returns how long that took.
func (d *demo) waitForDetection(ctx context.Context) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, d.opts.detectionTimeout)
	defer cancel()
	record, err := d.parallax.WaitRecord(ctx, func(r parallax.Record) bool {
		event := r.Decode()
		return event.Key == checkoutKey && len(event.Divergent) > 0
	})
	latency := record.ReceivedAt.Sub(d.proxied.triggeredAt)
	if err != nil || latency > d.opts.detectionTimeout {
		return 0, fmt.Errorf("%w within %v: %w", errNotDetected, d.opts.detectionTimeout,
			cmp.Or(err, context.DeadlineExceeded))
	}

	want := d.proxied.local().Name
	if names := record.Decode().Divergent; !slices.Equal(names, []string{want}) {
		return 0, fmt.Errorf("the key %s is missing on member %s, but Parallax attributed the difference to %q",
			checkoutKey, want, names)
	}
	return latency, nil
}

// finishLoads ends both workloads once Parallax has reset the watches.
func (d *demo) finishLoads(ctx context.Context) error {
	err := wait.Until(ctx, "Parallax to reset the watches", func() error {
		if !d.proxied.load.HasReloaded(1) {
			return errors.New("the cache has not reloaded")
		}
		return nil
	})
	if err != nil {
		return err
	}
	return d.onBothRoutes(ctx, (*route).finishLoad)
}

func (d *demo) showHealth(ctx context.Context) error {
	local := d.direct.local()
	d.printf("%s now has different data, yet it passes etcd's health check:", local.Name)
	return d.runCommand(ctx, command{
		path: d.etcdctlPath,
		args: []string{"endpoint", "health", "--endpoints=" + local.ClientURL},
		env:  []string{"ETCDCTL_DIAL_TIMEOUT=1m", "ETCDCTL_COMMAND_TIMEOUT=1m"},
	})
}

func (d *demo) showLog(ctx context.Context) error {
	d.printHeading("See what Parallax did")
	return d.runCommand(ctx, command{
		path: d.parallaxPath,
		args: []string{"log"},
		env:  []string{"PARALLAX_LISTEN_ADMIN_URLS=" + d.parallax.AdminURL},
		grep: regexp.MustCompile("checkout|drained|reset"),
	})
}

func (d *demo) printHarm() {
	d.printHeading(fmt.Sprintf("Compare what the clients saw, until %.1f s after the bug",
		d.direct.finishedAt.Sub(d.direct.triggeredAt).Seconds()))
	const format = "%-26s %12v %18v"
	row := func(title string, cell func(*route) any) { d.printf(format, title, cell(&d.direct), cell(&d.proxied)) }
	d.printf(format, "", "Directly", "Through Parallax")
	row("Last response from "+d.direct.local().Name, func(r *route) any {
		return fmt.Sprintf("%+d ms", r.harm.LastServed[r.local().ID].ResponseAt.Sub(r.triggeredAt).Milliseconds())
	})
	row("Failed requests", func(r *route) any { return r.harm.FailedRequests })
	row("Wrong lists", func(r *route) any { return fmt.Sprint(r.harm.WrongReads, " of ", r.harm.Reads) })
	row("Acknowledged writes lost", func(r *route) any { return fmt.Sprint(r.harm.LostWrites, " of ", r.harm.Writes) })
	row("Stale cache entries", func(r *route) any { return r.harm.StaleEntries })
}

// printKeepInstructions prints the URL of the status page, followed by shell
// commands for inspecting and finally stopping the processes that --keep leaves
// running.
func (d *demo) printKeepInstructions() {
	d.printHeading("Explore Parallax and its cluster, which are still running")
	d.printf("Open the status page, and try these commands. The last one stops and deletes everything.")

	etcdctlDir := filepath.Dir(d.etcdctlPath)
	parallaxDir := filepath.Dir(d.parallaxPath)
	pids := strings.Trim(fmt.Sprint(append(d.proxied.cluster.PIDs(), d.parallax.PID())), "[]")
	lines := []string{
		d.parallax.AdminURL + "/",
		// Set PARALLAX_ENDPOINTS rather than ETCDCTL_ENDPOINTS, because etcdctl
		// rejects the --endpoints flag if its own variable is set as well.
		fmt.Sprintf("export PATH=%s:%s:$PATH PARALLAX_ENDPOINTS=%s PARALLAX_LISTEN_ADMIN_URLS=%s",
			parallaxDir, etcdctlDir, strings.Join(d.proxied.cluster.Endpoints(), ","), d.parallax.AdminURL),
		"parallax check",
		fmt.Sprintf("kill -9 %s; rm -rf %s", pids, d.dir),
	}
	for _, line := range lines {
		d.printIndented(styleCyan, line)
	}
}

// finish stops all clients and processes, and removes their files. With --keep,
// it leaves Parallax and its cluster running, and prints instructions instead.
func (d *demo) finish() error {
	d.direct.stopLoad()
	d.proxied.stopLoad()
	err := d.direct.stopCluster()
	if d.opts.keepRunning && d.completed {
		d.printKeepInstructions()
		return err
	}
	if d.parallax != nil {
		err = errors.Join(err, d.parallax.Close())
	}
	return errors.Join(err, d.proxied.stopCluster(), os.RemoveAll(d.dir))
}

// printParallaxLogTail prints the end of Parallax's log, which may explain why
// it did not report the divergence.
func (d *demo) printParallaxLogTail() {
	const maxLines = 16
	d.printf("\nParallax did not report the divergence in time. These are the last lines of its log:")
	lines := bytes.SplitAfter(d.parallax.Log(), []byte("\n"))
	d.printOutput(string(bytes.Join(lines[max(0, len(lines)-maxLines):], nil)))
}
