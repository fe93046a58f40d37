package main

import (
	"crypto/x509"
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/etcd-parallax/parallax/shadow/member/membertest"
)

// The level of the log, and with it the profiles, can be had of a process that misbehaves, without a restart.
func TestSIGHUPChangesTheLogLevel(t *testing.T) {
	file := filepath.Join(t.TempDir(), "p.yaml")
	setLevel := func(level string) {
		if err := os.WriteFile(file, []byte("log-level: "+level+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	setLevel("info")
	p := startChild(t, "true", "--config="+file, "--endpoints="+membertest.Start(t, 1, 10).URLs()[0])
	profiles := func() int {
		status, _ := get(t, "http://"+p.admin+"/debug/pprof/")
		return status
	}
	if status := profiles(); status != http.StatusNotFound {
		t.Errorf("at level info profiles answer %d", status)
	}
	setLevel("debug")
	if err := p.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "profiles", func() bool { return profiles() == http.StatusOK })
}

// A manifest of yesterday, whose admin port was open to others.
// Clients are served, the port answers this machine alone, and the log says what to do.
func TestAManifestOfYesterday(t *testing.T) {
	c := membertest.Start(t, 1, 10)
	c.Members[0].Change(func(m *membertest.Member) { m.Range = everyKey })
	file := filepath.Join(t.TempDir(), "p.yaml")
	if err := os.WriteFile(file, []byte("admin-trusted-ca-file: /none/ca\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	p := startChild(t, "export PARALLAX_ADMIN_TOKEN_FILE=/none/token", "--config="+file, "--endpoints="+c.URLs()[0],
		"--listen-metrics-urls=https://127.0.0.1:0", "--listen-admin-urls=https://0.0.0.0:0",
		"--admin-allow-unauthenticated", "--admin-cert-file", "/none/crt", "--admin-key-file=/none/key")
	asksOnce(t, p.clients)
	if !strings.HasPrefix(p.admin, "127.0.0.1:") {
		t.Errorf("the admin port is open at %s", p.admin)
	}
	said := func() int { return strings.Count(p.log.String(), " does nothing any more: ") }
	if n := said(); n != 5 || !strings.Contains(p.log.String(), "https://0.0.0.0:0 is not opened: ") {
		t.Errorf("%d options are said to be gone, want 5: %s", n, p.log.String())
	}
	if err := p.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "SIGHUP to be heard", func() bool { return strings.Contains(p.log.String(), "configuration reloaded") })
	if n := said(); n != 10 {
		t.Errorf("after SIGHUP they were said %d times, want 10", n)
	}
	_, port, _ := strings.Cut(p.admin, ":")
	var out strings.Builder
	environ := []string{"PARALLAX_LISTEN_ADMIN_URLS=https://0.0.0.0:" + port}
	if code := run(t.Context(), []string{"healthcheck", "--livez"}, environ, io.Discard, &out); code != exitOK {
		t.Errorf("a probe of yesterday fails: exit code %d", code)
	}
	metrics := p.address(t, `metrics listener is up" address=`)
	for url, want := range map[string]int{
		p.admin + "/version": http.StatusOK, p.admin + "/metrics": http.StatusOK,
		metrics + "/version": http.StatusNotFound, metrics + "/metrics": http.StatusOK,
	} {
		if status, body := get(t, "http://"+url); status != want {
			t.Errorf("%s: got %d %s, want %d", url, status, body, want)
		}
	}
}

func get(t *testing.T, url string) (status int, body string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer closeQuietly(response.Body)
	content, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(content)
}

// somePair is a certificate of 127.0.0.1 with its key.
func somePair(t *testing.T) (certPEM, keyPEM []byte) {
	t.Helper()
	lender := httptest.NewTLSServer(http.NotFoundHandler())
	defer lender.Close()
	pair := lender.TLS.Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	certPEM = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: pair.Certificate[0]})
	return certPEM, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
}
