package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/command"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const proxyPort = 23790

// A parallaxProxy manages the Parallax process between kube-apiserver and etcd.
// It keeps the same client URL and accumulates divergence reports across
// restarts.
type parallaxProxy struct {
	binaryPath string
	clientURL  string
	flags      []string
	endpoints  []string // client URLs of the etcd members

	process   *parallax.Process // the most recently started process
	startedAt time.Time         // when process was started

	// pastRecords holds the divergence log records of the stopped processes.
	pastRecords []parallax.Record

	// pastMetrics holds the sums of the last samples of the replaced processes.
	pastMetrics map[string]float64
}

// startProxy starts Parallax in front of etcd. The mode must be modeUnix, which
// creates a socket in dir, or modeHTTPS.
func startProxy(
	ctx context.Context, binaryPath, dir string, mode connectionMode, etcd *cluster.Cluster,
) (*parallaxProxy, error) {
	p := &parallaxProxy{binaryPath: binaryPath, endpoints: etcd.Endpoints(), flags: etcd.ClientFlags()}
	p.pastMetrics = make(map[string]float64)
	switch mode {
	case modeUnix:
		p.clientURL = "unix://" + filepath.Join(dir, "etcd.sock")
		// The other mode measures Parallax with its default rules.
		p.flags = append(p.flags, parallax.WatchCompletenessFlag)
	case modeHTTPS:
		ip, err := loopback.Address(proxyPort)
		if err != nil {
			return nil, err
		}
		serverCert := etcd.CA.Issue("parallax", testutil.WithHosts(ip))
		p.clientURL = loopback.URL("https", ip, proxyPort)
		p.flags = append(p.flags, "--cert-file="+serverCert.CertFile, "--key-file="+serverCert.KeyFile,
			"--trusted-ca-file="+etcd.CA.CertFile, "--reuse-port", "--shutdown-timeout=5s")
	}
	return p, p.start(ctx)
}

func (p *parallaxProxy) start(ctx context.Context) (err error) {
	p.startedAt = time.Now()
	opts := harness.WithClientURL(p.clientURL, parallax.Options{Endpoints: p.endpoints, Flags: p.flags})
	p.process, err = parallax.StartBinary(ctx, p.binaryPath, opts)
	return err
}

// restart replaces the Parallax process. Over TCP this is a rolling restart:
// the new process listens on the same port before the old one stops. With a
// Unix socket, the old process stops first.
func (p *parallaxProxy) restart(ctx context.Context) error {
	old := p.process
	if err := p.addCurrentMetrics(ctx, p.pastMetrics); err != nil {
		return err
	}
	if strings.HasPrefix(p.clientURL, "unix:") {
		if err := p.stopProcess(old); err != nil {
			return err
		}
		return p.start(ctx)
	}
	if err := p.start(ctx); err != nil {
		return err
	}
	return p.stopProcess(old)
}

// stopProcess stops a Parallax process and saves its divergence log records.
func (p *parallaxProxy) stopProcess(process *parallax.Process) error {
	err := process.Close()
	p.pastRecords = append(p.pastRecords, process.Records()...)
	return err
}

// close stops the current Parallax process, if there is one. p may be nil.
func (p *parallaxProxy) close() error {
	if p == nil || p.process == nil {
		return nil
	}
	return p.stopProcess(p.process)
}

// addCurrentMetrics adds the samples of the current process to sums.
func (p *parallaxProxy) addCurrentMetrics(ctx context.Context, sums map[string]float64) error {
	samples, err := p.process.Metrics(ctx)
	for series, value := range samples {
		sums[series] += value
	}
	return err
}

// checkGuarantees returns an error if the current Parallax process or an earlier
// one has reported a violation other than an early progress notification, or if
// an enabled rule has not checked anything.
func (p *parallaxProxy) checkGuarantees(ctx context.Context) error {
	sums := maps.Clone(p.pastMetrics)
	if err := p.addCurrentMetrics(ctx, sums); err != nil {
		return err
	}
	command.Logf("guarantees: checked %v, skipped %v, violated %v",
		parallax.GuaranteeCounts(sums, parallax.GuaranteeChecksMetric),
		parallax.GuaranteeCounts(sums, parallax.GuaranteeSkippedMetric),
		parallax.GuaranteeCounts(sums, parallax.GuaranteeViolationsMetric))

	enabled := []string{parallax.Durability, parallax.LinearizableRead, parallax.WatchOrder}
	if slices.Contains(p.flags, parallax.WatchCompletenessFlag) {
		enabled = append(enabled, parallax.WatchCompleteness)
	}
	return errors.Join(parallax.CheckNoViolations(sums), parallax.CheckRulesRan(sums, enabled...))
}

// checkNoDivergence returns an error if the current Parallax process or an
// earlier one has written to its divergence log.
func (p *parallaxProxy) checkNoDivergence() error {
	var errs []error
	for _, record := range append(p.pastRecords, p.process.Records()...) {
		errs = append(errs, fmt.Errorf("parallax reported a divergence in a consistent cluster: %s", record.Raw))
	}
	return errors.Join(errs...)
}
