package busy

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// A stopwatch times the transactions of clients, one phase of a test after another. It is safe for concurrent use.
type stopwatch struct {
	mu           sync.Mutex
	lapStartedAt time.Time
	latencies    []time.Duration
	numFailed    int
}

func newStopwatch() *stopwatch { return &stopwatch{lapStartedAt: time.Now()} }

// dialOptions returns the options that make a client's transactions count.
func (s *stopwatch) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(s.intercept)}
}

func (s *stopwatch) intercept(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	startedAt := time.Now()
	err := invoke(ctx, method, req, reply, conn, opts...)
	latency := time.Since(startedAt)
	if _, isTxn := req.(*pb.TxnRequest); !isTxn {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		s.numFailed++
	} else {
		s.latencies = append(s.latencies, latency)
	}
	return err
}

// lap summarizes the transactions that have ended since the previous lap.
func (s *stopwatch) lap() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	latencies, numFailed, elapsed := s.latencies, s.numFailed, time.Since(s.lapStartedAt)
	s.latencies, s.numFailed, s.lapStartedAt = nil, 0, time.Now()

	n := len(latencies)
	text := fmt.Sprintf("%d transactions in %.1f s (%.0f/s), %d failed",
		n, elapsed.Seconds(), float64(n)/elapsed.Seconds(), numFailed)
	if n == 0 {
		return text
	}
	slices.Sort(latencies)
	millis := func(i int) float64 { return latencies[i].Seconds() * 1000 }
	return fmt.Sprintf("%s, median %.1f ms, p99 %.0f ms, max %.0f ms", text, millis(n/2), millis(n*99/100), millis(n-1))
}
