package tlsreload

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// mustReload calls r.Reload, and fails the test unless it succeeds and reports
// the expected value of changed.
func mustReload(t *testing.T, r Reloader, wantChanged bool) {
	t.Helper()
	if changed, err := r.Reload(); err != nil || changed != wantChanged {
		t.Fatalf("Reload() = %v, %v; want %v", changed, err, wantChanged)
	}
}

// The files of the server and the client are switched to another CA in the way
// that kubelet updates a Secret. Existing connections must stay open, and new
// ones must use the new certificates.
func TestReload_FollowsSymlinkSwap(t *testing.T) {
	ca, newCA := newTestCA(t, "ca"), newTestCA(t, "next")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax 1", "127.0.0.1"), ca.pem)
	server, err := NewServer(ServerOptions{
		CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
	})
	require.NoError(t, err)
	clientFiles := newSecretVolume(t, ca.issuePEM(t, nil, "alice 1"), ca.pem)
	client, err := NewClient(ClientOptions{
		CACert: clientFiles.caPath(), Cert: clientFiles.certPath(), Key: clientFiles.keyPath(),
	})
	require.NoError(t, err)
	address := startEchoServer(t, server.Config)
	serverCN := func(c *tls.Conn) string { return c.ConnectionState().PeerCertificates[0].Subject.CommonName }
	oldConn, err := dialAndPing(t, address, client.Config("127.0.0.1"))
	if err != nil || serverCN(oldConn) != "parallax 1" {
		t.Fatalf("%v, from %s", err, serverCN(oldConn))
	}
	mustReload(t, server, false)
	mustReload(t, client, false)

	volume.replaceFiles(t, newCA.issuePEM(t, nil, "parallax 2", "127.0.0.1"), newCA.pem)
	if c, err := dialAndPing(t, address, client.Config("127.0.0.1")); err != nil || serverCN(c) != "parallax 1" {
		t.Fatalf("before the reload: %v, from %s", err, serverCN(c))
	}
	mustReload(t, server, true)
	_, err = dialAndPing(t, address, client.Config("127.0.0.1"))
	checkError(t, err, "unknown authority") // the client still trusts the old CA

	clientFiles.replaceFiles(t, ca.issuePEM(t, nil, "alice 1"), newCA.pem)
	mustReload(t, client, true)
	_, err = dialAndPing(t, address, client.Config("127.0.0.1"))
	checkError(t, err, "unknown certificate authority") // its certificate is still from the old CA

	clientFiles.replaceFiles(t, newCA.issuePEM(t, nil, "alice 2"), newCA.pem)
	mustReload(t, client, true)
	newConn, err := dialAndPing(t, address, client.Config("127.0.0.1"))
	if err != nil || serverCN(newConn) != "parallax 2" {
		t.Fatalf("after the reload: %v, from %s", err, serverCN(newConn))
	}
	if err := ping(oldConn); err != nil {
		t.Errorf("the connection that was opened before the reload: %v", err)
	}
}

// A client whose certificate is from the old CA must not be able to reconnect
// by resuming its session.
func TestReload_InvalidatesSessionTicketsWhenCAChanges(t *testing.T) {
	for version, name := range map[uint16]string{tls.VersionTLS12: "TLS 1.2", tls.VersionTLS13: "TLS 1.3"} {
		t.Run(name, func(t *testing.T) {
			ca, newCA := newTestCA(t, "ca"), newTestCA(t, "next")
			p := ca.issuePEM(t, nil, "parallax", "127.0.0.1")
			volume, alice := newSecretVolume(t, p, ca.pem), newSecretVolume(t, ca.issuePEM(t, nil, "alice"), ca.pem)
			server, err := NewServer(ServerOptions{
				CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
			})
			require.NoError(t, err)
			client, err := NewClient(ClientOptions{
				CACert: alice.caPath(), Cert: alice.certPath(), Key: alice.keyPath(),
			})
			require.NoError(t, err)
			config := client.Config("127.0.0.1")
			config.MaxVersion = version
			config.ClientSessionCache = tls.NewLRUClientSessionCache(1)
			address := startEchoServer(t, server.Config)
			for i := range 2 {
				c, err := dialAndPing(t, address, config)
				if err != nil || c.ConnectionState().DidResume != (i > 0) {
					t.Fatalf("connection %d: %v; resumed: %v", i, err, c.ConnectionState().DidResume)
				}
			}

			// The client is still trusted, but must make a full handshake.
			volume.replaceFiles(t, p, concat(ca.pem, newCA.pem))
			mustReload(t, server, true)
			c, err := dialAndPing(t, address, config)
			if err != nil || c.ConnectionState().DidResume {
				t.Fatalf("with another CA file: %v; resumed: %v", err, c.ConnectionState().DidResume)
			}
			volume.replaceFiles(t, p, newCA.pem)
			mustReload(t, server, true)
			_, err = dialAndPing(t, address, config)
			checkError(t, err, "unknown certificate authority")
		})
	}
}

// startWatcher runs a Watcher for r until the test ends, and waits for its
// first poll. It must be called in a synctest bubble.
func startWatcher(t *testing.T, r Reloader, interval time.Duration) (*Watcher, *logRecorder) {
	log := &logRecorder{}
	w := &Watcher{Interval: interval, Logger: log.Logger(), Metrics: NewMetrics(nil)}
	w.Watch("listener", r)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		w.Run(ctx)
	}()
	t.Cleanup(func() {
		cancel()
		<-done
	})
	synctest.Wait()
	return w, log
}

// advancePolls advances the fake clock by n default poll intervals, and waits
// for the polls to finish.
func advancePolls(n int) {
	time.Sleep(time.Duration(n) * defaultPollInterval)
	synctest.Wait()
}

func TestWatcher_KeepsOldConfigWhileFilesAreInvalid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newTestCA(t, "ca")
		good := ca.issuePEM(t, nil, "parallax")
		volume := newSecretVolume(t, good, ca.pem)
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
		})
		require.NoError(t, err)
		_, log := startWatcher(t, server, 0)
		oldConfig := server.Config()
		advancePolls(100)
		log.expectNewLines(t)

		volume.replaceFiles(t, pemKeyPair{good.cert, []byte("not a key")}, ca.pem)
		advancePolls(1)
		log.expectNewLines(t) // the first failed poll is not logged
		advancePolls(100)
		log.expectNewLines(t, `role=listener error="key file `+volume.keyPath())

		volume.replaceFiles(t, good, []byte("not a CA"))
		advancePolls(100)
		log.expectNewLines(t, "CA file "+volume.caPath()+" does not contain a certificate") // a new cause is logged
		if server.Config() != oldConfig {
			t.Error("the config was replaced although a file is invalid")
		}

		volume.replaceFiles(t, good, ca.pem)
		advancePolls(10)
		log.expectNewLines(t, "are valid again")
		if server.Config() != oldConfig {
			t.Error("unchanged files produced a new config, which invalidates session tickets")
		}

		volume.replaceFiles(t, ca.issuePEM(t, nil, "parallax 2"), ca.pem)
		advancePolls(10)
		log.expectNewLines(t, `level=INFO msg="reloaded TLS certificate files" role=listener`)
		if server.Config() == oldConfig {
			t.Error("the new files are not in use")
		}
		require.NoError(t, os.Remove(volume.certPath()))
		advancePolls(2)
		log.expectNewLines(t, "certificate file "+volume.certPath()+" does not exist")
	})
}

// Tools write the certificate and the key one after the other. A poll in
// between finds a mismatched pair, which must not be logged as an error.
func TestWatcher_ToleratesBriefKeyMismatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newTestCA(t, "ca")
		original, renewed := ca.issuePEM(t, nil, "parallax 1"), ca.issuePEM(t, nil, "parallax 2")
		dir := t.TempDir()
		cert, key := dir+"/c", dir+"/k"
		mustWriteFile(t, cert, original.cert)
		mustWriteFile(t, key, original.key)
		client, err := NewClient(ClientOptions{Cert: cert, Key: key})
		require.NoError(t, err)
		_, log := startWatcher(t, client, 0)
		mustWriteFile(t, cert, renewed.cert)
		advancePolls(1)
		presented, err := client.Config("member").GetClientCertificate(nil)
		if err != nil || presented.Leaf.Subject.CommonName != "parallax 1" {
			t.Fatalf("%v, %v", presented.Leaf.Subject, err)
		}
		mustWriteFile(t, key, renewed.key)
		advancePolls(1)
		presented, err = client.Config("member").GetClientCertificate(nil)
		if err != nil || presented.Leaf.Subject.CommonName != "parallax 2" {
			t.Fatalf("%v, %v", presented.Leaf.Subject, err)
		}
		log.expectNewLines(t, "reloaded TLS certificate files")
	})
}

func TestWatcher_TriggerReloadPollsImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newTestCA(t, "ca")
		volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax 1"), ca.pem)
		server, err := NewServer(ServerOptions{CertFile: volume.certPath(), KeyFile: volume.keyPath()})
		require.NoError(t, err)
		w, log := startWatcher(t, server, 0)
		start := time.Now()
		volume.replaceFiles(t, ca.issuePEM(t, nil, "parallax 2"), ca.pem)
		w.TriggerReload()
		w.TriggerReload()
		w.TriggerReload() // repeated calls must not block
		synctest.Wait()
		if got := log.readNewLines(); !strings.Contains(got[0], "reloaded TLS certificate files") {
			t.Error(got)
		}
		if time.Since(start) != 0 {
			t.Error("the reload waited for the next poll")
		}
	})
}

func TestWatcher_ReportsExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		ca, earlierCA := newTestCA(t, "ca"), newTestCA(t, "short", testutil.WithExpiry(time.Now().Add(3650*day)))
		validFor := func(lifetime time.Duration) func(*x509.Certificate) {
			return func(c *x509.Certificate) { c.NotBefore, c.NotAfter = time.Now(), time.Now().Add(lifetime) }
		}
		oneYearCert := ca.issuePEM(t, validFor(365*day), "parallax")
		volume := newSecretVolume(t, oneYearCert, append(ca.pem, earlierCA.pem...))
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
		})
		require.NoError(t, err)
		w, log := startWatcher(t, server, time.Minute)
		checkExpiryMetric := func(certType string, want time.Time) {
			t.Helper()
			got := promtest.ToFloat64(w.Metrics.expiry.WithLabelValues("listener", certType))
			if got != float64(want.Unix()) {
				t.Errorf("%s expires at %v; want %v", certType, time.Unix(int64(got), 0), want)
			}
		}
		checkExpiryMetric("leaf", time.Now().Add(365*day))
		checkExpiryMetric("ca", time.Now().Add(3650*day))

		volume.replaceFiles(t, ca.issuePEM(t, validFor(time.Hour), "parallax"), ca.pem)
		time.Sleep(time.Minute)
		synctest.Wait()
		log.expectNewLines(t, "reloaded TLS certificate files")
		checkExpiryMetric("leaf", time.Now().Add(59*time.Minute))
		time.Sleep(3 * day)
		synctest.Wait()
		log.expectNewLines(t, "has expired")
		require.NoError(t, os.WriteFile(volume.certPath(), []byte("no certificate"), 0o600))
		time.Sleep(2 * time.Minute)
		synctest.Wait()
		log.expectNewLines(t, volume.certPath())
	})
}

func TestMetricsLint(t *testing.T) {
	reg := prometheus.NewRegistry()
	m := NewMetrics(reg)
	m.setExpiry("listener", Expiry{Cert: time.Now(), CA: time.Now()})
	if problems, err := promtest.GatherAndLint(reg); err != nil || len(problems) > 0 {
		t.Error(problems, err)
	}
	if n, err := promtest.GatherAndCount(reg); err != nil || n != 2 {
		t.Errorf("%d series, %v", n, err)
	}
}
