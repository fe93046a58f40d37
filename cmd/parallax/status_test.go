package main

import (
	"bytes"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// A probe takes the admin address from the environment. It must
// not load the rest of the configuration, so that a configuration error cannot
// fail the probe of a healthy process.
func TestStatus_ProbesReadinessAndLiveness(t *testing.T) {
	c := etcdtest.Start(t, 1, 10)
	_, _, adminAddr := startServer(t, endpointsFlag(c))
	environ := []string{
		"PARALLAX_LISTEN_ADMIN_URLS=http://" + adminAddr,
		"PARALLAX_CONFIG=/no/such/file",
		"PARALLAX_MAX_CONNECTIONS=nonsense",
	}
	var output testutil.LogBuffer
	probe := func(args ...string) int {
		return command.Run(t.Context(), append([]string{"status"}, args...), environ, &output, &output)
	}

	waitFor(t, "readiness", func() bool { return probe("--probe=ready") == command.ExitOK })
	c.Members[0].Stop()
	waitFor(t, "readiness to fail without the member", func() bool {
		return probe("--probe=ready") == command.ExitFailure
	})
	const want = "/readyz returned HTTP status 503 Service Unavailable: [+]listening ok; [-]member-reachable failed"
	if got := output.String(); !strings.Contains(got, want) {
		t.Errorf("output = %q, want it to contain %q", got, want)
	}
	if code := probe("--probe=live"); code != command.ExitOK {
		t.Errorf("--probe=live: exit code = %d, want %d", code, command.ExitOK)
	}

	environ = nil
	if code := probe("--probe=live", "--admin=http://127.0.0.1:1,http://"+adminAddr); code != command.ExitOK {
		t.Errorf("explicit --admin: exit code = %d, want %d: %s", code, command.ExitOK, output.String())
	}
	code := probe("--admin=")
	if code != cli.ExitUsage || !strings.Contains(output.String(), "--admin") {
		t.Errorf("empty --admin: exit code = %d, want a usage error: %s", code, output.String())
	}
}

// runStatus runs "parallax status" for the given admin address, and returns its
// standard output and exit code.
func runStatus(t *testing.T, adminAddr string, args ...string) (string, int) {
	t.Helper()
	var stdout bytes.Buffer
	var stderr testutil.LogBuffer
	args = append([]string{"status", "--admin=http://" + adminAddr}, args...)
	code := command.Run(t.Context(), args, nil, &stdout, &stderr)
	return stdout.String(), code
}

func TestStatus_PrintsReportAndExitsWithItsStatus(t *testing.T) {
	for _, tt := range []struct {
		name         string
		valueOnThird string
		flags        []string
		wantStatus   report.Status
		wantExitCode int
	}{
		{"consistent", "v", nil, report.StatusConsistent, command.ExitOK},
		{"divergent", "other", nil, report.StatusDivergent, cli.ExitDivergent},
		{"checks disabled", "other", []string{"--shadow=false"}, report.StatusInconclusive, cli.ExitInconclusive},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c := etcdtest.Start(t, 3, 10)
			for i, value := range []string{"v", "v", tt.valueOnThird} {
				c.Members[i].SetKeys(value, "/k")
			}
			_, _, adminAddr := startServer(t, append(tt.flags, endpointsFlag(c), "--cluster-name=prod")...)

			waitFor(t, "the status "+string(tt.wantStatus), func() bool {
				stdout, code := runStatus(t, adminAddr, "-o", "json")
				r := reporttest.Decode(t, stdout)
				return r.Status == tt.wantStatus && code == tt.wantExitCode && len(r.Members) == 3
			})
			text, _ := runStatus(t, adminAddr)
			if want := "prod: " + strings.ToUpper(string(tt.wantStatus)) + ". "; !strings.HasPrefix(text, want) {
				t.Errorf("the text does not start with %q:\n%s", want, text)
			}
		})
	}
}

// An instance whose admin port is in use keeps running, and another one responds there.
func TestStatus_SaysWhichInstanceResponded(t *testing.T) {
	t.Parallel()
	endpoints := endpointsFlag(etcdtest.Start(t, 1, 10))
	first := startServeProcess(t, endpoints)
	second := startServeProcess(t, endpoints, "--listen-admin-urls=http://"+first.adminAddr)
	second.waitForLog(t, "HTTP listener failed")

	host, err := os.Hostname()
	require.NoError(t, err)
	for _, p := range []serveProcess{first, second} {
		want := fmt.Sprintf("proxy with PID %d on %s, listening on http://127.0.0.1:", p.Process.Pid, host)
		if text, _ := runStatus(t, p.adminAddr); !strings.Contains(strings.Join(strings.Fields(text), " "), want) {
			t.Errorf("the text does not contain %q:\n%s", want, text)
		}
	}
}

func TestStatus_ReportsVersionAndStartTime(t *testing.T) {
	t.Parallel()
	_, _, adminAddr := startServer(t, endpointsFlag(etcdtest.Start(t, 1, 10)))
	_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/status")
	instance := reporttest.Decode(t, body).Monitoring.Instance
	assert.NotEmpty(t, instance.Version)
	assert.NotZero(t, instance.StartedAt)
}

func TestStatus_ReportsUnreachableInstanceAsInconclusive(t *testing.T) {
	stdout, code := runStatus(t, "127.0.0.1:1", "-o", "json")
	if r := reporttest.Decode(t, stdout); !r.HasNotice(report.CodeNoInstance) || code != cli.ExitInconclusive {
		t.Errorf("got exit code %d and report %s, want an inconclusive result", code, stdout)
	}
}

func TestStatus_ShowsVerdictKeysMembersAndNextStep(t *testing.T) {
	t.Parallel()
	stdout, _, adminAddr := startServer(t, endpointsFlag(etcdtest.StartDivergent(t, "/a", "/b")))
	waitFor(t, "both keys", func() bool { return strings.Count(stdout.String(), `the key is missing on C"`) == 2 })
	want := regexp.MustCompile(`(?s)^Cluster \w+: DIVERGENT\. \w+ differs from .*\n` +
		`First key +/a .*\nOther keys +1 key\n.*` +
		`MEMBER +ROLE +REVISION +CLIENTS +PROBE +STATUS\n.*\nNext steps\n1\. [^\n]*\n     parallax check `)
	if text, _ := runStatus(t, adminAddr); !want.MatchString(text) {
		t.Errorf("the text does not match %s:\n%s", want, text)
	}
}

func TestStatus_ShowsAlarmWhilePaused(t *testing.T) {
	t.Parallel()
	c := etcdtest.Start(t, 3, 10)
	pauseFile := t.TempDir() + "/paused"
	require.NoError(t, os.WriteFile(pauseFile, nil, 0o600))
	_, _, adminAddr := startServer(t, endpointsFlag(c), "--shadow-pause-file="+pauseFile)
	waitForStatusText(t, adminAddr, "comparisons are paused")
	c.Members[0].Update(func(m *etcdtest.Member) { m.StatusErrors = []string{"alarm:NOSPACE"} })
	waitForStatusText(t, adminAddr, "NOSPACE")
}

func waitForStatusText(t *testing.T, adminAddr, want string) {
	t.Helper()
	waitFor(t, "the status to contain "+want, func() bool {
		text, _ := runStatus(t, adminAddr)
		return strings.Contains(text, want)
	})
}

func TestStatus_CountsClientConnections(t *testing.T) {
	t.Parallel()
	c := startConsistentCluster(t)
	_, clientAddr, adminAddr := startServer(t, "--endpoints="+c.URLs()[1])
	waitForCounts := func(t *testing.T, want ...int) {
		waitFor(t, fmt.Sprint("the connection counts ", want), func() bool {
			stdout, _ := runStatus(t, adminAddr, "-o", "json")
			return slices.EqualFunc(reporttest.Decode(t, stdout).Members, want, func(m report.Member, n int) bool {
				return m.ClientConnections != nil && *m.ClientConnections == n
			})
		})
	}
	waitForCounts(t, 0, 0, 0)
	t.Run("two clients", func(t *testing.T) {
		for range 2 {
			mustReadKey(t, servetest.NewKVClient(t, clientAddr), grpc.WaitForReady(true))
		}
		waitForCounts(t, 0, 2, 0)
	})
	waitForCounts(t, 0, 0, 0)
}
