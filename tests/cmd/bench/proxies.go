package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// A proxyConfig describes one proxy to measure. It forms one row of the results
// table.
type proxyConfig struct {
	name  string // identifies the proxy in the -rows flag
	title string // the row heading in the results table

	// command returns the command line of a proxy that listens at
	// p.listenAddress and forwards to the etcd leader.
	command func(b *benchmark, p *runningProxy) (path string, args []string)
}

// String returns the name that identifies the proxy in flags and error
// messages.
func (c proxyConfig) String() string { return c.name }

const (
	// relayName is the name of the plain TCP relay, which does only the work
	// that every proxy has to do.
	relayName = "relay"

	// directName is the name of the row whose clients connect straight to etcd. In the overhead
	// section, a relay still runs for this row, but carries no requests.
	directName = "direct"

	haproxyName   = "haproxy"
	grpcProxyName = "grpc-proxy"
	parallaxName  = "parallax" // the default settings, with which responses wait for a majority
	noWaitName    = "parallax-no-wait"
	shadowOffName = "parallax-off"
	pausedName    = "parallax-paused"

	// olderSuffix is appended to the name of a row to form the name of the same
	// row for the binary in the -before flag.
	olderSuffix = "-before"

	// backgroundReadersName is the name of the control for the "parallax-scan"
	// row. Parallax's background scan is off, and ordinary clients read from
	// each member at the scan's full rate instead. The two rows therefore
	// differ only in which process does the reading.
	backgroundReadersName = "readers"

	// disableScanFlag turns off Parallax's background scan of all keys, to
	// approximate its steady state. The first scan runs at full rate as soon as
	// Parallax starts, so it would dominate in a process that lives for only a
	// few seconds.
	disableScanFlag = "--scan-interval=0"

	shadowOffFlag = "--shadow=false"

	// noWaitFlag turns off the wait for a majority. waitFlag only repeats the default, for a binary in
	// the -before flag whose default was not to wait.
	noWaitFlag = "--wait-for-majority=false"
	waitFlag   = "--wait-for-majority=true"

	// connectionsPerProxy is the number of client connections that carry a
	// workload.
	connectionsPerProxy = 4
)

var (
	haproxyConfig = proxyConfig{haproxyName, "HAProxy in TCP mode", haproxyCommand}

	shadowOffConfig = proxyConfig{shadowOffName, "**Parallax**, `--shadow=false`", parallaxCommand(shadowOffFlag)}

	noWaitConfig = proxyConfig{noWaitName, noWaitRow.title, parallaxCommand(disableScanFlag, noWaitFlag)}

	defaultParallaxConfig = proxyConfig{parallaxName, "**Parallax**, defaults", parallaxCommand(disableScanFlag)}
)

// allProxyConfigs lists the proxies of the overhead section in the order in
// which its table shows them.
var allProxyConfigs = []proxyConfig{
	{directName, "no proxy", tcpRelayCommand},
	{relayName, "plain Go relay (`io.Copy`)", tcpRelayCommand},
	{"relay-again", "the same relay again, to show the noise", tcpRelayCommand},
	{"gateway", "`etcd gateway`", etcdGatewayCommand},
	haproxyConfig,
	{grpcProxyName, "`etcd grpc-proxy`", etcdGRPCProxyCommand},
	shadowOffConfig,
	{pausedName, "**Parallax**, reads paused, tap on", pausedParallaxCommand},
	noWaitConfig,
	defaultParallaxConfig,
	{"parallax-scan", "**Parallax**, scan at its full rate", parallaxCommand("--scan-interval=1s")},
	{
		backgroundReadersName,
		"**Parallax**, defaults, plus ordinary clients that read as much as the scan",
		parallaxCommand(disableScanFlag),
	},
}

func tcpRelayCommand(b *benchmark, p *runningProxy) (string, []string) {
	return "/proc/self/exe", []string{relaySubcommand, p.listenAddress, b.leaderAddress}
}

func etcdGatewayCommand(b *benchmark, p *runningProxy) (string, []string) {
	return b.etcdPath, []string{
		"gateway", "start",
		"--endpoints=" + b.leaderAddress,
		"--listen-addr=" + p.listenAddress,
	}
}

func etcdGRPCProxyCommand(b *benchmark, p *runningProxy) (string, []string) {
	return b.etcdPath, grpcProxyArgs(p, "http://"+b.leaderAddress)
}

func grpcProxyArgs(p *runningProxy, endpoints ...string) []string {
	return []string{
		"grpc-proxy", "start",
		"--endpoints=" + strings.Join(endpoints, ","),
		"--listen-addr=" + p.listenAddress,
		"--advertise-client-url=" + p.listenAddress,
		"--data-dir=" + p.dir,
	}
}

// haproxyCommand runs HAProxy in the foreground. HAProxy reads its
// configuration only from files, so a shell passes it on standard input and
// then replaces itself with HAProxy.
func haproxyCommand(b *benchmark, p *runningProxy) (string, []string) {
	const script = `exec "$0" -db -f /dev/stdin <<EOF
global
  maxconn 100
listen etcd
  mode tcp
  timeout connect 5s
  timeout client 1h
  timeout server 1h
  bind $1
  server leader $2
EOF`
	return "/bin/sh", []string{"-c", script, b.haproxyPath, p.listenAddress, b.leaderAddress}
}

// pausedParallaxCommand runs Parallax with the shadow's reads paused. Any
// existing file serves as the pause file.
func pausedParallaxCommand(b *benchmark, p *runningProxy) (string, []string) {
	return parallaxCommand(disableScanFlag, "--shadow-pause-file="+p.logPath())(b, p)
}

// parallaxCommand returns a function that builds the command line of
// "parallax serve" with additional flags.
func parallaxCommand(extraFlags ...string) func(*benchmark, *runningProxy) (string, []string) {
	return func(b *benchmark, p *runningProxy) (string, []string) {
		p.adminURL = "http://" + b.nextListenAddress()
		return b.parallaxPath, append([]string{
			"serve",
			"--listen-client-urls=http://" + p.listenAddress,
			"--endpoints=http://" + b.leaderAddress,
			"--listen-admin-urls=" + p.adminURL,
			"--log-level=warn",
		}, extraFlags...)
	}
}

// waitsByDefault reports whether the arguments of "parallax serve" leave the wait for a majority on.
func waitsByDefault(args []string) bool {
	return !slices.Contains(args, noWaitFlag) && !slices.Contains(args, shadowOffFlag)
}

// A runningProxy is a proxy process and the clients that are connected to it.
type runningProxy struct {
	*process.Process
	name          string // the name of the table row
	path          string // the path of the binary
	listenAddress string
	adminURL      string // empty unless the proxy is Parallax
	dir           string // contains the proxy's log and any data files
	clients       load.Clients
}

// startProxy starts a proxy process, and returns once each of its clients has
// completed a request.
func (b *benchmark) startProxy(ctx context.Context, cfg proxyConfig) (*runningProxy, error) {
	p, args, err := b.launchProxy(ctx, cfg)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, load.RequestTimeout)
	defer cancel()
	if cfg.name == directName {
		p.listenAddress = b.leaderAddress
	}
	if p.adminURL != "" && waitsByDefault(args) && !strings.HasPrefix(cfg.name, pausedName) {
		err = p.waitUntilProtected(ctx)
	}
	if err == nil {
		p.clients, err = load.Connect(ctx, "http://"+p.listenAddress, connectionsPerProxy)
	}
	if err != nil {
		return nil, errors.Join(err, p.checkRunning(), p.Kill())
	}
	return p, nil
}

// launchProxy starts a proxy process, and returns it with its arguments once it listens.
func (b *benchmark) launchProxy(ctx context.Context, cfg proxyConfig) (p *runningProxy, args []string, err error) {
	p = &runningProxy{name: cfg.name, listenAddress: b.nextListenAddress()}
	p.dir, err = os.MkdirTemp(b.tempDir, cfg.name+"-")
	if err != nil {
		return nil, nil, err
	}
	logFile, err := os.Create(p.logPath())
	if err != nil {
		return nil, nil, err
	}
	defer logFile.Close()

	p.path, args = cfg.command(b, p)
	p.Process, err = process.Start(process.Spec{
		Path:            p.path,
		Args:            args,
		Stdout:          logFile,
		Stderr:          logFile,
		DropEnvPrefixes: []string{"GOMAXPROCS", "GOGC", "GOMEMLIMIT"},
	})
	if err != nil {
		return nil, nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, load.RequestTimeout)
	defer cancel()
	if err := p.waitUntilListening(ctx); err != nil {
		return nil, nil, errors.Join(err, p.Kill())
	}
	return p, args, nil
}

func (p *runningProxy) waitUntilListening(ctx context.Context) error {
	return wait.Until(ctx, "the proxy to listen", func() error {
		if err := p.checkRunning(); err != nil {
			return wait.Permanent(err)
		}
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", p.listenAddress)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// waitUntilProtected waits until responses wait for a majority. Until then, they would look too cheap.
func (p *runningProxy) waitUntilProtected(ctx context.Context) error {
	return wait.Until(ctx, "responses to be protected", func() error {
		body, err := httpGet(ctx, p.adminURL+"/v1/status")
		if err != nil {
			return err
		}
		var r report.Report
		if err := json.Unmarshal(body, &r); err != nil {
			return err
		}
		if r.Monitoring == nil || r.Monitoring.Clients == nil || r.Monitoring.Clients.Majority == nil {
			return errors.New("the status does not describe the wait for a majority")
		}
		if state := r.Monitoring.Clients.Majority.State; state != report.MajorityActive {
			return fmt.Errorf("the state is %q", state)
		}
		return nil
	})
}

// stop terminates the proxy, and returns an error if its log shows a crash. A
// proxy that is still draining connections after the grace period is killed,
// which is not treated as an error.
func (p *runningProxy) stop() error {
	const gracePeriod = 3 * time.Second
	_ = p.Terminate(gracePeriod)
	killErr := p.Kill()
	log, err := os.ReadFile(p.logPath())
	return errors.Join(killErr, err, testutil.CheckNoCrash(log))
}

func (p *runningProxy) logPath() string { return filepath.Join(p.dir, "log") }

// checkRunning returns an error that includes the end of the proxy's log if the
// proxy has exited.
func (p *runningProxy) checkRunning() error {
	if p.Running() {
		return nil
	}
	return fmt.Errorf("the proxy exited unexpectedly (%s): %s", p.State(), cluster.TailLog(p.logPath(), 10))
}
