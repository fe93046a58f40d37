// Package guarantee checks that the responses of an etcd cluster satisfy etcd's
// API guarantees. The rules and their proofs are described in
// docs/design/api-guarantees.md.
//
// A response that contradicts a guarantee is called a violation. Unlike a
// divergence, a violation is only reported. It never opens an incident, drains
// a member or contributes to a repair, because clients can provoke real
// violations, and because replacing a member would not fix them.
//
// An observation that is dropped may hide a violation, but never causes one to
// be reported.
package guarantee

import (
	"context"
	"log/slog"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/shadow/guard"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// Config configures a [Checker].
type Config struct {
	// Members tracks the members of the cluster. It is required by
	// [Checker.Run].
	Members *cluster.Tracker

	// RevisionComparer confirms that the members involved in a stale read have not
	// diverged. It is required by [Checker.Run].
	RevisionComparer RevisionComparer

	// KVChecker sends reads to the members, subject to the rate limit and the
	// quarantine. If nil, durability is not checked.
	KVChecker *kvcheck.Checker

	// PanicGuard recovers from panics, and reports whether the shadow is paused. It
	// may be nil.
	PanicGuard *guard.Guard

	// Registerer receives the metrics. It is required.
	Registerer prometheus.Registerer

	// Logger receives operational problems, but not violations. If nil, nothing
	// is logged.
	Logger *slog.Logger

	// CheckWatchCompleteness enables the reference watch and the rule for
	// [WatchCompleteness]. [Checker.Run] then requires the next two fields.
	CheckWatchCompleteness bool

	// ReferenceWatchObserver receives the events of the reference watch.
	ReferenceWatchObserver ReferenceWatchObserver

	// HistoriesDiffer reports whether the members are known or suspected to have
	// different keys or revisions. It must not do I/O.
	HistoriesDiffer func() bool
}

// A Checker applies the rules to client calls and to its own observations, and
// reports the violations. Its methods are safe for concurrent use.
type Checker struct {
	cfg        Config
	metrics    *metrics
	violations *violationLog
	watchState sharedWatchState
	readRule   *linearizableReadState

	watchCompleteness *watchCompletenessRule // nil unless it is enabled
	durability        *durabilityChecker
}

// New returns a Checker. It does no I/O, and panics if the metrics cannot be
// registered.
func New(cfg Config) *Checker {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	c := &Checker{
		cfg:        cfg,
		metrics:    newMetrics(cfg.Registerer),
		violations: newViolationLog(),
		readRule:   newLinearizableReadState(),
	}
	referenceMetrics := newReferenceWatchMetrics(cfg.Registerer)
	if cfg.CheckWatchCompleteness {
		c.watchCompleteness = newWatchCompletenessRule(c, referenceMetrics)
		c.watchState.spanSink = c.watchCompleteness
	}
	c.durability = newDurabilityChecker(c)
	return c
}

// A CallInspector receives the messages of one gRPC call. Its methods are never
// called concurrently. They run on the goroutines that relay client traffic, so
// they must not block.
//
// In RequestData and ResponseData, data is the next part of the body of a
// message, and is valid only until the method returns. size is the length of
// the whole body, and isLast is true for its last part. Returning false ends
// the inspection.
type CallInspector interface {
	RequestData(data []byte, size int, isLast bool) bool
	ResponseData(data []byte, size int, isLast bool) bool

	// End is called exactly once, even if the inspection has ended early.
	// wasInterrupted is true if the tap could not deliver the whole call, for
	// example because a message was compressed.
	End(wasInterrupted bool)
}

// StartCall returns the inspector for a client's call of a gRPC method that is
// relayed to ep, or nil if no rule applies to the method.
func (c *Checker) StartCall(method string, ep endpoint.Endpoint) CallInspector {
	switch method {
	case pb.Watch_Watch_FullMethodName:
		return c.startWatchStream(ep)
	case pb.KV_Range_FullMethodName:
		return c.startKVCall(kvRange, ep)
	case pb.KV_RangeStream_FullMethodName:
		return c.startKVCall(kvRangeStream, ep)
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Txn_FullMethodName:
		return c.startKVCall(kvWrite, ep)
	default:
		return nil
	}
}

// Run runs the rules that send their own requests until ctx is canceled, and
// waits for them to finish. A rule that panics or returns early is restarted.
// Run always returns nil.
func (c *Checker) Run(ctx context.Context) error {
	tasks := []func(context.Context) error{c.runReadRule}
	if c.watchCompleteness != nil {
		tasks = append(tasks, c.watchCompleteness.runReferenceWatch, c.watchCompleteness.runChecks)
	}
	if c.cfg.KVChecker != nil {
		tasks = append(tasks, c.durability.run)
	}

	var wg sync.WaitGroup
	for _, task := range tasks {
		wg.Go(func() { _ = c.cfg.PanicGuard.Supervise(ctx, task) })
	}
	<-ctx.Done()
	wg.Wait()
	return nil
}
