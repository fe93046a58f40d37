package outages

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// A route is one way to reach the cluster, with the clients that use it.
type route struct {
	*writer

	// The loads are nil unless the row measures harm. The quiet one has only watches
	// without events, which cannot resume after a compaction.
	busy, quiet *load.Conditional
}

func (t *trial) routes() []*route { return []*route{&t.direct, &t.haproxy, &t.proxied} }

// startLoads starts the conditional loads of all routes.
func (t *trial) startLoads(ctx context.Context) {
	reference, err := cluster.Connect(append(t.Cluster.Endpoints(), t.Cluster.FutureEndpoints(3)...), nil)
	harness.Must(t.test, err)
	t.test.Cleanup(func() { _ = reference.Close() })

	// The clients behind a proxy should be spread evenly over the members.
	if !t.scenario.hasLocalMember {
		harness.Must(t.test, load.WaitForMembers(ctx, t.Parallax.ClientURL, len(t.Cluster.Members)))
	}
	start := func(r *route, prefix string, opts load.ConditionalOptions) (*load.Conditional, error) {
		opts.Endpoints, opts.Reference, opts.Prefix = r.endpoints, reference, prefix+r.prefix
		l, err := load.StartConditional(ctx, opts)
		if err == nil {
			t.test.Cleanup(l.Stop)
		}
		return l, err
	}

	// The routes start together, so that they are measured for the same time.
	var group errgroup.Group
	for _, r := range t.routes() {
		group.Go(func() (err error) {
			r.quiet, err = start(r, "/quiet", load.ConditionalOptions{Clients: 6, Caches: 6})
			if err != nil {
				return err
			}
			r.busy, err = start(r, "/busy", *t.scenario.load)
			return err
		})
	}
	harness.Must(t.test, group.Wait())
}

// finish stops the clients of r, and returns what they experienced.
func (t *trial) finish(ctx context.Context, r *route) (m measurement, err error) {
	r.stop()
	m = r.measurement()
	if t.measuresHarm() {
		busy, busyErr := r.busy.Finish(ctx)
		quiet, quietErr := r.quiet.Finish(ctx)
		m.harm = busy
		m.harm.CanceledWatches += quiet.CanceledWatches
		m.harm.StaleEntries += quiet.StaleEntries
		t.test.Log(r.prefix, m.harm)
		return m, errors.Join(busyErr, quietErr)
	}
	if !t.scenario.isProtective {
		return m, ctx.Err()
	}

	// A protective scenario leaves only members of the real cluster running.
	i := slices.IndexFunc(t.Cluster.Members, (*cluster.Member).Running)
	if i < 0 {
		return m, errors.New("no member is running")
	}
	m.numLost, err = r.countLost(ctx, t.Cluster.Members[i])
	return m, err
}

// alignWriters reconnects the writer behind HAProxy until it has the same member as the
// one behind Parallax, so that a disruption of that member affects both.
func (t *trial) alignWriters() {
	attempt := 0
	harness.Eventually(t.test, "both proxies to choose the same member", func() bool {
		got, want := t.haproxy.servingMemberID(), t.proxied.servingMemberID()
		if got == 0 || want == 0 {
			return false
		}
		if got != want {
			t.haproxy.stop()
			attempt++
			config := t.haproxy.writerConfig
			config.prefix = fmt.Sprintf("/haproxy-%d/", attempt) // an earlier key could hide a lost write
			t.haproxy.writer = startWriter(t.test, config)
		}
		return got == want
	})
}
