package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// The transaction that triggers the etcd bug reads cartKey and writes
// checkoutValue to checkoutKey.
const (
	cartKey       = "/registry/deployments/default/cart"
	checkoutKey   = "/registry/deployments/default/checkout"
	checkoutValue = `{"spec":{"replicas":3,"image":"checkout:v2"}}`
)

// stepTimeout limits a step of the demo that takes a second or two on an idle
// host.
const stepTimeout = time.Minute

// errNotDetected means that Parallax did not report the divergent key in time.
var errNotDetected = errors.New("the divergence was not detected")

// A demo holds the processes, clients and output of a running demonstration.
type demo struct {
	*terminal
	opts options

	cluster      *cluster.Cluster
	parallax     *parallax.Process
	dir          string // holds the data and the logs
	parallaxPath string
	etcdctlPath  string
	client       *clientv3.Client // connects through Parallax
	traffic      *load.Traffic

	// completed means that the demo reached its last step without being
	// interrupted. Otherwise, the --keep flag is ignored.
	completed bool
}

// runSteps runs the demo, and returns the time from sending the transaction
// until Parallax reported the divergence.
func (d *demo) runSteps(ctx context.Context) (time.Duration, error) {
	d.printf("This demo triggers a real etcd bug that leaves one member with different data.\n" +
		"etcd's own health checks do not notice the problem, but Parallax does.")
	if err := d.buildBinaries(ctx); err != nil {
		return 0, err
	}
	if err := d.startClusterAndParallax(ctx); err != nil {
		return 0, err
	}
	if err := d.startTraffic(ctx); err != nil {
		return 0, err
	}

	d.printHeading("Trigger etcd bug #18667 with a single transaction")
	d.printf("The transaction writes one key, and then reads another at a revision that does not exist yet.\n" +
		"etcd should reject the whole transaction. See https://github.com/etcd-io/etcd/issues/18667.")
	sentAt := time.Now()
	err := d.runCommand(ctx, command{
		path:         d.etcdctlPath,
		args:         []string{"--endpoints=" + d.parallax.ClientURL, "txn"},
		stdin:        "\nput " + checkoutKey + " " + checkoutValue + "\nget " + cartKey + " --rev=1000000\n\n\n",
		wantExitCode: 1,
	})
	if err != nil {
		return 0, err
	}

	divergent, revision, err := d.findMemberMissingKey(ctx)
	if err != nil {
		return 0, err
	}
	if err := d.showDivergence(ctx, divergent, revision); err != nil {
		return 0, err
	}
	detectionLatency, err := d.showParallaxReport(ctx, divergent, sentAt)
	d.completed = ctx.Err() == nil
	return detectionLatency, err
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

// startClusterAndParallax starts three etcd members, and Parallax with its
// default settings in front of them.
func (d *demo) startClusterAndParallax(ctx context.Context) (err error) {
	d.printHeading("Start a three-member etcd " + binary.Etcd36 + " cluster with Parallax in front of it")
	d.dir, err = os.MkdirTemp("", "parallax-demo-")
	if err != nil {
		return err
	}
	d.cluster, err = cluster.Start(ctx, cluster.Options{
		Version: binary.Etcd36,
		Dir:     d.dir,
		// Use etcd's default timeouts and fsync, to show that the bug does not
		// depend on unsafe settings.
		ElectionTimeout: time.Second,
		Fsync:           true,
		KeepRunning:     d.opts.keepRunning,
	})
	if err != nil {
		return err
	}

	opts := parallax.Options{Endpoints: d.cluster.Endpoints()}
	if d.opts.keepRunning {
		opts.KeepDir = d.dir
	}
	d.parallax, err = parallax.Start(ctx, opts)
	if err != nil {
		return err
	}

	d.shellVariables = []shellVariable{
		{"KEY", checkoutKey},
		{"PARALLAX", d.parallax.ClientURL},
		{"ADMIN", d.parallax.AdminURL},
	}
	for _, m := range d.cluster.Members {
		d.shellVariables = append(d.shellVariables, shellVariable{strings.ToUpper(m.Name), m.ClientURL})
	}
	d.printf("The commands in this demo use the following variables:")
	for _, v := range d.shellVariables {
		d.printOutput(v.String())
	}
	d.printCommand(
		"parallax serve --endpoints=$M1,$M2,$M3 \\\n  --listen-client-urls=$PARALLAX --listen-admin-urls=$ADMIN")
	return nil
}

// startTraffic starts clients that read and write through Parallax until the
// demo ends, and shows that Parallax finds the members consistent so far.
func (d *demo) startTraffic(ctx context.Context) (err error) {
	d.printHeading("Start clients that read and write through Parallax, as kube-apiserver would")
	d.client, err = cluster.Connect([]string{d.parallax.ClientURL}, nil)
	if err != nil {
		return err
	}
	d.traffic = load.Start(ctx)
	for _, key := range []string{"/registry/pods/default/web-0", cartKey, "/registry/minions/node-1"} {
		d.traffic.Go(100*time.Millisecond, func(ctx context.Context, n int) error {
			return load.CompareAndSwap(ctx, d.client, key, fmt.Sprintf(`{"status":{"observed":%d}}`, n))
		})
	}
	return d.showMembersConsistent(ctx)
}

// showMembersConsistent waits until Parallax has compared the members a number
// of times, and returns an error if it has reported a divergence.
func (d *demo) showMembersConsistent(ctx context.Context) error {
	const minChecks = 50
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	err := d.parallax.WaitMetrics(ctx, "Parallax to compare the members", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_shadow_checks_total", `verdict="consistent"`) >= minChecks
	})
	if err != nil {
		return err
	}

	if records := d.parallax.Records(); len(records) > 0 {
		return fmt.Errorf("a divergence was reported for a healthy cluster; please report this as a Parallax bug\n%s",
			records[0].Raw)
	}
	d.printf("Parallax has compared the members %d times so far and has found no differences.", minChecks)
	return nil
}

// findMemberMissingKey returns the member that did not apply the transaction's
// put, and the revision at which the other members applied it.
func (d *demo) findMemberMissingKey(ctx context.Context) (divergent *cluster.Member, revision int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	numMissing := 0
	for _, m := range d.cluster.Members {
		// A linearizable read waits until the member has applied the
		// transaction, so a member that is only lagging is not mistaken for one
		// that lost the key.
		resp, err := m.Client().Get(ctx, checkoutKey)
		switch {
		case err != nil:
			return nil, 0, fmt.Errorf("failed to read %s from member %s: %w", checkoutKey, m.Name, err)
		case len(resp.Kvs) == 0:
			divergent = m
			numMissing++
		default:
			revision = resp.Kvs[0].ModRevision
		}
	}
	if numMissing != 1 {
		return nil, 0, fmt.Errorf("failed to reproduce etcd bug #18667: "+
			"the key should be missing on exactly one member, but is missing on %d", numMissing)
	}

	// The divergent member is one revision behind its peers, so it can serve a
	// read at the revision of the put only after a client has written again.
	err = wait.Until(ctx, "the clients to write another key", func() error {
		resp, err := divergent.Client().Get(ctx, checkoutKey)
		if err == nil && resp.Header.Revision < revision {
			return fmt.Errorf("member %s is still at revision %d", divergent.Name, resp.Header.Revision)
		}
		return err
	})
	return divergent, revision, err
}

// showDivergence uses etcdctl to show that the members return different data at
// the same revision, while etcd's health check passes and no alarm is raised.
func (d *demo) showDivergence(ctx context.Context, divergent *cluster.Member, revision int64) error {
	d.printf("The client received an error, and %s, which handled the request, did not write the key.\n"+
		"However, the other two members did write it.", divergent.Name)
	d.printHeading("Confirm that the members now have different data")
	d.printf("Read the key from each member at the same revision. A member that was only lagging\n"+
		"would return an error, but %s responds that the key does not exist.", divergent.Name)
	revisionFlag := fmt.Sprintf("--rev=%d", revision)
	for _, m := range d.cluster.Members {
		args := []string{"get", checkoutKey, "--consistency=s", "--endpoints=" + m.ClientURL, revisionFlag}
		if err := d.runCommand(ctx, command{path: d.etcdctlPath, args: args, comment: m.Name}); err != nil {
			return err
		}
	}

	d.printf("\netcd still reports that all members are healthy, and has not raised an alarm.")
	endpointsFlag := "--endpoints=" + strings.Join(d.cluster.Endpoints(), ",")
	for _, args := range [][]string{{"endpoint", "health", endpointsFlag}, {"alarm", "list", endpointsFlag}} {
		if err := d.runCommand(ctx, command{path: d.etcdctlPath, args: args}); err != nil {
			return err
		}
	}
	return nil
}

// showParallaxReport waits for Parallax to report the divergent key, checks
// that it names the right member, and shows the status and the log line. It
// returns the time from sentAt until the divergence was logged.
func (d *demo) showParallaxReport(
	ctx context.Context, divergent *cluster.Member, sentAt time.Time,
) (time.Duration, error) {
	d.printHeading("See what Parallax has detected")
	waitCtx, cancel := context.WithDeadline(ctx, sentAt.Add(d.opts.detectionTimeout))
	defer cancel()
	record, err := d.parallax.WaitRecord(waitCtx, func(r parallax.Record) bool {
		event := r.Decode()
		return event.Key == checkoutKey && len(event.Divergent) > 0
	})
	latency := record.ReceivedAt.Sub(sentAt)
	if err != nil || latency > d.opts.detectionTimeout {
		return 0, fmt.Errorf("%w within %v: %w", errNotDetected, d.opts.detectionTimeout,
			errors.Join(err, waitCtx.Err()))
	}

	if names := record.Decode().Divergent; !slices.Equal(names, []string{divergent.Name}) {
		return 0, fmt.Errorf("the key %s is missing on member %s, but Parallax attributed the difference to %q",
			checkoutKey, divergent.Name, names)
	}
	d.printf("Parallax identified the key and the member %d ms after the transaction was sent.", latency.Milliseconds())
	err = d.runCommand(ctx, command{
		path:         d.parallaxPath,
		args:         []string{"status", "--admin=" + d.parallax.AdminURL},
		wantExitCode: 1, // divergent
	})
	if err != nil {
		return 0, err
	}

	d.printHeading("Find the key in the divergence log")
	d.printf("Parallax writes one line of JSON for each finding to stdout, and serves the same lines over HTTP.")
	return latency, d.runCommand(ctx, command{
		path: d.parallaxPath,
		args: []string{"log", "--admin=" + d.parallax.AdminURL, "-o", "json"},
		grep: checkoutKey,
	})
}

// printKeepInstructions prints the URL of the status page, followed by shell
// commands for inspecting and finally stopping the processes that --keep leaves
// running.
func (d *demo) printKeepInstructions() {
	d.printHeading("Explore the cluster, which is still running")
	d.printf("Open the status page at the URL below, and try the commands that follow it in a shell.\n" +
		"When you are done, run the last command to stop etcd and Parallax and delete their data.\n\n")

	etcdctlDir := filepath.Dir(d.etcdctlPath)
	parallaxDir := filepath.Dir(d.parallaxPath)
	pids := strings.Trim(fmt.Sprint(append(d.cluster.PIDs(), d.parallax.PID())), "[]")
	lines := []string{
		d.parallax.AdminURL + "/",
		// Set PARALLAX_ENDPOINTS rather than ETCDCTL_ENDPOINTS, because etcdctl
		// rejects the --endpoints flag if its own variable is set as well.
		fmt.Sprintf("export PATH=%s:%s:$PATH PARALLAX_ENDPOINTS=%s PARALLAX_LISTEN_ADMIN_URLS=%s",
			parallaxDir, etcdctlDir, strings.Join(d.cluster.Endpoints(), ","), d.parallax.AdminURL),
		"parallax check",
		fmt.Sprintf("kill -9 %s; rm -rf %s", pids, d.dir),
	}
	for _, line := range lines {
		d.printIndented(styleCyan, line)
	}
}

// finish stops the clients and then stops etcd and Parallax and removes their
// files. With --keep, it leaves them running and prints instructions instead.
func (d *demo) finish() error {
	if d.traffic != nil {
		d.traffic.Stop()
		_ = d.client.Close() // only reports that the client's context was canceled
		d.printf("\nThe background clients have stopped: %d requests succeeded and %d failed.",
			d.traffic.Succeeded.Load(), d.traffic.Failed.Load())
	}
	if d.opts.keepRunning && d.completed {
		d.printKeepInstructions()
		return nil
	}
	var errs []error
	if d.parallax != nil {
		errs = append(errs, d.parallax.Close())
	}
	if d.cluster != nil {
		errs = append(errs, d.cluster.Close())
	}
	return errors.Join(append(errs, os.RemoveAll(d.dir))...)
}

// printParallaxLogTail prints the end of Parallax's log, which may explain why
// it did not report the divergence.
func (d *demo) printParallaxLogTail() {
	const maxLines = 16
	d.printf("\nParallax did not report the divergence in time. These are the last lines of its log:")
	lines := bytes.SplitAfter(d.parallax.Log(), []byte("\n"))
	d.printOutput(string(bytes.Join(lines[max(0, len(lines)-maxLines):], nil)))
}
