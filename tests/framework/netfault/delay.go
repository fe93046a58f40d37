package netfault

import (
	"context"
	"net"
	"sync"
	"time"
)

// A DelayLine relays TCP connections to one target address with a fixed latency. Unlike a [Link],
// which delays one chunk at a time, it keeps many chunks in flight, and so does not limit the
// bandwidth.
type DelayLine struct {
	// Address is the host:port at which the line accepts connections.
	Address string

	listener net.Listener
	cancel   context.CancelFunc
	wg       sync.WaitGroup
}

// ListenWithDelay starts a line that adds roundTrip to each round trip to target, which is a
// host:port. The line listens on a free port of the target's host.
func ListenWithDelay(target string, roundTrip time.Duration) (*DelayLine, error) {
	host, _, err := net.SplitHostPort(target)
	if err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	l := &DelayLine{Address: listener.Addr().String(), listener: listener, cancel: cancel}
	l.wg.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			l.wg.Go(func() { relayWithDelay(ctx, client, target, roundTrip/2) })
		}
	})
	return l, nil
}

// Close stops listening, closes all connections, and waits for the relays to end.
func (l *DelayLine) Close() error {
	defer l.wg.Wait()
	l.cancel()
	return l.listener.Close()
}

func relayWithDelay(ctx context.Context, client net.Conn, target string, delay time.Duration) {
	defer client.Close()
	server, err := (&net.Dialer{}).DialContext(ctx, "tcp", target)
	if err != nil {
		return
	}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	var wg sync.WaitGroup
	wg.Go(func() { copyWithDelay(client, server, delay) })
	copyWithDelay(server, client, delay)
	wg.Wait()
}

// copyWithDelay copies src to dst, delaying each chunk. It closes dst when src ends.
func copyWithDelay(dst, src net.Conn, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	const maxChunksInFlight = 1024
	chunks := make(chan chunk, maxChunksInFlight)
	go func() {
		defer close(chunks)
		buf := make([]byte, 64<<10)
		for {
			n, err := src.Read(buf)
			if err != nil {
				return
			}
			chunks <- chunk{append([]byte(nil), buf[:n]...), time.Now().Add(delay)}
		}
	}()
	for c := range chunks {
		time.Sleep(time.Until(c.due))
		_, _ = dst.Write(c.data) // the other direction notices a failure, and closes src
	}
	_ = dst.Close()
}
