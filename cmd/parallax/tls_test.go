package main

import (
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

func TestServe_FailsIfCRLFileIsMissing(t *testing.T) {
	pair := testkit.NewCA(t.TempDir()).Issue("server")
	args := []string{
		"serve", "--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + pair.CertFile,
		"--key-file=" + pair.KeyFile, "--trusted-ca-file=" + pair.CertFile, "--client-crl-file=/none",
	}

	var output testkit.LogBuffer
	code := command.Run(t.Context(), args, nil, &output, &output)
	if code != command.ExitFailure || !strings.Contains(output.String(), "revocation list file /none does not exist") {
		t.Errorf("exit code = %d, want %d and an error about the file: %s", code, command.ExitFailure, output.String())
	}
}

// If the files of --shadow-cert do not exist at startup, Parallax must serve
// clients and become ready anyway. The shadow must connect once they appear.
func TestServe_StartsWithoutShadowCertificate(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t.TempDir())
	c := membertest.StartTLS(t, 1, 10, ca)
	c.Members[0].Update(func(m *membertest.Member) { m.RangeFunc = serveAnyKey })
	proxyCert := ca.Issue("clients")
	p := startServeProcess(t, endpointsFlag(c), "--insecure-skip-tls-verify", "--allow-unauthenticated-clients",
		"--cert="+proxyCert.CertFile, "--key="+proxyCert.KeyFile,
		"--shadow-cert="+strings.Replace(proxyCert.CertFile, "clients", "shadow", 1),
		"--shadow-key="+strings.Replace(proxyCert.KeyFile, "clients", "shadow", 1))

	mustReadKey(t, servetest.NewKVClient(t, p.clientAddr), grpc.WaitForReady(true))
	p.waitUntilReady(t)
	if n := countMembersUp(p.scrapeMetrics(t)); n != 0 {
		t.Errorf("%d members are up although the shadow has no certificate, want 0", n)
	}

	ca.Issue("shadow")
	p.waitForMembersUp(t, 1)
}
