package proxy

import (
	"context"
	"sync"
)

// Shutdown stops accepting connections and drains the open ones. If ctx is done before they have
// all ended, it closes the rest and returns ctx's error.
//
// Each HTTP/2 client is sent a GOAWAY. If a replacement process is listening on the same address
// (see [Listener.Handoff]), the client sends new requests there, and closes its old connection
// after the last response. An open watch keeps that connection alive until ctx is done.
//
// Without a replacement, the client would gain nothing by staying connected. The proxy then closes
// each connection once a grace period of up to 300 ms has passed and no request is in flight, so
// that the client notices and reconnects as soon as a server is available.
func (p *Proxy) Shutdown(ctx context.Context) error {
	hasReplacement := p.handOffListeners(ctx)

	// Stop accepting before listing the connections, so that none is missed: a connection that is
	// accepted later is closed immediately. With a replacement process, pending handshakes and
	// dials may finish, so that their clients get a GOAWAY instead of an error.
	p.stopAccepting(!hasReplacement)
	for _, c := range p.openConns() {
		if c.listener.hasReplacement {
			c.drain(stateDraining)
		} else {
			c.drain(stateClosing)
		}
	}

	// This goroutine cannot leak, because Close below ends all remaining connections.
	drained := make(chan struct{})
	go func() {
		p.connWG.Wait()
		close(drained)
	}()
	select {
	case <-drained:
		p.cancel()
		return nil
	case <-ctx.Done():
		p.Close()
		return ctx.Err()
	}
}

// handOffListeners concurrently calls Handoff on every listener that has it, while the accept loops
// are still running. It reports whether any of those listeners has a replacement process.
func (p *Proxy) handOffListeners(ctx context.Context) (hasReplacement bool) {
	p.mu.Lock()
	p.inShutdown = true
	var listeners []*Listener
	for l := range p.listeners {
		if l.Handoff != nil {
			listeners = append(listeners, l)
		}
	}
	p.mu.Unlock()

	var wg sync.WaitGroup
	for _, l := range listeners {
		wg.Go(func() { l.hasReplacement = l.Handoff(ctx) })
	}
	wg.Wait()

	for _, l := range listeners {
		hasReplacement = hasReplacement || l.hasReplacement
	}
	return hasReplacement
}

// Close immediately closes all listeners and connections, and waits for the connections' goroutines
// to exit.
func (p *Proxy) Close() {
	p.stopAccepting(true)
	for _, c := range p.openConns() {
		c.close()
	}
	p.connWG.Wait()
}

// stopAccepting closes the listeners and rejects any further connections. If cancelPending is set,
// it also aborts the handshakes and dials in progress.
func (p *Proxy) stopAccepting(cancelPending bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inShutdown = true
	p.closed = true
	if cancelPending {
		p.cancel()
	}
	for l := range p.listeners {
		_ = l.Close()
	}
}
