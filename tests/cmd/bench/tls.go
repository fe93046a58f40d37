package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

const noHealthChecksName = "haproxy-no-checks"

// newTLSSection returns a section that measures the proxies under a light load, with or without TLS.
func newTLSSection(usesTLS bool) *section {
	name, transport := "no-tls", "without TLS"
	if usesTLS {
		name, transport = "tls", "with mutual TLS on both sides of the proxy"
	}
	return &section{
		name: name,
		description: "100 puts of 1 KiB per second on three connections, " + transport +
			", between two scans. CPU is in ms per second.",
		proxies: []proxyConfig{
			{name: noHealthChecksName, title: "HAProxy without health checks"}, haproxyRow, parallaxRow, majorityRow,
		},
		baseline: haproxyName,
		trials: &trialPlan{
			parallaxRuns: 3, otherRuns: 3, usesTLS: usesTLS, sharedKeys: getPutKeys,
			measure: (*trial).measureLightLoad,
			columns: []column{
				{figure: proxyCPU, title: "proxy CPU"},
				{figure: membersCPU, title: "CPU of all members"},
			},
		},
	}
}

func (t *trial) measureLightLoad(ctx context.Context) (figures, error) {
	startProxy := t.startMeasuredParallax
	if t.row == haproxyName || t.row == noHealthChecksName {
		startProxy = t.startMeasuredHAProxy
	}
	url, pid, err := startProxy(ctx)
	if err != nil {
		return nil, err
	}

	var clients load.Clients
	for range t.cluster.Members {
		client, err := cluster.Connect([]string{url}, t.cluster.ClientTLS())
		if err != nil {
			return nil, err
		}
		t.cleanups = append(t.cleanups, client.Close)
		clients = append(clients, client)
	}

	sendPuts := func(d time.Duration) error {
		d = unlessQuick(t.bench, d, 50*time.Millisecond)
		puts := startAtRate(ctx, typicalPutsPerSecond, d, clients.Send(randomPutOp))
		puts.Wait()
		return puts.Err()
	}
	if err := sendPuts(time.Second); err != nil { // warms up
		return nil, err
	}

	proxyBefore, proxyBeforeErr := process.CPU(pid)
	membersBefore, membersBeforeErr := process.CPU(t.cluster.PIDs()...)
	start := time.Now()
	err = sendPuts(4 * time.Second)
	seconds := time.Since(start).Seconds()
	proxyAfter, proxyAfterErr := process.CPU(pid)
	membersAfter, membersAfterErr := process.CPU(t.cluster.PIDs()...)
	return figures{
		proxyCPU:   milliseconds(proxyAfter-proxyBefore) / seconds,
		membersCPU: milliseconds(membersAfter-membersBefore) / seconds,
	}, errors.Join(err, proxyBeforeErr, membersBeforeErr, proxyAfterErr, membersAfterErr)
}

func (t *trial) startMeasuredParallax(ctx context.Context) (url string, pid int, err error) {
	opts := parallax.Options{IP: t.bench.proxyIP, Endpoints: t.cluster.Endpoints()}
	if t.cluster.ClientTLS() != nil {
		opts.ClientSchemes = []string{"https"}
		opts.Flags = t.listenerTLSFlags(t.cluster.CA.Issue("proxy", testutil.WithHosts(opts.IP)))
	}
	p, err := t.launchParallax(ctx, opts)
	if err != nil {
		return "", 0, err
	}
	return p.ClientURL, p.PID(), waitForFirstScan(ctx, p)
}

func (t *trial) listenerTLSFlags(pair testutil.KeyPair) []string {
	return []string{
		"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile,
		"--trusted-ca-file=" + t.cluster.CA.CertFile, "--client-cert-allowed-cn=" + cluster.ClientCommonName,
	}
}

func (t *trial) startMeasuredHAProxy(ctx context.Context) (url string, pid int, err error) {
	opts := haproxy.Options{
		IP: t.bench.proxyIP, Endpoints: t.cluster.Endpoints(), NoHealthChecks: t.row == noHealthChecksName,
	}
	if t.cluster.ClientTLS() != nil {
		opts.CAFile, opts.PEMFile = t.cluster.CA.CertFile, filepath.Join(t.bench.tempDir, "haproxy.pem")
		pair := t.cluster.CA.Issue("proxy", testutil.WithHosts(opts.IP))
		cert, certErr := os.ReadFile(pair.CertFile)
		key, keyErr := os.ReadFile(pair.KeyFile)
		writeErr := os.WriteFile(opts.PEMFile, slices.Concat(cert, key), 0o600)
		if err := errors.Join(certErr, keyErr, writeErr); err != nil {
			return "", 0, err
		}
	}
	p, err := haproxy.StartWithOptions(ctx, t.bench.haproxyPath, opts)
	if err != nil {
		return "", 0, err
	}
	t.cleanups = append(t.cleanups, p.Kill)
	return p.ClientURL, p.PID(), nil
}
