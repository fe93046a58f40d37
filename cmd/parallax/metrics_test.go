package main

import (
	"net"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// The server must export exactly the documented metrics, with documented label
// values. "make test-deploy" sets PROMTOOL, which also lints the output.
func TestServe_ExportsDocumentedMetrics(t *testing.T) {
	t.Parallel()
	documented := testutil.ReadMetricsReference(t, "../../docs/reference/metrics.md")

	// Some metrics exist only once there is something to report: a certificate,
	// an alarm, a connection that is not HTTP, or a compressed request.
	c := etcdtest.StartDivergent(t, "/a")
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) { m.StatusErrors = []string{"memberID:3 alarm:CORRUPT "} })
	}
	cert := testutil.NewCA(t.TempDir()).Issue("parallax")
	p := startServeProcess(t, endpointsFlag(c), "--allow-unauthenticated-clients",
		"--cert="+cert.CertFile, "--key="+cert.KeyFile, "--wait-for-majority")
	p.waitUntilReady(t)
	sendOtherProtocol(t, p.clientAddr)

	kv := servetest.NewKVClient(t, p.clientAddr)
	var output string
	var missing []string
	defer func() {
		if len(missing) > 0 {
			t.Logf("not exported: %v", missing)
		}
	}()
	waitFor(t, "all documented metrics to be exported", func() bool {
		// Only the effect of these requests on the metrics matters.
		_, _ = kv.Range(t.Context(), newReadRequest("/a"), grpc.WaitForReady(true))
		_, _ = kv.Range(t.Context(), newReadRequest("/a"), grpc.UseCompressor(gzip.Name))

		output, missing = p.scrapeMetrics(t), nil
		for name := range documented {
			if !strings.Contains(output, "# TYPE "+name+" ") {
				missing = append(missing, name)
			}
		}
		return len(missing) == 0
	})
	checkSamplesAreDocumented(t, output, documented)

	if promtool := os.Getenv("PROMTOOL"); promtool != "" {
		cmd := exec.Command(promtool, "check", "metrics")
		cmd.Stdin = strings.NewReader(output)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("promtool check metrics: %v\n%s", err, out)
		}
	}
}

// sendOtherProtocol sends address the greeting of another protocol, and ignores the
// response. The connection stays open until the test ends.
func sendOtherProtocol(t *testing.T, address string) {
	t.Helper()
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { closeQuietly(conn) })
	_, err = conn.Write([]byte("SSH-2.0-OpenSSH\r\n\r\n"))
	require.NoError(t, err)
}

func checkSamplesAreDocumented(t *testing.T, output string, documented map[string]testutil.Metric) {
	t.Helper()
	samplePattern := regexp.MustCompile(`(?m)^(parallax_\w+?)(?:_bucket|_sum|_count)?[{ ](.*)$`)
	labelPattern := regexp.MustCompile(`(\w+)="(.*?)"`)
	for _, sample := range samplePattern.FindAllStringSubmatch(output, -1) {
		metric, ok := documented[sample[1]]
		if !ok {
			t.Errorf("undocumented metric: %s", sample[0])
		}
		for _, label := range labelPattern.FindAllStringSubmatch(sample[2], -1) {
			if name := label[1]; name != "etcd_cluster" && name != "le" && !metric.Allows(name, label[2]) {
				t.Errorf("undocumented label %s: %s", label[0], sample[0])
			}
		}
	}
}
