package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// recoveryLimit is how long an event is observed at most.
	recoveryLimit = 2 * time.Minute
	// resetLimit is how long to wait for watch resets after the last client has been served. It is
	// twice the proxy's reset window.
	resetLimit = 20 * time.Second
	// scrapeInterval is how often the rotation is sampled. The scrapes count toward the proxy's CPU time.
	scrapeInterval = 200 * time.Millisecond
)

// A kubeadmNode runs the events of the connections section. Its local member is the trial's follower.
type kubeadmNode struct {
	*trial
	options parallax.Options
	proxy   *parallax.Process // nil if the clients connect directly
	clients []*storageClient  // the busy clients come first
	numBusy int
}

// runEvents measures and prints the selected events.
func (n *kubeadmNode) runEvents(ctx context.Context) error {
	if _, err := n.cluster.Put(ctx, markerKey, "initial"); err != nil {
		return err
	}
	if n.row != directName {
		if err := n.startProxy(ctx); err != nil {
			return err
		}
	}
	defer func() {
		for _, c := range n.clients {
			if c != nil {
				c.close()
			}
		}
	}()

	var violations error
	for _, event := range n.bench.connections.events {
		if event == restartEvent && n.proxy == nil {
			continue
		}
		if err := n.prepare(ctx, event); err != nil {
			return errors.Join(violations, fmt.Errorf("prepare the %s: %w", event, err))
		}
		o, err := n.measureEvent(ctx, event)
		if err == nil {
			_, err = fmt.Fprintln(n.bench.out, o)
		}
		if err != nil {
			return errors.Join(violations, fmt.Errorf("%s: %w", event, err))
		}
		// The other routes are only for comparison. A smoke test shares its host with other tests,
		// whose load can make a healthy member miss its probes.
		if (n.row == parallaxName || n.row == noWaitName) && !n.bench.quick {
			violations = errors.Join(violations, o.check())
		}
	}
	return violations
}

func (n *kubeadmNode) startProxy(ctx context.Context) error {
	stateDir, err := os.MkdirTemp(n.bench.tempDir, "parallax-state-")
	if err != nil {
		return err
	}
	ip := n.bench.proxyIP
	n.options = parallax.Options{
		IP: ip, Endpoints: []string{n.follower.ClientURL}, ClientSchemes: []string{"https"}, SkipReadyWait: true,
		Flags: append(n.listenerTLSFlags(n.cluster.CA.Issue("proxy", testutil.WithHosts(ip))),
			"--failover-to-discovered", "--reset-watches=true", "--state-dir="+stateDir),
	}
	n.proxy, err = n.launchParallax(ctx, n.options)
	return err
}

// prepare undoes the effects of the previous event, and connects the clients.
func (n *kubeadmNode) prepare(ctx context.Context, event string) error {
	if err := errors.Join(n.cluster.StartAll(ctx), n.cluster.MoveLeader(ctx, n.leader)); err != nil {
		return err
	}
	url := n.follower.ClientURL
	if n.proxy != nil {
		url = n.proxy.ClientURL
		if err := n.waitForHealthyProxy(ctx); err != nil {
			return err
		}
	}

	var group errgroup.Group
	group.SetLimit(4) // more handshakes at once would be an event of their own
	for i, c := range n.clients {
		// A restart ends a connection whichever member it leads to.
		if c == nil || event != restartEvent {
			group.Go(func() error { return n.connectToLocalMember(ctx, i, url) })
		}
	}
	return group.Wait()
}

func (n *kubeadmNode) waitForHealthyProxy(ctx context.Context) error {
	err := errors.Join(waitForFirstScan(ctx, n.proxy),
		n.proxy.WaitMetrics(ctx, "all members to be in rotation", func(samples map[string]float64) bool {
			isOut := func(m *cluster.Member) bool { return !isInRotation(samples, m) }
			return !slices.ContainsFunc(n.cluster.Members, isOut)
		}))
	if err != nil || !n.waitsForMajority() {
		return err
	}
	return n.proxy.WaitProtected(ctx)
}

func isInRotation(samples map[string]float64, m *cluster.Member) bool {
	label := fmt.Sprintf("etcd_endpoint=%q", m.ClientURL)
	for series := range samples {
		if strings.HasPrefix(series, excludedMetric+"{"+label) {
			return parallax.Sum(samples, excludedMetric, label) == 0
		}
	}
	return false // a discovered endpoint has no series while it cannot get clients
}

// connectToLocalMember starts the i-th client, or replaces it if an earlier event has left it on
// another member, where the next event would not affect it.
func (n *kubeadmNode) connectToLocalMember(ctx context.Context, i int, url string) error {
	return wait.Until(ctx, "a client to reach the local member", func() (err error) {
		if n.clients[i] == nil {
			if n.clients[i], err = startStorageClient(ctx, url, n.cluster.ClientTLS()); err != nil {
				return err
			}
		}
		resp, err := n.clients[i].etcd.Get(ctx, markerKey)
		if err != nil || resp.Header.MemberId == n.follower.ID {
			return err
		}
		n.clients[i].close()
		n.clients[i] = nil
		return errors.New("the proxy chose another member")
	})
}

func (n *kubeadmNode) measureEvent(ctx context.Context, event string) (_ *outcome, err error) {
	var wg sync.WaitGroup
	defer wg.Wait()
	loadCtx, stopLoad := context.WithCancel(ctx)
	defer stopLoad()
	pause := max(minReadPause, time.Duration(n.numBusy)*time.Second/maxReadsPerSecond)
	for i, c := range n.clients {
		c.expect(event)
		wg.Go(func() { c.recordDisconnect(loadCtx) })
		if i < n.numBusy {
			wg.Go(func() { c.keepReading(loadCtx, pause) })
		}
	}
	wait.Sleep(ctx, unlessQuick(n.bench, 500*time.Millisecond, 0)) // warms up

	var cpuBefore time.Duration
	if n.proxy != nil && event != restartEvent {
		cpuBefore, err = process.CPU(n.proxy.PID())
		if err := errors.Join(err, process.ResetPeakMemory(n.proxy.PID())); err != nil {
			return nil, err
		}
	}
	o := &outcome{route: n.row, event: event, numBusy: n.numBusy}
	if o.startedAt, err = n.trigger(ctx, event); err != nil {
		return nil, err
	}
	if err := n.observe(ctx, o); err != nil || n.proxy == nil {
		return o, err
	}

	cpuAfter, cpuErr := process.CPU(n.proxy.PID())
	memory, memoryErr := process.ReadMemory(n.proxy.PID())
	o.cpu, o.peakBytes = cpuAfter-cpuBefore, memory.Peak
	for _, record := range slices.Backward(n.proxy.Records()) { // backward, so that the first event wins
		switch e := record.Decode(); {
		case e.IsFinding() && slices.Contains(e.Divergent, n.follower.Name):
			o.foundAt = e.Time.Time
		case e.Type == divergencelog.Drained:
			o.drainedAt = e.Time.Add(time.Millisecond) // the log rounds down to milliseconds
		}
	}
	return o, errors.Join(cpuErr, memoryErr)
}

// trigger causes the event, and writes the event's name to markerKey.
func (n *kubeadmNode) trigger(ctx context.Context, event string) (startedAt time.Time, err error) {
	if event == divergenceEvent {
		// Until the transaction has returned, the old value is still a correct result.
		err := fault.ReproduceIssue18667(ctx, n.follower.Client(), "/read", markerKey, event)
		return time.Now(), err
	}

	startedAt = time.Now()
	stop := n.follower.Kill
	if event == restartEvent {
		stop = n.proxy.Close
	}
	if err := stop(); err != nil {
		return startedAt, err
	}
	if _, err := n.leader.Client().Put(ctx, markerKey, event); err != nil {
		return startedAt, err
	}
	if event == restartEvent {
		n.proxy, err = n.launchParallax(ctx, n.options)
	} else if n.proxy == nil {
		err = n.follower.Launch(ctx) // kubeadm gives kube-apiserver no other endpoint
	}
	return startedAt, err
}

// observe updates o until the clients have recovered from the event, or the time is up.
func (n *kubeadmNode) observe(ctx context.Context, o *outcome) error {
	limit := recoveryLimit
	if n.proxy == nil && o.event == divergenceEvent {
		limit = 2 * time.Second // nothing will ever move these clients
	}
	o.clients = make([]experience, len(n.clients))
	for sleep(ctx, scrapeInterval) == nil {
		// A proxy that has just started has no member in its rotation yet.
		if n.proxy != nil && o.event != restartEvent {
			samples, err := n.proxy.Metrics(ctx)
			if err != nil {
				return err
			}
			for _, m := range n.cluster.OtherMembers(n.follower) {
				if !isInRotation(samples, m) && !slices.Contains(o.leftRotation, m.Name) {
					o.leftRotation = append(o.leftRotation, m.Name)
					n.bench.logf("connections: %s is out of rotation %.1f s after the %s",
						m.Name, time.Since(o.startedAt).Seconds(), o.event)
				}
			}
		}

		o.endedAt = time.Now()
		for i, c := range n.clients {
			o.clients[i] = c.experience()
		}
		numServed, servedAt := o.served(len(n.clients))
		awaitsReset := o.event == divergenceEvent && o.numReset() < numServed && time.Since(servedAt) < resetLimit
		if (numServed == len(n.clients) && !awaitsReset) || time.Since(o.startedAt) > limit {
			break
		}
	}
	return ctx.Err()
}
