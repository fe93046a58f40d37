// Package chart runs the containers of the Helm chart against real etcd
// members.
//
// The command, the environment, the volumes, the user and the probe of each
// container come from the output of "helm template". The kubelet, Services and
// DNS are simulated. Each file in testdata holds the values for one setup of
// etcd; the deploy command submits the same releases to a real kube-apiserver.
package chart

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

const (
	// insideVariable is set in a test process that has its own namespaces.
	insideVariable = "E2E_CHART_INSIDE"

	// The files in testdata refer to this Service.
	serviceHost = "etcd.default.svc"
	serviceIP   = "127.0.3.1"
	servicePort = "2379"

	changedKey = "/apisix/routes/1"
)

var memberHosts = []string{
	"etcd-0.etcd-headless.default.svc",
	"etcd-1.etcd-headless.default.svc",
	"etcd-2.etcd-headless.default.svc",
}

// A setup is a configuration of etcd. Its values are in testdata/NAME.yaml.
type setup struct {
	name           string
	version        string
	hasPassword    bool
	isLoadBalanced bool
	hasTLS         bool
}

func TestChart_DetectsDivergenceInEveryMode(t *testing.T) {
	helm := testkit.RequireProgram(t, cmp.Or(os.Getenv("HELM"), "helm"))
	for _, s := range []setup{
		{name: "plain", version: binary.Etcd37},
		{name: "password", version: binary.Etcd35, hasPassword: true, isLoadBalanced: true},
		{name: "mtls", version: binary.Etcd37, hasTLS: true},
	} {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			if os.Getenv(insideVariable) == "" {
				rerunInNamespaces(t, s)
				return
			}
			f := newFixture(t, s)
			releases := map[string][]object{}
			for _, mode := range []string{"cronjob", "observer", "proxy"} {
				releases[mode] = render(t, helm, filepath.Join("testdata", s.name+".yaml"), mode)
			}
			run := func(name, mode string, check func(*testing.T, *pod)) {
				t.Run(name+"-"+mode, func(t *testing.T) { check(t, startPod(t, releases[mode], f.secrets)) })
			}

			run("healthy", "cronjob", f.checkHealthyJob)
			run("healthy", "observer", f.checkHealthyServer)
			run("healthy", "proxy", func(t *testing.T, p *pod) {
				f.checkClients(t, p)
				f.checkHealthyServer(t, p)
			})
			if s.hasTLS {
				run("anonymous", "proxy", f.checkRejectsAnonymousClients)
			}

			harness.EditDB(t, f.cluster, f.victim, func(dbPath string) error {
				return fault.ChangeValue(dbPath, changedKey, "changed")
			})
			run("divergent", "cronjob", f.checkDivergentJob)
			run("divergent", "observer", f.checkDivergentServer)
			run("divergent", "proxy", func(t *testing.T, p *pod) {
				f.checkDivergentServer(t, p)
				if !s.isLoadBalanced {
					p.waitForMetric(t, 1, "parallax_endpoint_excluded_since_timestamp_seconds", `reason="divergent"`)
				}
				f.checkClients(t, p)
			})
		})
	}
}

// rerunInNamespaces runs the current test in a process with its own network and
// mount namespaces, because the containers listen on fixed ports of all
// addresses, and the test replaces /etc/hosts.
func rerunInNamespaces(t *testing.T, s setup) {
	t.Helper()
	unshare := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "true")
	if out, err := unshare.CombinedOutput(); err != nil {
		testkit.MissingPrerequisite(t, "creating namespaces requires root: %v: %s", err, out)
	}
	// Modules cannot be downloaded from inside the network namespace.
	_, err := binary.Etcd(t.Context(), s.version)
	must(t, err)
	_, err = binary.Parallax(t.Context(), false)
	must(t, err)

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=10m",
		fmt.Sprint("-test.v=", testing.Verbose()))
	cmd.Env = append(os.Environ(), insideVariable+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS}
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	must(t, err)
}

// A fixture is a running setup.
type fixture struct {
	setup
	cluster *cluster.Cluster
	victim  *cluster.Member // the member whose data is changed
	secrets secrets
	proxyCA *testkit.CA // nil without TLS
}

func newFixture(t *testing.T, s setup) *fixture {
	t.Helper()
	syscall.Umask(0o022) // the containers' files must get the requested modes
	enableLoopback(t)
	c := cluster.StartT(t, cluster.Options{
		Version: s.version, TLS: s.hasTLS, ExtraSANs: memberHosts, Prepare: advertiseHostName(t),
		// At the default cost, a login can time out on a busy host.
		ExtraFlags: []string{"--bcrypt-cost=4"},
	})
	f := &fixture{setup: s, cluster: c, victim: c.Members[1]}
	_, err := c.Put(t.Context(), changedKey, "original")
	must(t, err)

	if s.isLoadBalanced {
		startLoadBalancer(t, c.Endpoints())
	}
	if s.hasPassword {
		must(t, c.EnableAuth(t.Context()))
		f.secrets = secrets{"etcd-root": {"etcd-root-password": cluster.RootPassword}}
	}
	if s.hasTLS {
		f.proxyCA = testkit.NewCA(t.TempDir())
		keyPair := func(pair testkit.KeyPair) map[string]string {
			return map[string]string{"tls.crt": readFile(t, pair.CertFile), "tls.key": readFile(t, pair.KeyFile)}
		}
		f.secrets = secrets{
			"etcd-ca":      {"ca.crt": readFile(t, c.CA.CertFile)},
			"etcd-client":  keyPair(c.ClientPair),
			"proxy-ca":     {"ca.crt": readFile(t, f.proxyCA.CertFile)},
			"proxy-server": keyPair(f.proxyCA.Issue("server", testkit.WithHosts(podIP))),
		}
	}
	must(t, c.WaitApplied(t.Context()))
	return f
}

func enableLoopback(t *testing.T) {
	t.Helper()
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	must(t, err)
	defer func() { _ = unix.Close(socket) }()
	request, err := unix.NewIfreq("lo")
	must(t, err)
	request.SetUint16(unix.IFF_UP)
	must(t, unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request))
}

// advertiseHostName replaces /etc/hosts, and returns a function that adds a
// member to it and makes the member advertise that name, as in a StatefulSet.
func advertiseHostName(t *testing.T) func(*cluster.Member) error {
	t.Helper()
	path := filepath.Join(t.TempDir(), "hosts")
	hosts := "127.0.0.1 localhost\n" + serviceIP + " " + serviceHost + "\n"
	writeFile(t, path, hosts, 0o644)
	must(t, syscall.Mount(path, "/etc/hosts", "", syscall.MS_BIND, ""))

	ordinal := 0
	return func(m *cluster.Member) error {
		u, err := url.Parse(m.ClientURL)
		if err != nil {
			return err
		}
		host := memberHosts[ordinal]
		ordinal++
		m.Flags = append(m.Flags, fmt.Sprintf("--advertise-client-urls=%s://%s:%s", u.Scheme, host, u.Port()))
		hosts += u.Hostname() + " " + host + "\n"
		return os.WriteFile(path, []byte(hosts), 0o644)
	}
}

// startLoadBalancer forwards each connection to the Service to the next of the
// endpoints in turn.
func startLoadBalancer(t *testing.T, endpoints []string) {
	t.Helper()
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", net.JoinHostPort(serviceIP, servicePort))
	must(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for i := 0; ; i++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go forward(t.Context(), client, strings.TrimPrefix(endpoints[i%len(endpoints)], "http://"))
		}
	}()
}

func forward(ctx context.Context, client net.Conn, address string) {
	defer client.Close()
	member, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return
	}
	go func() {
		defer member.Close()
		_, _ = io.Copy(member, client)
	}()
	_, _ = io.Copy(client, member)
}

func (f *fixture) checkHealthyJob(t *testing.T, p *pod) {
	p.expectExit(t, 0)
	p.expectNoWarning(t)
}

func (f *fixture) checkDivergentJob(t *testing.T, p *pod) {
	p.expectExit(t, 1)
	if out := p.stdout.String(); !strings.Contains(out, changedKey) || !strings.Contains(out, f.victim.Name) {
		t.Errorf("the report does not name both %s and %s", changedKey, f.victim.Name)
	}
}

func (f *fixture) checkHealthyServer(t *testing.T, p *pod) {
	p.waitReady(t)
	p.waitForMetric(t, float64(len(f.cluster.Members)), "parallax_member_up")
	p.waitFor(t, "the first full scan to succeed", func() bool { return p.stdout.Count(`"event":"verified"`) > 0 })
	for _, check := range []string{"revision", "lease", "membership"} {
		p.waitForMetric(t, 1, "parallax_monitor_checks_total", fmt.Sprintf("check=%q", check), `verdict="consistent"`)
	}
	must(t, p.Terminate(terminationGracePeriod))
	p.expectExit(t, 0)
	p.expectNoWarning(t)
	if p.stdout.Count("\n") != 1 {
		t.Error("the divergence log contains more than the result of the first full scan")
	}
}

func (f *fixture) checkDivergentServer(t *testing.T, p *pod) {
	p.waitReady(t)
	p.waitForMetric(t, 1, "parallax_member_divergent", fmt.Sprintf("member_name=%q", f.victim.Name))
	p.waitFor(t, "the key to appear in the divergence log", func() bool { return p.stdout.Count(changedKey) > 0 })
}

// checkClients checks that clients can write and read through the proxy, and
// that the proxy does not lend its credentials to a client without any.
func (f *fixture) checkClients(t *testing.T, p *pod) {
	t.Helper()
	p.waitReady(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	address := p.serviceAddress(t, "client")

	var tlsConfig *tls.Config
	if f.hasTLS {
		tlsConfig = f.proxyCA.ClientTLS(f.proxyCA.Issue("application"))
	}
	// Use several connections, so that every member that is eligible for
	// clients gets one.
	for i := range 2 * len(f.cluster.Members) {
		conn := dial(t, address, tlsConfig)
		kv, ctx := etcdserverpb.NewKVClient(conn), ctx
		if f.hasPassword {
			_, err := kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(changedKey)})
			if !errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
				t.Errorf("read without a login: error = %v, want %v", err, rpctypes.ErrUserEmpty)
			}
			login, err := etcdserverpb.NewAuthClient(conn).Authenticate(ctx,
				&etcdserverpb.AuthenticateRequest{Name: cluster.RootUser, Password: cluster.RootPassword})
			must(t, err)
			ctx = cluster.WithToken(ctx, login.Token)
		}
		written := fmt.Sprint(t.Name(), i)
		_, err := kv.Put(ctx, &etcdserverpb.PutRequest{Key: []byte("/client"), Value: []byte(written)})
		must(t, err)
		wantValues := map[string]string{"/client": written}
		// Behind a load balancer, the proxy cannot avoid a divergent member.
		if !f.isLoadBalanced {
			wantValues[changedKey] = "original"
		}
		for key, want := range wantValues {
			resp, err := kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(key)})
			must(t, err)
			if len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != want {
				t.Errorf("connection %d: %s = %v, want %q", i, key, resp.Kvs, want)
			}
		}
		must(t, conn.Close())
	}
}

// checkRejectsAnonymousClients checks that a client without a certificate
// cannot act with the certificate of the proxy.
func (f *fixture) checkRejectsAnonymousClients(t *testing.T, p *pod) {
	p.waitReady(t)
	for _, tlsConfig := range []*tls.Config{nil, f.proxyCA.ClientTLS()} {
		kv := etcdserverpb.NewKVClient(dial(t, p.serviceAddress(t, "client"), tlsConfig))
		_, err := kv.Range(t.Context(), &etcdserverpb.RangeRequest{Key: []byte(changedKey)})
		if status.Code(err) != codes.Unavailable {
			t.Errorf("read with TLS=%t: error = %v, want code Unavailable", tlsConfig != nil, err)
		}
	}
}

// dial returns a connection that does not retry failed requests.
func dial(t *testing.T, address string, tlsConfig *tls.Config) *grpc.ClientConn {
	t.Helper()
	transport := insecure.NewCredentials()
	if tlsConfig != nil {
		transport = credentials.NewTLS(tlsConfig)
	}
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(transport), grpc.WithNoProxy())
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (p *pod) expectExit(t *testing.T, wantCode int) {
	t.Helper()
	harness.Eventually(t, "the container to exit", func() bool { return !p.Running() })
	if p.ExitCode() != wantCode {
		t.Errorf("the container ended with %s, want exit status %d", p.State(), wantCode)
	}
}

// warning matches a warning or an error in a log of either format, or in the
// report of "parallax check".
var warning = regexp.MustCompile(`(?m)^.*(\b(WARN|ERROR)\b|(?i:\bwarning\b|"level":"(warn|error)")).*$`)

func (p *pod) expectNoWarning(t *testing.T) {
	t.Helper()
	for _, line := range warning.FindAllString(p.stdout.String()+p.stderr.String(), -1) {
		t.Errorf("warning on a healthy cluster: %s", line)
	}
}

// waitFor is like harness.Eventually, but fails as soon as the container exits.
func (p *pod) waitFor(t *testing.T, description string, cond func() bool) {
	t.Helper()
	harness.Eventually(t, description, func() bool {
		if !p.Running() {
			t.Fatalf("the container ended with %s while waiting for %s", p.State(), description)
		}
		return cond()
	})
}

func (p *pod) waitReady(t *testing.T) {
	t.Helper()
	probe := p.container.ReadinessProbe.HTTPGet
	target := "http://" + p.address(t, probe.Port) + probe.Path
	p.waitFor(t, target+" to succeed", func() bool {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, target, nil)
		must(t, err)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
}

// waitForMetric waits until the sum of the selected series is at least want.
func (p *pod) waitForMetric(t *testing.T, want float64, name string, labels ...string) {
	t.Helper()
	p.waitFor(t, fmt.Sprint(name, labels, " to reach ", want), func() bool {
		samples, err := parallax.ParseMetrics(harness.HTTPGet(t, "http://"+p.address(t, "metrics")+"/metrics", nil))
		must(t, err)
		return parallax.Sum(samples, name, labels...) >= want
	})
}
