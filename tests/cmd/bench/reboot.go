package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// Figures in the reboot sections are named by a reboot and a quantity, such as "busy-delay".
const (
	addedDelay     = "-delay" // in ms
	uncheckedWaits = "-unchecked"
)

const redialInterval = 20 * time.Millisecond

// A reboot is a scenario in which Parallax and its member are killed and then started together.
type reboot struct {
	name       string
	affectsAll bool // the other members restart too
	isBusy     bool // the other members take writes meanwhile
}

var reboots = []reboot{{name: "one node"}, {name: "all nodes", affectsAll: true}, {name: "busy", isBusy: true}}

// newRebootSection returns a section that measures how long clients are delayed after a reboot,
// while Parallax checks a member that turns out to be healthy.
func newRebootSection(name string, numKeys, runs int, rows ...proxyConfig) *section {
	keys := load.KeySet{Prefix: "/registry/configmaps/default/", Count: numKeys, ValueSize: 100}
	plan := &trialPlan{
		parallaxRuns: runs,
		sharedKeys:   keys,
		measure:      func(t *trial, ctx context.Context) (figures, error) { return t.measureReboots(ctx, keys) },
	}
	for _, r := range reboots {
		plan.columns = append(plan.columns,
			column{figure: r.name + addedDelay, title: r.name + ": median, ms"},
			column{figure: r.name + addedDelay, title: "range", summarize: formatRange},
			column{figure: r.name + uncheckedWaits, title: "unchecked waits", summarize: formatTotal})
	}
	return &section{
		name: name,
		description: fmt.Sprintf("How much later a client of Parallax completes its first read than a direct client "+
			"of the same member, after the same reboot, with %d keys of %d bytes. Both redial every %d ms, and "+
			"neither can fail over. In the busy case, one node reboots while the others take %d puts per second.",
			keys.Count, keys.ValueSize, redialInterval.Milliseconds(), busyPutsPerSecond),
		proxies: rows,
		trials:  plan,
	}
}

// A node models one host, which runs the trial's follower and a proxy that relays only to it.
type node struct {
	*trial
	options parallax.Options
	proxy   *parallax.Process
}

func (t *trial) measureReboots(ctx context.Context, keys load.KeySet) (figures, error) {
	stateDir, err := os.MkdirTemp(t.bench.tempDir, "parallax-state-")
	if err != nil {
		return nil, err
	}
	n := &node{trial: t, options: parallax.Options{
		Endpoints:     []string{t.follower.ClientURL},
		Flags:         []string{"--state-dir=" + stateDir},
		SkipReadyWait: true,
	}}
	if _, err := n.boot(ctx); err != nil { // fills the state directory
		return nil, err
	}

	result := make(figures)
	for _, r := range reboots {
		if err := n.addReboot(ctx, result, r, keys); err != nil {
			return nil, fmt.Errorf("%s: %w", r.name, err)
		}
	}

	// The history of the puts would slow down the reboots of the next trial.
	revision, err := t.cluster.Put(ctx, "/compacted", "")
	if err != nil {
		return nil, err
	}
	_, err = t.follower.Client().Compact(ctx, revision, clientv3.WithCompactPhysical())
	return result, errors.Join(err, t.cluster.WaitReady(ctx))
}

// addReboot performs r, and adds its figures to result.
func (n *node) addReboot(ctx context.Context, result figures, r reboot, keys load.KeySet) error {
	// An earlier reboot may have caused an election, and n.follower must still be a follower.
	err := n.cluster.MoveLeader(ctx, n.leader)
	if err != nil {
		return err
	}
	if r.isBusy {
		var others load.Clients
		for _, m := range n.cluster.OtherMembers(n.follower) {
			others = append(others, m.Client())
		}
		perSecond := unlessQuick(n.bench, busyPutsPerSecond, typicalPutsPerSecond)
		puts := startAtRate(ctx, perSecond, load.Forever, others.Send(func(i int) clientv3.Op {
			return clientv3.OpPut(keys.RandomKey(), keys.Value(i))
		}))
		defer puts.Stop()
		if err := puts.WaitForRequests(ctx, int64(perSecond/10)); err != nil {
			return err
		}
	}

	members := []*cluster.Member{n.follower}
	if r.affectsAll {
		members = n.cluster.Members
	}
	err = n.proxy.Kill()
	for _, m := range members {
		err = errors.Join(err, m.Kill())
	}
	if err != nil {
		return err
	}

	delay, err := n.boot(ctx, members...)
	if err != nil {
		return err
	}
	result[r.name+addedDelay] = milliseconds(delay)

	samples, err := n.proxy.Metrics(ctx)
	result[r.name+uncheckedWaits] = parallax.Sum(samples, parallax.RestartCheckWaitsMetric, parallax.UncheckedLabel)
	return errors.Join(err, n.cluster.WaitReady(ctx), n.cluster.WaitApplied(ctx))
}

// boot starts the given members and the proxy. It returns the time between the first successful
// direct read from the follower and the first successful read through the proxy.
func (n *node) boot(ctx context.Context, members ...*cluster.Member) (delay time.Duration, err error) {
	for _, m := range members {
		if err := m.Launch(ctx); err != nil {
			return 0, err
		}
	}
	n.proxy, err = n.launchParallax(ctx, n.options)
	if err != nil {
		return 0, err
	}

	var servedAt [2]time.Time
	group, ctx := errgroup.WithContext(ctx)
	for i, url := range []string{n.follower.ClientURL, n.proxy.ClientURL} {
		group.Go(func() (err error) {
			servedAt[i], err = waitForFirstRead(ctx, url)
			return err
		})
	}
	err = group.Wait()
	return servedAt[1].Sub(servedAt[0]), err
}

// waitForFirstRead returns the time at which a new client has completed a linearizable read.
func waitForFirstRead(ctx context.Context, url string) (time.Time, error) {
	client, err := cluster.Connect([]string{url}, nil, grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: redialInterval, Multiplier: 1, MaxDelay: redialInterval},
		MinConnectTimeout: load.RequestTimeout,
	}))
	if err != nil {
		return time.Time{}, err
	}
	err = wait.Until(ctx, "a read from "+url, func() error {
		_, err := client.Get(ctx, "/first")
		return err
	})
	return time.Now(), errors.Join(err, client.Close())
}
