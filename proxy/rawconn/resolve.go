package rawconn

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sync/singleflight"
)

const (
	// lookupWait is how long a dial waits for a DNS lookup before it uses a cached answer.
	lookupWait = 200 * time.Millisecond
	// lookupTimeout limits a lookup. It leaves the resolver time to get past several unresponsive
	// nameservers.
	lookupTimeout = 30 * time.Second
	// maxHosts bounds the cache, because members can keep advertising new host names.
	maxHosts = 256
	// attemptDelay is how long to wait for one address of a host before also trying the next. It is
	// the Connection Attempt Delay of Happy Eyeballs (RFC 8305).
	attemptDelay = 250 * time.Millisecond
)

// A Dialer connects to etcd members. It must be created with [NewDialer], and is safe for
// concurrent use.
//
// Failover needs short dial timeouts, but one unresponsive nameserver delays every DNS lookup by
// five seconds, which would make every dial fail. A Dialer therefore runs lookups in the
// background, where they can outlive the dial, and uses the last known addresses when a lookup is
// slow or fails.
type Dialer struct {
	lookupHost func(ctx context.Context, host string) ([]string, error)
	lookups    singleflight.Group           // at most one lookup per host at a time
	answers    *lru.Cache[string, []string] // last known IP addresses, by host name
}

// NewDialer returns a Dialer that resolves names with a function like
// [net.Resolver.LookupHost].
func NewDialer(lookupHost func(ctx context.Context, host string) ([]string, error)) *Dialer {
	answers, _ := lru.New[string, []string](maxHosts) // fails only for an invalid size
	return &Dialer{lookupHost: lookupHost, answers: answers}
}

// AwaitFirstLookup resolves the host in address, so that the timeout of a later [Dialer.Dial] need
// not allow for a slow nameserver. It returns nil at once if an answer is cached or address has no
// host name. It returns an error if the lookup fails or ctx is done first.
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

// DialKnownServer connects to the server at the IP address known, to which the host name in address
// has resolved earlier. It does not wait for a lookup.
//
// If the cached answer still includes known, the name stands for several servers or addresses, and
// the others are tried if known does not accept the connection. Otherwise the name has moved, and
// its new addresses are not tried, because they may belong to another cluster.
func (d *Dialer) DialKnownServer(ctx context.Context, address string, known netip.Addr) (net.Conn, error) {
	host, port, _ := splitHostName("tcp", address)
	answer, _ := d.answers.Get(host)

	ips := []string{known.String()}
	if i := slices.Index(answer, known.String()); i >= 0 {
		ips = slices.Concat(ips, answer[:i], answer[i+1:])
	}
	return dialAny(ctx, ips, port)
}

// LookupHost waits for a new answer for host, and caches it. Unlike a dial, it never falls back on
// an old answer. The caller must not modify the result.
func (d *Dialer) LookupHost(ctx context.Context, host string) ([]string, error) {
	select {
	case result := <-d.startLookup(ctx, host):
		ips, _ := result.Val.([]string)
		return ips, result.Err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// startLookup starts a lookup of host, or joins the lookup in progress.
func (d *Dialer) startLookup(ctx context.Context, host string) <-chan singleflight.Result {
	return d.lookups.DoChan(host, func() (any, error) { return d.refresh(ctx, host) })
}

// splitHostName splits address into host and port. isName reports whether the host needs a DNS
// lookup, which IP addresses and unix sockets do not.
func splitHostName(network, address string) (host, port string, isName bool) {
	host, port, _ = net.SplitHostPort(address) // the dial reports an invalid address
	_, err := netip.ParseAddr(host)
	return host, port, network == "tcp" && host != "" && err != nil
}

// resolve returns at least one IP address for host, or an error. It always starts or joins a
// lookup, so that a change of address takes effect promptly. The cache is only a fallback.
func (d *Dialer) resolve(ctx context.Context, host string) ([]string, error) {
	lookup := d.startLookup(ctx, host)

	waitCtx, cancel := ctx, func() {}
	if d.answers.Contains(host) {
		waitCtx, cancel = context.WithTimeout(ctx, lookupWait)
	}
	defer cancel()

	var err error = &net.DNSError{Err: "no answer in time", Name: host, IsTimeout: true}
	select {
	case result := <-lookup:
		// Keep err non-nil even if the lookup succeeded. The cache can still miss after an empty
		// answer or an eviction, and dialAny needs at least one address.
		err = cmp.Or(result.Err, err)
	case <-waitCtx.Done():
	}

	// However the wait ended, the cache has the best answer: the new addresses if the lookup
	// succeeded, and otherwise any old addresses that refresh has kept.
	if ips, ok := d.answers.Get(host); ok {
		return ips, nil
	}
	return nil, err
}

// refresh looks up host and updates the cache. A temporary failure leaves the old answer in place.
func (d *Dialer) refresh(ctx context.Context, host string) ([]string, error) {
	// Finish the lookup even if the dial that started it gives up, so that later dials benefit.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lookupTimeout)
	defer cancel()

	ips, err := d.lookupHost(ctx, host)
	if dnsErr, ok := errors.AsType[*net.DNSError](err); ok && dnsErr.IsNotFound {
		// The name no longer exists, and its addresses may be reassigned to another server.
		d.answers.Remove(host)
	} else if len(ips) > 0 {
		d.answers.Add(host, ips)
	}
	return ips, err
}

// dialAny races staggered connection attempts to ips, which must not be empty. It returns the first
// connection that is established, or the first error if all attempts fail.
func dialAny(ctx context.Context, ips []string, port string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// conns is unbuffered, so that an attempt that loses the race still owns its connection and
	// closes it. errs has room for every attempt, so that none blocks after dialAny has returned.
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

			// If the caller canceled ctx, the loop below is still waiting for this attempt.
			errs <- ctx.Err()
		}
	}

	// Start the next attempt whenever an attempt fails or attemptDelay passes.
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
