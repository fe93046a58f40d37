package harness

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// An Env is a test environment that consists of an etcd cluster and a Parallax
// instance in front of it.
//
// Tests create one with [Start]. Other programs call [New], then
// [Env.StartParallax], and finally [Env.Close].
type Env struct {
	Cluster  *cluster.Cluster
	Parallax *parallax.Process

	// Dir is a temporary directory for files such as backups.
	// StartParallax creates it and Close removes it.
	Dir string
}

// Options configures the environment that [Start] creates.
type Options struct {
	Cluster  cluster.Options
	Parallax parallax.Options // Start overwrites Endpoints with the members' client URLs
}

// Start starts a cluster and Parallax, and waits until Parallax can query every
// member. Both are stopped when the test finishes.
func Start(t testing.TB, opts Options) *Env {
	t.Helper()
	e := &Env{Cluster: cluster.StartT(t, opts.Cluster)}
	opts.Parallax.Endpoints = e.Cluster.Endpoints()
	e.Parallax = parallax.StartT(t, opts.Parallax)
	WaitForMembers(t, e.Parallax, len(e.Cluster.Members))
	return e
}

// New starts a cluster without Parallax. It returns a non-nil Env even on
// error, so the caller can always call [Env.Close].
func New(ctx context.Context, opts cluster.Options) (*Env, error) {
	c, err := cluster.Start(ctx, opts)
	return &Env{Cluster: c}, err
}

// StartParallax starts the Parallax binary at binaryPath and waits until it
// reports every member as up.
//
// The endpoints default to all members. If the cluster uses TLS, Parallax
// presents the cluster's client certificate.
func (e *Env) StartParallax(ctx context.Context, binaryPath string, opts parallax.Options) (err error) {
	if opts.Endpoints == nil {
		opts.Endpoints = e.Cluster.Endpoints()
	}
	e.Dir, err = os.MkdirTemp("", "parallax-env-")
	if err != nil {
		return err
	}

	tlsFlags := e.Cluster.ClientFlags()
	if len(tlsFlags) > 0 && !opts.NoClientListener {
		tlsFlags = append(tlsFlags, "--allow-unauthenticated-clients")
	}
	opts.Flags = slices.Concat(tlsFlags, opts.Flags)

	e.Parallax, err = parallax.StartBinary(ctx, binaryPath, opts)
	if err != nil {
		return err
	}
	return e.WaitMembersUp(ctx)
}

// WaitMembersUp waits until Parallax has successfully probed every member.
func (e *Env) WaitMembersUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, WaitTimeout)
	defer cancel()
	return e.Parallax.WaitMetrics(ctx, "Parallax to reach all members", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_member_up") == float64(len(e.Cluster.Members))
	})
}

// WithDiagnostics wraps err with debugging information: Parallax's metrics, its
// first divergence records, and the last log lines of Parallax and each member.
// It returns nil if err is nil.
func (e *Env) WithDiagnostics(err error) error {
	const (
		maxParallaxLogLines = 20
		maxRecords          = 10
		maxMemberLogLines   = 10
	)
	if err == nil || e.Cluster == nil {
		return err
	}

	if e.Parallax != nil {
		lines := bytes.Split(bytes.TrimSpace(e.Parallax.Log()), []byte("\n"))
		logTail := bytes.Join(lines[max(0, len(lines)-maxParallaxLogLines):], []byte("\n"))
		err = fmt.Errorf("%w\nparallax metrics:\n%s\nlast log lines of parallax:\n%s\ndivergence records",
			err, e.Parallax.MetricsSummary(), logTail)
		records := e.Parallax.Records()
		for _, r := range records[:min(maxRecords, len(records))] {
			err = fmt.Errorf("%w\n%s", err, r.Raw)
		}
	}
	for _, m := range e.Cluster.Members {
		err = fmt.Errorf("%w\nlast log lines of %s (%x, etcd %s):\n%s",
			err, m.Name, m.ID, m.Version, cluster.TailLog(m.LogPath, maxMemberLogLines))
	}
	return err
}

// Close stops Parallax and the cluster and removes Dir. The returned error
// includes any problem found by [parallax.Process.Close], such as a crash.
func (e *Env) Close() error {
	var errs []error
	if e.Parallax != nil {
		errs = append(errs, e.Parallax.Close())
	}
	if e.Cluster != nil {
		errs = append(errs, e.Cluster.Close())
	}
	if e.Dir != "" {
		errs = append(errs, os.RemoveAll(e.Dir))
	}
	return errors.Join(errs...)
}
