package rawconn

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sync/singleflight"
)

const (
	// lookupWait is how long a dial waits for a lookup if it has an earlier answer.
	lookupWait = 200 * time.Millisecond
	// lookupTimeout lets the resolver try several silent nameservers.
	lookupTimeout = 30 * time.Second
	// maxHosts bounds the cache, because members can advertise ever new names.
	maxHosts = 256
	// attemptDelay is the head start of each address of a host over the next (RFC 8305).
	attemptDelay = 250 * time.Millisecond
)

// A Dialer connects to members. It is safe for concurrent use.
//
// Failover needs short dial timeouts, but one silent nameserver delays every lookup by
// five seconds. A lookup therefore outlives the dial that has started it, and while it
// is slow or fails, dials use the previous answer. Each host has one lookup at a time.
type Dialer struct {
	lookupHost func(ctx context.Context, host string) ([]string, error)
	lookups    singleflight.Group
	answers    *lru.Cache[string, []string]
}

// NewDialer returns a Dialer that resolves names with a function like
// [net.Resolver.LookupHost].
func NewDialer(lookupHost func(ctx context.Context, host string) ([]string, error)) *Dialer {
	answers, _ := lru.New[string, []string](maxHosts) // fails only for an invalid size
	return &Dialer{lookupHost: lookupHost, answers: answers}
}

// AwaitFirstLookup waits until the host in address has been resolved at least once, so
// that the timeout of a later [Dialer.Dial] need not allow for a slow nameserver.
func (d *Dialer) AwaitFirstLookup(ctx context.Context, network, address string) error {
	host, _, isName := splitHostName(network, address)
	if !isName || d.answers.Contains(host) {
		return nil
	}
	_, err := d.resolve(ctx, host)
	return err
}

// Dial connects to address on the network "tcp" or "unix". If the host cannot be
// resolved, the error is a [*net.DNSError].
func (d *Dialer) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	host, port, isName := splitHostName(network, address)
	if !isName {
		return dial(ctx, network, address)
	}
	ips, err := d.resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	return dialAny(ctx, ips, port)
}

func splitHostName(network, address string) (host, port string, isName bool) {
	host, port, _ = net.SplitHostPort(address) // the dial reports an invalid address
	_, err := netip.ParseAddr(host)
	return host, port, network == "tcp" && host != "" && err != nil
}

func (d *Dialer) resolve(ctx context.Context, host string) ([]string, error) {
	lookup := d.lookups.DoChan(host, func() (any, error) { return nil, d.refresh(ctx, host) })
	waitCtx, cancel := ctx, func() {}
	if d.answers.Contains(host) {
		waitCtx, cancel = context.WithTimeout(ctx, lookupWait)
	}
	defer cancel()

	var err error = &net.DNSError{Err: "no answer in time", Name: host, IsTimeout: true}
	select {
	case result := <-lookup:
		err = cmp.Or(result.Err, err)
	case <-waitCtx.Done():
	}
	if ips, ok := d.answers.Get(host); ok {
		return ips, nil
	}
	return nil, err
}

// refresh updates the answer for host. The addresses of a name that no longer exists are
// forgotten, because they may be given to another server.
func (d *Dialer) refresh(ctx context.Context, host string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lookupTimeout)
	defer cancel()
	ips, err := d.lookupHost(ctx, host)
	if dnsErr, ok := errors.AsType[*net.DNSError](err); ok && dnsErr.IsNotFound {
		d.answers.Remove(host)
	} else if len(ips) > 0 {
		d.answers.Add(host, ips)
	}
	return err
}

// dialAny returns the first connection to one of ips, or the first error if all fail.
func dialAny(ctx context.Context, ips []string, port string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conns, errs := make(chan net.Conn), make(chan error, len(ips))
	attempt := func(ip string) {
		conn, err := dial(ctx, "tcp", net.JoinHostPort(ip, port))
		if err != nil {
			errs <- err
			return
		}
		select {
		case conns <- conn:
		case <-ctx.Done():
			_ = conn.Close()
			errs <- ctx.Err()
		}
	}

	var firstErr error
	for started, failed := 0, 0; failed < len(ips); {
		if started < len(ips) {
			go attempt(ips[started])
			started++
		}
		select {
		case conn := <-conns:
			return conn, nil
		case err := <-errs:
			firstErr = cmp.Or(firstErr, err)
			failed++
		case <-time.After(attemptDelay):
		}
	}
	return nil, firstErr
}
