package main

// This file has what the sections that compare routes share: starting a row's proxies, and measuring
// what a load costs on them.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// These figures are percentages.
const (
	protectedShare = "protected" // of the responses
	repeatedShare  = "repeated"  // requests to peers that the wait for a majority sent, of the clients' reads
	sampledShare   = "sampled"   // requests to members that the sampler sent, of the clients' reads
)

var (
	directRow = proxyConfig{name: directName, title: "no proxy"}

	// Reads that queue up for a peer can share a request, so this can be less than the share of repeated reads.
	repeatedColumn = column{
		figure: repeatedShare, title: "repeated on a peer: requests per 100 reads", summarize: formatMean,
	}
	protectedColumn = column{figure: protectedShare, title: "protected, %", summarize: formatMean}
)

// A route is the way that a row's clients take to the members.
type route struct {
	urls      []string            // of the proxies, or of the members in the direct row
	pids      []int               // of the proxies
	instances []*parallax.Process // the proxies, if they are Parallax
	settledAt time.Time           // when the proxies will have finished their one-time work
}

// startProxies starts the row's proxies in front of endpoints, with TLS if the cluster uses it.
// Parallax gets numInstances processes with the given flags, and any other proxy gets one. Except in a
// smoke test, it waits for Parallax's first scan, whose cost is not part of the steady state.
func (t *trial) startProxies(
	ctx context.Context, endpoints []string, numInstances int, flags ...string,
) (*route, error) {
	switch t.row {
	case directName:
		return &route{urls: endpoints}, nil
	case haproxyName:
		return t.startHAProxy(ctx, endpoints)
	case grpcProxyName:
		return t.startGRPCProxy(ctx, endpoints)
	}

	r := &route{}
	for range numInstances {
		ip, err := parallax.FreeIP()
		if err != nil {
			return nil, err
		}
		opts := parallax.Options{IP: ip, Endpoints: endpoints, Flags: flags}
		if t.cluster.CA != nil {
			opts.ClientSchemes = []string{"https"}
			opts.Flags = append(t.listenerTLSFlags(t.cluster.CA.Issue("proxy-"+ip, testutil.WithHosts(ip))), flags...)
		}
		p, err := t.launchParallax(ctx, opts)
		if err != nil {
			return nil, err
		}
		r.urls, r.pids, r.instances = append(r.urls, p.ClientURL), append(r.pids, p.PID()), append(r.instances, p)
	}
	// Parallax scrapes each member's metrics once, a second after it starts.
	r.settledAt = time.Now().Add(1200 * time.Millisecond)

	for _, p := range r.instances {
		if !slices.Contains(flags, disableScanFlag) && !t.bench.quick {
			if err := waitForFirstScan(ctx, p); err != nil {
				return nil, err
			}
		}
		if t.waitsForMajority() {
			t.majorityProxy = p
			if err := p.WaitProtected(ctx); err != nil {
				return nil, err
			}
		}
	}
	return r, nil
}

func (t *trial) listenerTLSFlags(pair testutil.KeyPair) []string {
	return []string{
		"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile,
		"--trusted-ca-file=" + t.cluster.CA.CertFile, "--client-cert-allowed-cn=" + cluster.ClientCommonName,
	}
}

func (t *trial) startHAProxy(ctx context.Context, endpoints []string) (*route, error) {
	opts := haproxy.Options{IP: t.bench.proxyIP, Endpoints: endpoints}
	if t.cluster.CA != nil {
		opts.CAFile, opts.PEMFile = t.cluster.CA.CertFile, filepath.Join(t.bench.tempDir, "haproxy.pem")
		pair := t.cluster.CA.Issue("proxy", testutil.WithHosts(opts.IP))
		cert, certErr := os.ReadFile(pair.CertFile)
		key, keyErr := os.ReadFile(pair.KeyFile)
		writeErr := os.WriteFile(opts.PEMFile, slices.Concat(cert, key), 0o600)
		if err := errors.Join(certErr, keyErr, writeErr); err != nil {
			return nil, err
		}
	}
	p, err := haproxy.StartWithOptions(ctx, t.bench.haproxyPath, opts)
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, p.Kill)
	return &route{urls: []string{p.ClientURL}, pids: []int{p.PID()}}, nil
}

func (t *trial) startGRPCProxy(ctx context.Context, endpoints []string) (*route, error) {
	scheme := "http://"
	var tlsFlags []string
	if ca := t.cluster.CA; ca != nil {
		// grpc-proxy refuses to present a certificate with a common name to the members.
		pair := ca.Issue("grpc-proxy", testutil.WithHosts(t.bench.proxyIP), testutil.WithCommonName(""))
		scheme, tlsFlags = "https://", []string{
			"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile, "--trusted-ca-file=" + ca.CertFile,
			"--cert=" + pair.CertFile, "--key=" + pair.KeyFile, "--cacert=" + ca.CertFile,
		}
	}
	p, _, err := t.bench.launchProxy(ctx, proxyConfig{
		name: grpcProxyName,
		command: func(b *benchmark, p *runningProxy) (string, []string) {
			return b.etcdPath, append(grpcProxyArgs(p, endpoints...), tlsFlags...)
		},
	})
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, p.Kill, p.checkRunning)
	return &route{urls: []string{scheme + p.listenAddress}, pids: []int{p.PID()}}, nil
}

// connectTo returns n clients that are spread evenly over the route's URLs.
func (t *trial) connectTo(ctx context.Context, r *route, n int) (clients load.Clients, _ error) {
	for i := range n {
		connected, err := t.connect(ctx, r.urls[i%len(r.urls)], 1)
		if err != nil {
			return nil, err
		}
		clients = append(clients, connected...)
	}
	return clients, nil
}

// measured returns a multiple of the -measured flag. In a smoke test, it returns just enough time
// for a request at each of the rates that the sections use.
func (b *benchmark) measured(factor float64) time.Duration {
	return unlessQuick(b, time.Duration(factor*float64(b.measureDuration)), 50*time.Millisecond)
}

// A sendFunc sends a load for the given duration. It returns how many requests the route carried,
// and how many of these requests were reads.
type sendFunc func(time.Duration) (requests, reads int64, _ error)

// measureLoad calls send once to warm up, and once to measure. It adds to result the CPU time of the
// proxies and of the members in ms per second, and the shares that Parallax's metrics give.
func (t *trial) measureLoad(ctx context.Context, r *route, result figures, send sendFunc) error {
	if _, _, err := send(t.warmUpTime(r)); err != nil {
		return err
	}

	// The CPU times are read between the scrapes, to exclude their cost.
	duration := t.bench.measured(2)
	before, beforeErr := r.readCounters(ctx)
	waitForProfile := t.startProfile(ctx, duration)
	var requests, reads int64
	sendErr := t.addCPU(result, "", r.pids, func() (err error) {
		requests, reads, err = send(duration)
		return err
	})
	after, afterErr := r.readCounters(ctx)

	if len(r.instances) > 0 {
		result[sampledShare] = percent(after.sampled-before.sampled, float64(reads))
	}
	if t.majorityProxy != nil {
		result[repeatedShare] = percent(after.repeated-before.repeated, float64(reads))
		result[protectedShare] = after.percentProtectedSince(before, requests)
	}
	return errors.Join(beforeErr, sendErr, afterErr, waitForProfile())
}

// warmUpTime is long enough for the sampler to have compared the keys of the setup.
func (t *trial) warmUpTime(r *route) time.Duration {
	return unlessQuick(t.bench, max(time.Until(r.settledAt), 1200*time.Millisecond), 0)
}

// addCPU calls run, and records in result the CPU usage of the members and of the proxies in pids,
// in ms per second.
func (t *trial) addCPU(result figures, phase string, pids []int, run func() error) error {
	proxiesBefore, proxiesBeforeErr := process.CPU(pids...)
	membersBefore, membersBeforeErr := process.CPU(t.cluster.PIDs()...)
	start := time.Now()
	runErr := run()
	seconds := time.Since(start).Seconds()
	proxiesAfter, proxiesAfterErr := process.CPU(pids...)
	membersAfter, membersAfterErr := process.CPU(t.cluster.PIDs()...)

	result[phase+membersCPU] = milliseconds(membersAfter-membersBefore) / seconds
	if len(pids) > 0 {
		result[phase+proxyCPU] = milliseconds(proxiesAfter-proxiesBefore) / seconds
	}
	return errors.Join(runErr, proxiesBeforeErr, membersBeforeErr, proxiesAfterErr, membersAfterErr)
}

// routeCounters holds cumulative metrics, summed over a route's instances of Parallax.
type routeCounters struct {
	responses, protected float64 // under the wait for a majority
	repeated, sampled    float64 // requests to members
}

func (r *route) readCounters(ctx context.Context) (c routeCounters, _ error) {
	for _, p := range r.instances {
		samples, err := p.Metrics(ctx)
		if err != nil {
			return c, err
		}
		c.responses += parallax.Sum(samples, parallax.MajorityResponsesMetric)
		c.protected += parallax.Sum(samples, parallax.MajorityResponsesMetric, `result="protected"`)
		c.repeated += parallax.Sum(samples, parallax.MemberRequestsMetric, parallax.MajorityLabel)
		c.sampled += parallax.Sum(samples, parallax.MemberRequestsMetric, parallax.SamplerLabel)
	}
	return c, nil
}

// percentProtectedSince returns the share of protected responses. There are more responses than
// requests if a client watches. Parallax counts fewer if some bypass the wait, and so are unprotected.
func (c routeCounters) percentProtectedSince(before routeCounters, requests int64) float64 {
	return percent(c.protected-before.protected, max(c.responses-before.responses, float64(requests)))
}

func percent(part, whole float64) float64 { return 100 * part / max(1, whole) }

// startProfile starts to write a CPU profile of the row's Parallax to the file in the -profile flag,
// if that flag is set. The duration is rounded up to whole seconds.
func (t *trial) startProfile(ctx context.Context, duration time.Duration) (wait func() error) {
	var group errgroup.Group
	if t.bench.profilePath != "" {
		group.Go(func() error {
			url := fmt.Sprintf("%s/debug/pprof/profile?seconds=%.0f",
				t.majorityProxy.AdminURL, math.Ceil(duration.Seconds()))
			profile, err := httpGetWithin(ctx, url, duration+load.RequestTimeout, nil)
			if err != nil {
				return err
			}
			return os.WriteFile(t.bench.profilePath, profile, 0o600)
		})
	}
	return group.Wait
}
