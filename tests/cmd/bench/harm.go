package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These are the names of the figures that describe what a divergence does to clients.
const (
	lastResponse   = "last-response" // in ms after the fault
	lostWrites     = "lost-writes"
	wrongLists     = "wrong-lists"
	failedRequests = "failed-requests"
)

const harmPrefix = "/load/"

// newHarmSections returns the sections in which a member diverges while it has clients.
func newHarmSections() []*section {
	rows := func() []proxyConfig {
		return []proxyConfig{
			{name: directName, title: "direct client of all members"},
			{name: haproxyName, title: "HAProxy with health checks"},
			{name: parallaxName, title: "**Parallax**, defaults"},
		}
	}
	const skippedWrite = " A follower skips a write (etcd issue 18667), and the load continues for 5 s. " +
		"A last response after about 5,000 ms therefore means that the clients never left."
	failedColumn := column{figure: failedRequests, title: "failed requests"}
	writeColumns := []column{
		{figure: lastResponse, title: "the member's last response, ms"},
		{figure: lastResponse, title: "in the worst run", isMax: true},
		{figure: lostWrites, title: "lost writes"},
		{figure: lostWrites, title: "in the worst run", isMax: true},
		failedColumn,
	}
	return []*section{{
		name:        "harm",
		description: "180 clients each update their own key every 2 s." + skippedWrite,
		proxies:     rows(),
		trials: &trialPlan{
			parallaxRuns: 20, otherRuns: 2, columns: writeColumns,
			measure: measureSkippedWrite(load.ConditionalOptions{Clients: 180, WritesPerSecond: 90}),
		},
	}, {
		name:        "harm-hot",
		description: "Three clients update 29 keys, each key ten times per second." + skippedWrite,
		proxies:     rows(),
		trials: &trialPlan{
			parallaxRuns: 5, otherRuns: 3, columns: writeColumns,
			// A direct client uses the members in turn, and so loses writes mainly if its number
			// of keys is a multiple of three. One such client in three resembles a random order.
			measure: measureSkippedWrite(load.ConditionalOptions{Clients: 3, Keys: 29, WritesPerSecond: 290}),
		},
	}, {
		name: "harm-list",
		description: "A follower restarts without one of 30,000 keys, at the same revision. " +
			"Ten new clients per second list the prefix of that key, until 10 s after the restart.",
		proxies: rows(),
		trials: &trialPlan{
			parallaxRuns: 1, otherRuns: 1, measure: (*trial).measureMissingKey,
			columns: []column{{figure: wrongLists, title: "wrong lists"}, failedColumn},
		},
	}}
}

func measureSkippedWrite(opts load.ConditionalOptions) func(*trial, context.Context) (figures, error) {
	return func(t *trial, ctx context.Context) (figures, error) {
		quickOpts := load.ConditionalOptions{Clients: 3, WritesPerSecond: 50}
		l, err := t.startLoad(ctx, unlessQuick(t.bench, opts, quickOpts))
		if err != nil {
			return nil, err
		}
		defer l.Stop()

		// The random delay keeps the fault from being in phase with periodic checks.
		wait.Sleep(ctx, unlessQuick(t.bench, 500*time.Millisecond+rand.N(time.Second), 0))
		faultAt := time.Now()
		if err := fault.ReproduceIssue18667(ctx, t.follower.Client(), "/read", "/skipped", "v"); err != nil {
			return nil, err
		}
		wait.Sleep(ctx, unlessQuick(t.bench, 5*time.Second, 100*time.Millisecond))

		harm, err := l.Finish(ctx)
		last, hadClients := harm.LastServed[t.follower.ID]
		if err == nil && !hadClients && !t.bench.quick {
			err = errors.New("the divergent member had no clients")
		}
		return figures{
			lastResponse:   milliseconds(max(0, last.ResponseAt.Sub(faultAt))),
			lostWrites:     float64(harm.LostWrites),
			failedRequests: float64(harm.FailedRequests),
		}, err
	}
}

func (t *trial) measureMissingKey(ctx context.Context) (figures, error) {
	listed := load.KeySet{Prefix: harmPrefix, Count: 500, ValueSize: 100}
	// A scan has to compare these first. They also hold the latest revision.
	others := load.KeySet{Prefix: "/cold/", Count: unlessQuick(t.bench, 29_500, 1), ValueSize: 500}
	client := t.leader.Client()
	err := errors.Join(listed.Populate(ctx, client), others.Populate(ctx, client), t.cluster.WaitApplied(ctx))
	if err != nil {
		return nil, err
	}
	l, err := t.startLoad(ctx, load.ConditionalOptions{ListsPerSecond: 10, ListOnNewConnection: true})
	if err != nil {
		return nil, err
	}
	defer l.Stop()

	if err := restartWithoutKey(ctx, t.follower, listed.RandomKey()); err != nil {
		return nil, err
	}
	wait.Sleep(ctx, unlessQuick(t.bench, 10*time.Second, 100*time.Millisecond))
	harm, err := l.Finish(ctx)
	return figures{wrongLists: float64(harm.WrongReads), failedRequests: float64(harm.FailedRequests)}, err
}

// restartWithoutKey returns as soon as m can serve a linearizable read again.
func restartWithoutKey(ctx context.Context, m *cluster.Member, key string) error {
	if err := m.Stop(); err != nil {
		return err
	}
	if err := fault.DeleteKey(m.DBPath(), key); err != nil {
		return err
	}
	if err := m.Launch(ctx); err != nil {
		return err
	}
	// A gRPC client would notice later, because it backs off.
	return wait.Until(ctx, m.Name+" to serve", func() error {
		_, err := httpGet(ctx, m.ClientURL+"/health")
		if !m.Running() {
			return wait.Permanent(fmt.Errorf("it exited: %s", cluster.TailLog(m.LogPath, 10)))
		}
		return err
	})
}

// startLoad starts the row's proxy, if it has one, and a load that goes through it.
func (t *trial) startLoad(ctx context.Context, opts load.ConditionalOptions) (*load.Conditional, error) {
	opts.Endpoints, opts.Reference, opts.Prefix = t.cluster.Endpoints(), t.leader.Client(), harmPrefix
	switch t.row {
	case directName:
		return load.StartConditional(ctx, opts)
	case haproxyName:
		p, err := haproxy.Start(ctx, t.bench.haproxyPath, opts.Endpoints)
		if err != nil {
			return nil, err
		}
		t.cleanups = append(t.cleanups, p.Kill)
		opts.Endpoints = []string{p.ClientURL}
	default:
		instances, err := t.startParallax(ctx, 1)
		if err != nil {
			return nil, err
		}
		opts.Endpoints = []string{instances[0].ClientURL}
	}
	if err := load.WaitForMembers(ctx, opts.Endpoints[0], len(t.cluster.Members)); err != nil {
		return nil, err
	}
	return load.StartConditional(ctx, opts)
}
