// Package haproxy runs HAProxy in front of etcd, as a baseline for Parallax.
// "make haproxy" downloads the program.
package haproxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

var port = loopback.Port(23790)

// configFormat is the HAProxy configuration, without the server lines. Its health check uses etcd's
// /health, which performs a linearizable read. A hung member loses its connections after three to
// four seconds, which is longer than an election and about as long as Parallax waits. A refused
// connection is retried on another member, and a member is used again as soon as it recovers.
const configFormat = `global
  maxconn 400
listen etcd
  bind %s
  mode tcp
  balance roundrobin
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  retries 3
  option redispatch 1
  option httpchk GET /health?exclude=NOSPACE
  default-server check inter 1s downinter 250ms fall 2 rise 1 on-marked-down shutdown-sessions
`

// A Process is a running HAProxy. The caller must kill it.
type Process struct {
	*process.Process

	// ClientURL is the URL at which HAProxy accepts clients.
	ClientURL string

	path, address string
	config        []byte
}

// Start runs the HAProxy binary at path in TCP mode with health checks, and waits until it listens.
// endpoints and backups are plaintext client URLs. Connections go to the endpoints round-robin, or
// to the first healthy backup while all endpoints are down.
func Start(ctx context.Context, path string, endpoints []string, backups ...string) (*Process, error) {
	return StartWithOptions(ctx, path, Options{Endpoints: endpoints, Backups: backups})
}

// Options configures [StartWithOptions].
type Options struct {
	// Endpoints and Backups are client URLs, as described for [Start].
	Endpoints, Backups []string

	// IP is the loopback address to listen on. By default, a free one is chosen.
	IP string

	// CAFile, if set, enables mutual TLS toward both the clients and the members. PEMFile must then
	// contain HAProxy's certificate and private key, which it uses on both sides.
	CAFile, PEMFile string
}

// StartWithOptions is like [Start], but can also terminate TLS or omit the health checks.
func StartWithOptions(ctx context.Context, path string, opts Options) (_ *Process, err error) {
	if opts.IP == "" {
		opts.IP, err = loopback.Address(port)
		if err != nil {
			return nil, err
		}
	}

	address := fmt.Sprintf("%s:%d", opts.IP, port)
	scheme := "http://"
	var tlsOptions, serverOptions string
	if opts.CAFile != "" {
		scheme = "https://"
		tlsOptions = fmt.Sprintf(" ssl crt %s ca-file %s verify required alpn h2", opts.PEMFile, opts.CAFile)
		serverOptions = tlsOptions + " check-alpn http/1.1"
	}

	config := fmt.Appendf(nil, configFormat, address+tlsOptions)
	for i, url := range opts.Endpoints {
		config = fmt.Appendf(config, "  server m%d %s\n", i+1, strings.TrimPrefix(url, scheme)+serverOptions)
	}
	for i, url := range opts.Backups {
		server := strings.TrimPrefix(url, scheme) + serverOptions
		config = fmt.Appendf(config, "  server backup%d %s backup\n", i+1, server)
	}

	p := &Process{ClientURL: scheme + address, path: path, address: address, config: config}
	if err := p.start(ctx); err != nil {
		return nil, err
	}
	return p, nil
}

// Restart stops HAProxy with SIGTERM, and starts it again at the same URL.
func (p *Process) Restart(ctx context.Context) error {
	if err := p.Terminate(testutil.WaitTimeout); err != nil {
		return err
	}
	return p.start(ctx)
}

func (p *Process) start(ctx context.Context) error {
	file, err := os.CreateTemp("", "parallax-haproxy-")
	if err != nil {
		return err
	}
	defer func() { _ = os.Remove(file.Name()) }()
	_, err = file.Write(p.config)
	if err := errors.Join(err, file.Close()); err != nil {
		return err
	}

	var log testutil.LogBuffer
	started, err := process.Start(process.Spec{Path: p.path, Args: []string{"-db", "-f", file.Name()}, Stderr: &log})
	if err != nil {
		return err
	}
	p.Process = started

	ctx, cancel := context.WithTimeout(ctx, testutil.WaitTimeout)
	defer cancel()
	err = wait.Until(ctx, "HAProxy to listen", func() error {
		if !p.Running() {
			return wait.Permanent(fmt.Errorf("%s: %s", p.State(), log.String()))
		}
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", p.address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		return errors.Join(err, p.Kill())
	}
	return nil
}
