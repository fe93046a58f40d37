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

const port = 23790

// configFormat checks /health, which makes a linearizable read. A member that hangs
// loses its connections after three to four seconds, which outlasts an election and is
// about as long as Parallax waits. A refused connection is retried on another member,
// and a member is used again as soon as it recovers.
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

	// ClientURL is the URL at which it accepts clients.
	ClientURL string
}

// Start runs the binary at path in TCP mode with health checks, and waits until it
// listens. The endpoints are the plaintext client URLs of the members.
func Start(ctx context.Context, path string, endpoints []string) (*Process, error) {
	ip, err := loopback.Address(port)
	if err != nil {
		return nil, err
	}
	address := fmt.Sprintf("%s:%d", ip, port)
	config := fmt.Appendf(nil, configFormat, address)
	for i, url := range endpoints {
		config = fmt.Appendf(config, "  server m%d %s\n", i+1, strings.TrimPrefix(url, "http://"))
	}
	file, err := os.CreateTemp("", "parallax-haproxy-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.Remove(file.Name()) }()
	_, err = file.Write(config)
	if err := errors.Join(err, file.Close()); err != nil {
		return nil, err
	}

	var log testutil.LogBuffer
	p, err := process.Start(process.Spec{Path: path, Args: []string{"-db", "-f", file.Name()}, Stderr: &log})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, testutil.WaitTimeout)
	defer cancel()
	err = wait.Until(ctx, "HAProxy to listen", func() error {
		if !p.Running() {
			return wait.Permanent(fmt.Errorf("%s: %s", p.State(), log.String()))
		}
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		return nil, errors.Join(err, p.Kill())
	}
	return &Process{Process: p, ClientURL: "http://" + address}, nil
}
