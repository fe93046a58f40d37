package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// runTimeout limits the steps after the build, which take a few seconds on an
// idle host.
const runTimeout = 3 * time.Minute

// A demo holds the processes, clients and output of a running demonstration.
type demo struct {
	*terminal
	opts options

	// Each route has its own cluster, so that the clients of one cannot affect
	// the results of another.
	direct, proxied route

	parallaxPath string
	etcdctlPath  string

	// completed means that the demo reached its last step without being
	// interrupted or losing its output. Otherwise, the --keep flag is ignored.
	completed bool
}

// runSteps runs the demo, and returns the time from sending the transaction
// until Parallax reported the divergent key.
func (d *demo) runSteps(ctx context.Context) (time.Duration, error) {
	if err := d.createKeepDir(); err != nil {
		return 0, err
	}
	if err := d.buildBinaries(ctx); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	if err := d.startRoutes(ctx, abort); err != nil {
		return 0, err
	}

	d.printHeading("Trigger a real bug in each cluster: https://github.com/etcd-io/etcd/issues/18667")
	d.printf("One transaction writes %s and reads at a future revision.\n"+
		"%s rejects it, but the other two members apply the write.", checkoutKey, d.direct.member().Name)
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
	if err := d.checkHarm(); err != nil {
		return 0, err
	}
	d.completed = ctx.Err() == nil && d.writeErr == nil
	return latency, nil
}

// checkHarm fails if Parallax's client was harmed, or if the bug has not affected the direct client.
func (d *demo) checkHarm() error {
	switch harm := d.proxied.harm; {
	case harm.LostWrites > 0:
		return fmt.Errorf("%d acknowledged writes were lost through Parallax", harm.LostWrites)
	case harm.StaleEntries > 0:
		return fmt.Errorf("%d cache entries are stale behind Parallax", harm.StaleEntries)
	case d.direct.harm.StaleEntries == 0:
		return errors.New("the direct client's cache should lack the key, so the measurement has failed")
	}
	return nil
}

// onBothRoutes runs the steps in order, each on both routes at the same time.
func (d *demo) onBothRoutes(ctx context.Context, steps ...func(*route, context.Context) error) error {
	for _, step := range steps {
		var group errgroup.Group
		for _, r := range []*route{&d.direct, &d.proxied} {
			group.Go(func() error { return step(r, ctx) })
		}
		if err := group.Wait(); err != nil {
			return err
		}
	}
	return nil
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

// startRoutes starts the clusters, Parallax and the clients. It calls abort if Parallax exits later,
// because the client would otherwise retry until the demo times out.
func (d *demo) startRoutes(ctx context.Context, abort context.CancelCauseFunc) error {
	d.printHeading("Run the same workload on two clusters of etcd " + binary.Etcd36 + ", each with three members")
	if err := d.onBothRoutes(ctx, (*route).startCluster); err != nil {
		return err
	}
	d.printf("A client sends %d conditional writes per second, mostly to %d keys. It also lists and watches.\n"+
		"Like kubeadm's kube-apiserver, it uses one member, %s. (Clients of all three lose fewer writes.)\n"+
		"It reaches that member directly in the first cluster, and through this proxy in the second:",
		writesPerSecond, numKeys, d.direct.member().Name)
	d.printCommand("parallax serve --listen-client-urls $PROXY --endpoints $M1,$M2,$M3")
	if err := d.proxied.startProxy(ctx, abort); err != nil {
		return err
	}

	if err := d.onBothRoutes(ctx, (*route).startClient, (*route).warmUp); err != nil {
		return err
	}
	if records := d.proxied.proxy.Records(); len(records) > 0 {
		return fmt.Errorf("a divergence was reported for a healthy cluster; please report this as a Parallax bug\n%s",
			records[0].Raw)
	}
	return nil
}

// waitForDetection waits for Parallax to report the divergent key, checks that it
// names the right member, and returns how long that took.
func (d *demo) waitForDetection(ctx context.Context) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, d.opts.detectionTimeout)
	defer cancel()
	record, err := d.proxied.proxy.WaitRecord(ctx, func(r parallax.Record) bool {
		event := r.Decode()
		return event.Key == checkoutKey && len(event.Divergent) > 0
	})
	latency := record.ReceivedAt.Sub(d.proxied.triggeredAt)
	if err != nil || latency > d.opts.detectionTimeout {
		return 0, fmt.Errorf("the divergence was not detected within %v: %w", d.opts.detectionTimeout,
			cmp.Or(err, context.DeadlineExceeded))
	}

	want := d.proxied.member().Name
	if names := record.Decode().Divergent; !slices.Equal(names, []string{want}) {
		return 0, fmt.Errorf("the key %s is missing on member %s, but Parallax attributed the difference to %q",
			checkoutKey, want, names)
	}
	return latency, nil
}

// finishLoads ends both workloads once the client behind Parallax has carried on with another member.
func (d *demo) finishLoads(ctx context.Context) error {
	if err := d.proxied.waitForResponses(ctx, numResponsesAfterBug); err != nil {
		return err
	}
	return d.onBothRoutes(ctx, (*route).finishLoad)
}

func (d *demo) showHealth(ctx context.Context) error {
	member := d.direct.member()
	d.printf("%s now has different data, yet it passes etcd's health check:", member.Name)
	return d.runCommand(ctx, command{
		path: d.etcdctlPath,
		args: []string{"endpoint", "health", "--endpoints=" + member.ClientURL},
		env:  []string{"ETCDCTL_DIAL_TIMEOUT=1m", "ETCDCTL_COMMAND_TIMEOUT=1m"},
	})
}

func (d *demo) showLog(ctx context.Context) error {
	d.printHeading("See what Parallax did")
	return d.runCommand(ctx, command{
		path: d.parallaxPath,
		args: []string{"log"},
		env:  []string{"PARALLAX_LISTEN_ADMIN_URLS=" + d.proxied.proxy.AdminURL},
		grep: regexp.MustCompile("checkout|drained|reset"),
	})
}

func (d *demo) printHarm() {
	d.printHeading(fmt.Sprintf("Compare what the clients saw, until %.1f s after the bug",
		d.direct.finishedAt.Sub(d.direct.triggeredAt).Seconds()))
	const format = "%-24s %13v %18v"
	row := func(title string, cell func(*route) any) {
		d.printf(format, title, cell(&d.direct), cell(&d.proxied))
	}
	d.printf(format, "", "Directly", "Through Parallax")
	row("Last response from "+d.direct.member().Name, func(r *route) any {
		return fmt.Sprintf("%+d ms", r.harm.LastServed[r.member().ID].ResponseAt.Sub(r.triggeredAt).Milliseconds())
	})
	row("Failed requests", func(r *route) any { return r.harm.FailedRequests })
	row("Wrong lists", func(r *route) any { return fmt.Sprint(r.harm.WrongReads, " of ", r.harm.Reads) })
	row("Acknowledged writes lost", func(r *route) any { return fmt.Sprint(r.harm.LostWrites, " of ", r.harm.Writes) })
	row("Stale cache entries", func(r *route) any { return r.harm.StaleEntries })
}

// finish stops all clients and processes, and removes their files. With --keep,
// it leaves the second route's cluster and proxy running.
func (d *demo) finish() error {
	err := d.direct.stop()
	if err == nil && d.proxied.keepDir != "" && d.completed {
		err = d.keep()
		if err == nil {
			return nil
		}
	}
	return errors.Join(err, d.proxied.stop(), os.RemoveAll(d.proxied.keepDir))
}

// printProxyLog prints the end of the proxy's log, which may explain why the demo has failed.
func (d *demo) printProxyLog() {
	const maxLines = 40
	if d.proxied.proxy == nil {
		return
	}
	d.printf("\nThese are the last lines that Parallax logged:")
	lines := bytes.SplitAfter(d.proxied.proxy.Log(), []byte("\n"))
	d.printOutput(string(bytes.Join(lines[max(0, len(lines)-maxLines):], nil)))
}
