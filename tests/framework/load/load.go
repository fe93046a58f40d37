// Package load generates etcd load for benchmarks and fault tests.
//
// The load is open-loop: each request is sent at its scheduled time, whether or
// not earlier requests have finished. Latency is measured from that time.
package load

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
)

// RequestTimeout limits a single request. It is much longer than any request is
// expected to take.
const RequestTimeout = 20 * time.Second

// maxSetupConcurrency limits the number of concurrent requests while clients
// are being connected or keys are being populated.
const maxSetupConcurrency = 16

// Clients is a set of etcd clients, each with its own connection.
type Clients []*clientv3.Client

// Connect creates n clients for url. It completes one request on each client
// before it returns, so that connection setup does not distort a measurement.
func Connect(ctx context.Context, url string, n int) (Clients, error) {
	clients := make(Clients, n)
	var group errgroup.Group
	group.SetLimit(maxSetupConcurrency)
	for i := range clients {
		group.Go(func() (err error) {
			clients[i], err = clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
			defer cancel()
			_, err = clients[i].Get(ctx, "/", clientv3.WithCountOnly())
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, errors.Join(err, clients.Close())
	}
	return clients, nil
}

// Close closes all clients.
func (clients Clients) Close() error {
	var errs []error
	for _, c := range clients {
		if c != nil {
			errs = append(errs, c.Close())
		}
	}
	return errors.Join(errs...)
}

// Requests sends requests asynchronously and collects their results. The zero
// value is ready to use. Read the exported fields only after [Requests.Wait].
type Requests struct {
	// WriteLatencies holds the latency of each successful write, measured from
	// its scheduled time. Wait sorts it in ascending order.
	WriteLatencies []time.Duration

	// NumReads is the number of successful reads.
	NumReads int

	// Err is the error of the last request that failed, or nil if none did.
	Err error

	mu sync.Mutex
	wg sync.WaitGroup
}

// Do sends op in a new goroutine and records the result. The latency of a write
// is measured from scheduledAt.
func (r *Requests) Do(ctx context.Context, client *clientv3.Client, scheduledAt time.Time, op clientv3.Op) {
	r.wg.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
		defer cancel()
		_, err := client.Do(ctx, op)
		latency := time.Since(scheduledAt)

		r.mu.Lock()
		defer r.mu.Unlock()
		switch {
		case err != nil:
			r.Err = err
		case op.IsGet():
			r.NumReads++
		default:
			r.WriteLatencies = append(r.WriteLatencies, latency)
		}
	})
}

// Wait waits for all requests to finish and sorts WriteLatencies.
func (r *Requests) Wait() {
	r.wg.Wait()
	slices.Sort(r.WriteLatencies)
}

// WriteQuantile returns the q-quantile of the write latencies, for 0 <= q < 1,
// or 0 if no write succeeded. Call [Requests.Wait] first.
func (r *Requests) WriteQuantile(q float64) time.Duration {
	if len(r.WriteLatencies) == 0 {
		return 0
	}
	return r.WriteLatencies[int(q*float64(len(r.WriteLatencies)))]
}

// RunAtRate calls f perSecond times per second, for the given duration or until
// ctx is done. It passes the time for which the call was scheduled.
//
// Each call is scheduled at a random point within its time slot. With a fixed
// period, periodic work in the proxy could coincide with every request or with
// none of them, which would bias the measurement.
func RunAtRate(ctx context.Context, perSecond int, duration time.Duration, f func(scheduledAt time.Time)) {
	slotLength := float64(time.Second) / float64(perSecond)
	start := time.Now()
	for i := range int(float64(duration) / slotLength) {
		scheduledAt := start.Add(time.Duration((float64(i) + rand.Float64()) * slotLength))
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(scheduledAt)):
		}
		f(scheduledAt)
	}
}
