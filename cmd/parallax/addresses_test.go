package main

import (
	"errors"
	"io"
	"net"
	"path/filepath"
	"testing"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// Every command must accept, and be able to connect to, the same spellings of
// an address, including the ones etcdctl accepts.
func TestCommands_AcceptSameAddressForms(t *testing.T) {
	t.Parallel()
	socketPath := filepath.Join(t.TempDir(), "etcd")
	ipv6Listener, ipv6Err := net.Listen("tcp", "[::1]:0")
	if ipv6Err == nil {
		closeQuietly(ipv6Listener)
	}

	for _, tt := range []struct {
		name       string
		listenAddr string

		// The address under test consists of prefix, the port and suffix.
		prefix, suffix string
	}{
		{"no scheme", "127.0.0.1:0", "127.0.0.1:", ""},
		{"trailing slash", "127.0.0.1:0", "HTTP://127.0.0.1:", "/"},
		{"uppercase host name", "127.0.0.1:0", "http://LOCALHOST:", ""},
		{"IPv4-mapped IPv6 address", "127.0.0.1:0", "http://[::ffff:127.0.0.1]:", ""},
		{"escaped IPv6 zone", "[::1]:0", "http://[::1%25lo]:", ""},
		{"unescaped IPv6 zone", "[::1]:0", "[::1%lo]:", ""},
		{"unix socket", socketPath, "unix://" + socketPath, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			if tt.listenAddr == "[::1]:0" && ipv6Err != nil {
				testutil.MissingPrerequisite(t, "IPv6 loopback: %v", ipv6Err)
			}
			isSocket := tt.listenAddr == socketPath

			member := etcdtest.Start(t, 1, 10).Members[0]
			member.Update(func(m *etcdtest.Member) { m.RangeFunc = serveAnyKey })
			member.Stop()
			member.Listen(t, tt.listenAddr)

			// Like etcdctl, the commands accept duplicates and spaces in a
			// list.
			memberAddr := tt.prefix + portOf(member.Addr()) + tt.suffix
			endpoints := memberAddr + ", " + memberAddr

			adminListenURL := "http://" + tt.listenAddr
			if isSocket {
				adminListenURL = "unix://" + tt.listenAddr + "-admin"
			}
			_, clientAddr, adminAddr := startServerWithAdminURL(t, adminListenURL,
				"--endpoints="+endpoints, "--dial-timeout=1m")
			mustReadKey(t, servetest.NewKVClient(t, clientAddr))

			adminURL := tt.prefix + portOf(adminAddr) + tt.suffix
			if isSocket {
				adminURL = adminListenURL
			}
			waitFor(t, "readiness", func() bool {
				cmd := command.NewStatus(nil, io.Discard)
				return clitest.Execute(t.Context(), cmd, "--probe=ready", "--admin", adminURL+", "+adminURL) == nil
			})

			// A single member cannot be compared with anything, so a check that connects may return
			// an ExitError, but one without a cause.
			check := command.NewCheck(etcdclient.System{RootDir: t.TempDir()}, io.Discard, io.Discard)
			err := clitest.Execute(t.Context(), check, "--wait=1m", "--dial-timeout=1m", "--endpoints", endpoints)
			exitErr, isExitErr := errors.AsType[cli.ExitError](err)
			if err != nil && (!isExitErr || exitErr.Err != nil) {
				t.Errorf("check --endpoints %q: %v", endpoints, err)
			}
		})
	}
}

// portOf returns the port of a TCP address, or "" for the path of a socket.
func portOf(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}
