package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// These are the events of the connections section.
const (
	crashEvent      = "crash"
	restartEvent    = "restart"
	divergenceEvent = "divergence"
)

const (
	numFewBusy = 8

	// Busy clients pause between reads for at least minReadPause, and long enough to stay below
	// maxReadsPerSecond together. More reads would saturate two cores even without an event.
	minReadPause      = 20 * time.Millisecond
	maxReadsPerSecond = 1000
)

func newConnectionsSection() *section {
	return &section{
		name: "connections",
		description: fmt.Sprintf("A kubeadm node whose member is a follower, with mutual TLS and RSA-2048 keys. "+
			"Each connection has a watch. Busy clients also read, at most every %d ms and %d times per second in "+
			"total. A client is served once it has received a write that its old connection could not deliver. "+
			"After a crash, the member stays down, but for direct clients it is restarted at once. A restart is a "+
			"SIGTERM followed by a new proxy, whose CPU and memory are shown. In a divergence, the member skips a "+
			"write, and the times count from Parallax's finding. The decision is the first sign of the new routes: "+
			"a closed connection or the `drained` event. Wrong reads are counted by their start.",
			minReadPause.Milliseconds(), maxReadsPerSecond),
		standalone: (*benchmark).runConnections,
	}
}

// A connectionsPlan selects the rows of the connections section: one for each combination.
type connectionsPlan struct {
	sizes                 []int
	loads, routes, events []string
}

// parseConnectionsPlan parses the -connections flag. Each word narrows one dimension of the plan, so
// "62,crash" selects the crashes with 62 connections, under both loads and on all routes.
func parseConnectionsPlan(filter string, hasOlderParallax bool) (connectionsPlan, error) {
	words := strings.Fields(strings.ReplaceAll(filter, ",", " "))
	take := func(names ...string) (selected []string) {
		for _, name := range names {
			if i := slices.Index(words, name); i >= 0 {
				selected, words = append(selected, name), slices.Delete(words, i, i+1)
			}
		}
		if selected == nil {
			return names
		}
		return selected
	}

	routes := []string{directName, noWaitName, parallaxName}
	if hasOlderParallax {
		routes = append(routes, noWaitName+olderSuffix, parallaxName+olderSuffix)
	}
	plan := connectionsPlan{
		loads:  take("few", "all"),
		routes: take(routes...),
		// In this order, the events can share a cluster and clients. The restart brings the clients
		// back to the local member, and only the divergence does lasting damage.
		events: take(crashEvent, restartEvent, divergenceEvent),
	}
	for _, word := range words {
		size, err := strconv.Atoi(word)
		if err != nil || size < 1 {
			return plan, fmt.Errorf("unknown word %q in -connections; see -h", word)
		}
		plan.sizes = append(plan.sizes, size)
	}
	if plan.sizes == nil {
		plan.sizes = []int{62, 1900} // kube-apiserver without CRDs, and with very many
	}
	return plan, nil
}

// runConnections prints each row as soon as it has been measured. A failure does not stop the
// remaining trials.
func (b *benchmark) runConnections(ctx context.Context, _ string) error {
	titles := []string{
		"connections", "busy", "route", "event", "busy served, s", "all served, s", "proxy CPU, s", "peak memory, MiB",
		"healthy members that left the rotation", "watches reset", "fault to finding, ms", "finding to decision, ms",
		"wrong reads after the fault", "after the finding", "after the decision",
	}
	_, err := fmt.Fprintf(b.out, "\n| %s |\n|%s\n", strings.Join(titles, " | "), strings.Repeat("---|", len(titles)))
	for _, size := range b.connections.sizes {
		for _, load := range b.connections.loads {
			for _, route := range b.connections.routes {
				n := &kubeadmNode{trial: &trial{bench: b, row: route}, clients: make([]*storageClient, size)}
				n.numBusy = size
				if load == "few" {
					n.numBusy = min(size, numFewBusy)
				}
				_, runErr := n.run(ctx, &trialPlan{
					usesTLS: true, usesRSA: true, timeout: trialTimeout + 3*recoveryLimit,
					measure: func(_ *trial, ctx context.Context) (figures, error) { return nil, n.runEvents(ctx) },
				})
				if runErr != nil {
					err = errors.Join(err, fmt.Errorf("%d,%s,%s: %w", size, load, route, runErr))
				}
			}
		}
	}
	return err
}

// An outcome is the result of one event, and forms one row.
type outcome struct {
	route, event string
	clients      []experience // the busy clients come first
	numBusy      int

	startedAt, endedAt time.Time
	foundAt, drainedAt time.Time // from the divergence log; zero if it has no such event
	leftRotation       []string  // the names of healthy members
	cpu                time.Duration
	peakBytes          int64
}

// decidedAt returns the time of the first evidence that the routes had changed.
//
// The finding is too early, because another goroutine changes the routes, and a read may complete in
// between. The "drained" event alone is too late, because a proxy that closes one connection after
// another, and relays on the rest meanwhile, could log the event at the end.
func (o *outcome) decidedAt() time.Time {
	first := o.drainedAt
	for _, c := range o.clients {
		if c.disconnectedAt.After(o.foundAt) && c.disconnectedAt.Before(first) {
			first = c.disconnectedAt
		}
	}
	return first
}

// served returns how many of the first n clients have been served, and when the last of them was.
func (o *outcome) served(n int) (count int, last time.Time) {
	for i, c := range o.clients[:n] {
		if !c.cachedAt.IsZero() && (i >= o.numBusy || !c.readAt.IsZero()) {
			count++
			last = slices.MaxFunc([]time.Time{last, c.cachedAt, c.readAt}, time.Time.Compare)
		}
	}
	return count, last
}

func (o *outcome) numReset() (n int) {
	for _, c := range o.clients {
		if c.wasReset {
			n++
		}
	}
	return n
}

func (o *outcome) wrongReadsAfter(t time.Time) (n int) {
	for _, c := range o.clients {
		for _, startedAt := range c.oldReads {
			if startedAt.After(t) {
				n++
			}
		}
	}
	return n
}

// check returns an error if clients did not recover, or if a drain broke one of its guarantees.
func (o *outcome) check() error {
	var errs []error
	total := len(o.clients)
	if n, _ := o.served(total); n < total {
		errs = append(errs, fmt.Errorf("only %d of %d clients were served after the %s", n, total, o.event))
	}
	if o.event != divergenceEvent {
		return errors.Join(errs...)
	}

	if o.drainedAt.IsZero() {
		errs = append(errs, errors.New("the divergent member was not drained"))
	} else if n := o.wrongReadsAfter(o.decidedAt()); n > 0 {
		errs = append(errs, fmt.Errorf("%d reads that started after the decision were wrong", n))
	}
	if n := o.numReset(); n < total {
		errs = append(errs, fmt.Errorf("only %d of %d watches were reset", n, total))
	}
	if len(o.leftRotation) > 0 {
		errs = append(errs, fmt.Errorf("healthy members left the rotation after the divergence: %v", o.leftRotation))
	}
	return errors.Join(errs...)
}

// String returns the table row. Cells that do not apply are empty.
func (o *outcome) String() string {
	cellIf := func(applies bool, format string, args ...any) string {
		if !applies {
			return ""
		}
		return fmt.Sprintf(format, args...)
	}
	total := len(o.clients)
	hasProxy, hasDiverged, isDrained := o.route != directName, o.event == divergenceEvent, !o.drainedAt.IsZero()
	return "| " + strings.Join([]string{
		strconv.Itoa(total), strconv.Itoa(o.numBusy), o.route, o.event,
		o.formatServed(o.numBusy), o.formatServed(total),
		cellIf(hasProxy, "%.2f", o.cpu.Seconds()),
		cellIf(hasProxy, "%d", o.peakBytes>>20),
		cellIf(hasProxy && o.event != restartEvent, "%d", len(o.leftRotation)),
		cellIf(hasDiverged, "%d of %d", o.numReset(), total),
		cellIf(isDrained, "%.0f", milliseconds(o.foundAt.Sub(o.startedAt))),
		cellIf(isDrained, "%.0f", milliseconds(o.decidedAt().Sub(o.foundAt))),
		cellIf(hasDiverged, "%d", o.wrongReadsAfter(o.startedAt)),
		cellIf(isDrained, "%d", o.wrongReadsAfter(o.foundAt)),
		cellIf(isDrained, "%d", o.wrongReadsAfter(o.decidedAt())),
	}, " | ") + " |"
}

func (o *outcome) formatServed(n int) string {
	origin := cmp.Or(o.foundAt, o.startedAt)
	count, last := o.served(n)
	if count < n {
		return fmt.Sprintf("%d of %d in %.0f s", count, n, o.endedAt.Sub(origin).Seconds())
	}
	return fmt.Sprintf("%.2f", last.Sub(origin).Seconds())
}
