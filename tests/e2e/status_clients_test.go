package e2e

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestStatus_MatchesWhatClientsExperience compares the status's word for the clients with what
// happens to the writes of two clients. The old client connects at the start and stays busy, like
// kube-apiserver. The new client connects for each write, like etcdctl.
func TestStatus_MatchesWhatClientsExperience(t *testing.T) {
	t.Parallel()
	subtests := harness.NewSubtests(t, 4)
	defer subtests.Wait()
	for _, story := range clientStories {
		subtests.Go(story.name, func(t *testing.T) {
			s := startScene(t, story)
			s.expectHealthy()
			story.run(t, s)
		})
	}
}

// A clientStory starts with a healthy cluster, and a proxy that prefers m1.
type clientStory struct {
	name      string
	usesTLS   bool // on both sides of the proxy
	skipsWait bool // sets --wait-for-majority=false
	run       func(*testing.T, *scene)
}

// clientStories begins with the longest stories, so that the others run alongside them.
var clientStories = []clientStory{{
	name: "a client reads wrong data, and the member is replaced", skipsWait: true,
	run: func(t *testing.T, s *scene) {
		// The pause lets the client read before Parallax finds the damage.
		require.NoError(t, s.proxy.SetShadowPaused(t.Context(), true))
		skipWrite(t, s.m1)
		harness.Eventually(t, "the old client to miss the key", func() bool {
			resp, err := pb.NewKVClient(s.oldClient).Range(t.Context(), &pb.RangeRequest{Key: []byte(skippedKey)})
			return err == nil && resp.Count == 0
		})
		require.NoError(t, s.proxy.SetShadowPaused(t.Context(), false))
		s.expect(bothServed, report.SafetyMoved, "wrong data in their caches")

		require.NoError(t, s.cluster.Replace(t.Context(), s.m1, false))
		harness.Eventually(t, "the incident to close", func() bool { return s.report().Incident == nil })
		s.expect(bothServed, report.SafetyMonitored, "wrong data in their caches")
	},
}, {
	name: "each member restarts",
	run: func(t *testing.T, s *scene) {
		for _, m := range s.cluster.Members {
			require.NoError(t, m.Stop())
			waitForStatus(t, s.proxy, m.Name+" unreachable")
			s.expect(bothServed, report.SafetyDegraded, "missing member")

			require.NoError(t, m.Start(t.Context()))
			s.expectHealthy()
		}
	},
}, {
	name: "maintenance",
	run:  doMaintenance,
}, {
	name: "maintenance without the wait", skipsWait: true,
	run: doMaintenance,
}, {
	name: "all members crash, and come back",
	run: func(t *testing.T, s *scene) {
		for _, m := range s.cluster.Members {
			require.NoError(t, m.Kill())
		}
		s.expect(bothFail, report.SafetyNotServed, "connection refused")
		waitForStatusText(t, s.proxy, refusingHeadline+`.* Refused .*connection refused`)

		require.NoError(t, s.cluster.StartAll(t.Context()))
		s.expectHealthy()
	},
}, {
	name: "the proxy's client certificate expires", usesTLS: true,
	run: func(_ *testing.T, s *scene) {
		s.reissueProxyCertificate(time.Now().AddDate(0, 0, 13))
		s.expectWarning(report.CodeCertificateExpiring)
		s.expect(bothServed, report.SafetyProtected, "")

		s.reissueProxyCertificate(time.Now().Add(-time.Minute))
		s.expectWarning(report.CodeCertificateExpired)
		s.expect(onlyOldServed, report.SafetyDegraded, "expired")

		s.reissueProxyCertificate(time.Now().AddDate(1, 0, 0))
		s.expectHealthy()
	},
}, {
	name: "a member's certificate is about to expire", usesTLS: true,
	run: func(t *testing.T, s *scene) {
		expiresAt := time.Now().Add(time.Hour).Truncate(time.Second)
		s.reissueMemberCertificates(expiresAt, s.m3)
		require.NoError(t, s.m3.Restart(t.Context())) // the probes rarely make a new handshake otherwise
		s.expectWarning(report.CodeCertificateExpiring)
		s.expect(bothServed, report.SafetyProtected, "")

		harness.Eventually(t, "the metric and the status to show the expiry", func() bool {
			const metric = "parallax_tls_certificate_expiry_timestamp_seconds"
			return harness.SumMetric(t, s.proxy, metric, `role="etcd"`, `type="leaf"`) == float64(expiresAt.Unix()) &&
				s.report().Member(s.m3.HexID()).CertificateExpiresAt.Equal(expiresAt)
		})
	},
}, {
	name: "no member takes new connections for a while", usesTLS: true,
	run: func(_ *testing.T, s *scene) {
		s.reissueMemberCertificates(time.Now().Add(-time.Minute), s.m1, s.m2, s.m3)
		s.expect(onlyOldServed, report.SafetyDegraded, "expired")

		// Only a new connection can show that the problem is over, and expectHealthy opens one.
		s.reissueMemberCertificates(time.Now().AddDate(1, 0, 0), s.m1, s.m2, s.m3)
		s.expectHealthy()
	},
}, {
	name: "m2 and m3 take no new connections, and then m1 diverges", usesTLS: true,
	run: func(t *testing.T, s *scene) {
		s.reissueMemberCertificates(time.Now().Add(-time.Minute), s.m2, s.m3)
		skipWrite(t, s.m1)
		s.expect(bothFail, report.SafetyNotServed, "expired")
		waitForLogLine(t, s.proxy, "ERROR", s.m2.ClientURL, s.m3.ClientURL, "expired")

		s.reissueMemberCertificates(time.Now().AddDate(1, 0, 0), s.m2, s.m3)
		s.expect(bothServed, report.SafetyProtected, "m1 is drained")
	},
}, {
	name: "one application is refused while another is busy", usesTLS: true,
	run: func(_ *testing.T, s *scene) {
		s.clientTLS = s.cluster.CA.ClientTLS(s.cluster.CA.Issue("billing"))
		s.expect(onlyOldServed, report.SafetyDegraded, `"billing".*--client-cert-allowed-cn`)

		// A new connection with another certificate says nothing about the refused application.
		s.clientTLS = s.cluster.ClientTLS()
		s.expect(bothServed, report.SafetyDegraded, `"billing"`)
	},
}, {
	name: "etcd raises alarms",
	run: func(t *testing.T, s *scene) {
		for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
			raiseAlarm(t, s.cluster, alarm)
			s.expect(bothFail, report.SafetyNotServed, "alarm")

			_, err := s.m2.Client().AlarmDisarm(t.Context(), &clientv3.AlarmMember{MemberID: s.m3.ID, Alarm: alarm})
			require.NoError(t, err)
			s.expectHealthy()
		}
	},
}, {
	name: "TCP health checks and abandoned handshakes", usesTLS: true,
	run: func(t *testing.T, s *scene) {
		checkTCPHealth(t, s.proxy)
		s.abandonHandshake()
		s.expectHealthy()
		assert.Empty(t, clientStatus(t, s.proxy).Refusals)
	},
}}

func doMaintenance(t *testing.T, s *scene) {
	t.Log("the leader changes")
	require.NoError(t, s.cluster.MoveLeader(t.Context(), s.m3))
	s.expectHealthy()

	t.Log("m1 is defragmented, for long enough that its clients leave")
	populateKeys(t, s.cluster, "/k/", 20, 20<<10)
	finish := harness.StartBlockedDefrag(t, s.m1)
	s.expect(bothServed, report.SafetyDegraded, "m1 is out of rotation")
	finish()
	s.expectHealthy()

	t.Log("the proxy restarts")
	require.NoError(t, s.proxy.Close())
	s.proxy = parallax.StartT(t, s.proxyOptions)
	s.expectHealthy()
}

// A writeResult is what a client sees of one write.
type writeResult string

const (
	writeServed writeResult = "served"
	writeFailed writeResult = "failed"
	// No story expects a timeout, because a slow machine can cause one at any time.
	writeTimedOut writeResult = "timed out"
)

type experience struct{ oldClient, newClient writeResult }

var (
	bothServed    = experience{oldClient: writeServed, newClient: writeServed}
	onlyOldServed = experience{oldClient: writeServed, newClient: writeFailed}
	bothFail      = experience{oldClient: writeFailed, newClient: writeFailed}
)

// A scene holds the processes and the clients of one story. m2 is the first leader.
type scene struct {
	t          *testing.T
	cluster    *cluster.Cluster
	m1, m2, m3 *cluster.Member

	proxy        *parallax.Process
	proxyOptions parallax.Options
	healthyWord  report.ClientSafety

	oldClient *grpc.ClientConn
	clientTLS *tls.Config // for new clients; nil without TLS
}

func startScene(t *testing.T, story clientStory) *scene {
	t.Helper()
	c := startClusterWithKey(t, cluster.Options{TLS: story.usesTLS, Prepare: useOwnCertificateFiles})
	s := &scene{
		t: t, cluster: c, m1: c.Members[0], m2: c.Members[1], m3: c.Members[2],
		healthyWord: report.SafetyProtected, clientTLS: c.ClientTLS(),
	}
	require.NoError(t, c.MoveLeader(t.Context(), s.m2))

	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	opts := parallax.Options{
		Endpoints: []string{s.m1.ClientURL}, IP: ip, PauseFile: filepath.Join(t.TempDir(), "paused"),
		Flags: append(c.ClientFlags(), failoverFlag),
	}
	if story.usesTLS {
		pair := c.CA.Issue("listener", testutil.WithHosts(ip))
		opts.ClientSchemes = []string{"https"}
		opts.Flags = append(opts.Flags, "--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile,
			"--trusted-ca-file="+c.CA.CertFile, "--client-cert-allowed-cn="+cluster.ClientCommonName)
	}
	if story.skipsWait {
		opts.Flags = append(opts.Flags, noWaitFlag)
		s.healthyWord = report.SafetyMonitored
	}
	s.proxy, s.proxyOptions = parallax.StartT(t, opts), opts
	harness.Eventually(t, "the scan to finish", func() bool { return hasVerifiedAllKeys(t, s.proxy) })

	s.oldClient = s.connect()
	t.Cleanup(func() { _ = s.oldClient.Close() })
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.Go(100*time.Millisecond, func(ctx context.Context, _ int) error {
		tryWrite(ctx, s.oldClient)
		return nil
	})
	return s
}

// expect waits until the clients have the given experience, and the status has the given word at
// the same time. The pattern cause must match the clients' summary or a refusal.
func (s *scene) expect(want experience, word report.ClientSafety, cause string) {
	s.t.Helper()
	causeRE := regexp.MustCompile(cause)
	ticker := time.NewTicker(200 * time.Millisecond) // limits the rate of handshakes
	defer ticker.Stop()

	waitUntil(s.t, fmt.Sprintf("%+v, the word %q and the cause %q", want, word, cause), func() error {
		<-ticker.C
		got, clients := s.observe()
		explanation := clients.Summary
		for _, refusal := range clients.Refusals {
			explanation += "\n" + refusal.Detail
		}
		if got != want || clients.Safety != word || !causeRE.MatchString(explanation) {
			return fmt.Errorf("got %+v and %q: %s", got, clients.Safety, explanation)
		}
		return nil
	})
	waitForStatusText(s.t, s.proxy, `Clients: `+strings.ToUpper(strings.ReplaceAll(string(word), "_", " "))+`\.`)
	if want == bothServed {
		return
	}

	// The status may lag, but once it has caught up, it must not relapse while writes still fail.
	for range 5 {
		<-ticker.C
		got, clients := s.observe()
		require.NotEqual(s.t, bothServed, got)
		require.NotContains(s.t, []report.ClientSafety{report.SafetyProtected, report.SafetyMonitored}, clients.Safety,
			"the clients experience %+v", got)
	}
}

// expectHealthy waits until all is well, and the status says so. The wait is shorter than the five
// minutes after which the status forgets a refusal anyway.
func (s *scene) expectHealthy() {
	s.t.Helper()
	s.expect(bothServed, s.healthyWord, "")
	assertHealthyStatus(s.t, s.proxy)
}

func (s *scene) expectWarning(code report.NoticeCode) {
	s.t.Helper()
	waitForStatus(s.t, s.proxy, string(code))
	assert.NotContains(s.t, waitForStatusText(s.t, s.proxy, `expire.*Next steps`), "No action is needed")
}

// observe lets each client write, and then reads the status. The old client goes last, because its
// success must not make the status forget the new client's failure.
func (s *scene) observe() (got experience, clients *report.ClientStatus) {
	newClient := s.connect()
	got.newClient = tryWrite(s.t.Context(), newClient)
	require.NoError(s.t, newClient.Close())
	got.oldClient = tryWrite(s.t.Context(), s.oldClient)
	return got, clientStatus(s.t, s.proxy)
}

func (s *scene) report() *report.Report { return harness.StatusReport(s.t, s.proxy) }

// connect returns a plain gRPC client, because clientv3 turns a refusal into a timeout.
func (s *scene) connect() *grpc.ClientConn {
	creds := insecure.NewCredentials()
	if s.clientTLS != nil {
		creds = credentials.NewTLS(s.clientTLS)
	}
	conn, err := grpc.NewClient("passthrough:///"+hostPort(s.proxy.ClientURL), grpc.WithTransportCredentials(creds),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second},
			MinConnectTimeout: harness.WaitTimeout,
		}))
	require.NoError(s.t, err)
	return conn
}

func tryWrite(ctx context.Context, conn *grpc.ClientConn) writeResult {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	switch _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("/written")}); {
	case err == nil:
		return writeServed
	case status.Code(err) == codes.DeadlineExceeded:
		return writeTimedOut
	}
	return writeFailed
}

// abandonHandshake hangs up after the proxy's half of a TLS handshake, like a client that is killed.
func (s *scene) abandonHandshake() {
	conn := dialListener(s.t, s.proxy)
	defer func() { _ = conn.Close() }()
	config := s.clientTLS.Clone()
	config.ServerName = s.proxyOptions.IP
	config.VerifyConnection = func(tls.ConnectionState) error { return conn.CloseWrite() }
	require.ErrorIs(s.t, tls.Client(conn, config).HandshakeContext(s.t.Context()), syscall.EPIPE)
	_, _ = io.Copy(io.Discard, conn) // until the proxy has given up too
}

// reissueProxyCertificate replaces the certificate that the proxy presents to the members.
func (s *scene) reissueProxyCertificate(expiresAt time.Time) {
	s.cluster.CA.Issue("client", testutil.WithCommonName(cluster.ClientCommonName), testutil.WithExpiry(expiresAt))
	require.NoError(s.t, s.proxy.Signal(syscall.SIGHUP))
}

// reissueMemberCertificates affects only new connections, for each of which etcd reads the files.
func (s *scene) reissueMemberCertificates(expiresAt time.Time, members ...*cluster.Member) {
	for _, m := range members {
		ip, _, _ := strings.Cut(hostPort(m.ClientURL), ":")
		s.cluster.CA.Issue(m.Name, testutil.WithHosts(ip), testutil.WithExpiry(expiresAt))
	}
}

// useOwnCertificateFiles gives a member its own copy of the members' shared certificate, at the
// paths to which the CA writes a certificate with the member's name.
func useOwnCertificateFiles(m *cluster.Member) error {
	m.Command = func(etcd string, flags []string) ([]string, error) {
		command := []string{etcd}
		for _, flag := range flags {
			if name, shared, _ := strings.Cut(flag, "="); name == "--cert-file" || name == "--key-file" {
				own := filepath.Join(filepath.Dir(shared), m.Name+filepath.Ext(shared))
				if _, err := os.Stat(own); err != nil { // a restart keeps a reissued certificate
					testutil.Must(0, os.WriteFile(own, testutil.Must(os.ReadFile(shared)), 0o600))
				}
				flag = name + "=" + own
			}
			command = append(command, flag)
		}
		return command, nil
	}
	return nil
}
