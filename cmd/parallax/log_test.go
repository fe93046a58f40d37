package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// runLog runs "parallax log", and returns its combined output and exit code.
func runLog(t *testing.T, args ...string) (string, int) {
	var output testutil.LogBuffer
	code := command.Run(t.Context(), append([]string{"log"}, args...), nil, &output, &output)
	return output.String(), code
}

// followLog runs "parallax log --follow -o json" until the test ends.
func followLog(t *testing.T, adminURL string) (stdout, stderr *testutil.LogBuffer) {
	stdout, stderr = new(testutil.LogBuffer), new(testutil.LogBuffer)
	args, exitCode := []string{"log", "--follow", "-o", "json", "--admin=" + adminURL}, make(chan int)
	go func() {
		code := command.Run(t.Context(), args, nil, stdout, stderr)
		stdout.End()
		stderr.End()
		exitCode <- code
	}()
	t.Cleanup(func() {
		if code := <-exitCode; code != command.ExitOK || t.Failed() {
			t.Errorf("exit code %d with output:\n%s%s", code, stdout, stderr)
		}
	})
	return stdout, stderr
}

// newSocketURL returns the URL for a new Unix socket. Tests that need every request to succeed avoid TCP,
// where the command first looks up the listener's owner among all sockets of the host. On a busy host,
// that lookup can use up the command's timeout.
func newSocketURL(t *testing.T) string { return "unix://" + t.TempDir() + "/admin.sock" }

// startFakeAdmin serves handler until the test ends, and returns its URL.
func startFakeAdmin(t *testing.T, handler http.HandlerFunc) string {
	url := newSocketURL(t)
	server := &httptest.Server{
		Listener: etcdtest.Listen(t, "unix", strings.TrimPrefix(url, "unix://")),
		Config:   &http.Server{Handler: handler},
	}
	server.Start()
	t.Cleanup(server.Close)
	return url
}

func TestLog_PrintsLinesOfInstance(t *testing.T) {
	t.Parallel()
	adminURL := newSocketURL(t)
	stdout, _, _ := startServerWithAdminURL(t, adminURL, endpointsFlag(etcdtest.StartDivergent(t, "/a")))
	waitForFindings(t, stdout)
	stdout.WaitFor(t, `"event":"drained"`)
	admin := "--admin=" + adminURL

	first, rest, _ := strings.Cut(stdout.String(), "\n")
	opened := servetest.DecodeEvent(t, []byte(first+"\n"))
	for after, want := range map[int64]string{0: stdout.String(), opened.Seq: rest} {
		if got, code := runLog(t, admin, "-o", "json", fmt.Sprint("--after=", after)); got != want || code != 0 {
			t.Errorf("--after=%d: exit code %d with output:\n%swant:\n%s", after, code, got, want)
		}
	}
	text, code := runLog(t, admin)
	for _, want := range []string{
		"opened         incident " + opened.Incident, "divergence     /a: the key is missing",
	} {
		if code != command.ExitOK || !strings.Contains(text, want) {
			t.Errorf("exit code %d, want 0 and %q in:\n%s", code, want, text)
		}
	}
}

// After a restart, the incident continues and is logged again with its finding.
func TestLog_FollowsAcrossRestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c, adminURL := etcdtest.StartDivergent(t, "/a"), "unix://"+dir+"/admin.sock"
	followed, stderr := followLog(t, adminURL)
	stderr.WaitFor(t, "Waiting for")

	gap := regexp.MustCompile(`.*"event":"dropped".*\n`)
	withoutGaps := func() string { return gap.ReplaceAllString(followed.String(), "") }
	var earlier string
	for _, name := range []string{"first instance", "second instance"} {
		t.Run(name, func(t *testing.T) {
			stdout, _, _ := startServerWithAdminURL(t, adminURL, endpointsFlag(c), "--state-dir="+dir)
			waitForFindings(t, stdout)
			followed.WaitFor(t, `"event":"drained"`)
			waitFor(t, "each line exactly once", func() bool { return withoutGaps() == earlier+stdout.String() })
			earlier = withoutGaps()
		})
	}
	opened := regexp.MustCompile(`"event":"opened".*"incident":"\w+"`).FindAllString(earlier, -1)
	require.Len(t, opened, 2, followed.String())
	assert.Equal(t, opened[0], opened[1], "want the same incident before and after the gap:\n%s", followed.String())
	assert.Len(t, gap.FindAllString(followed.String(), -1), 1, "want one gap:\n%s", followed.String())
}

func TestLog_ResumesAfterLastCompleteLine(t *testing.T) {
	t.Parallel()
	line := func(seq int) string { return fmt.Sprintf("{\"seq\":%d}\n", seq) }
	script := []struct {
		wantAfter string
		status    int
		body      string
	}{
		{"0", http.StatusOK, line(7) + `{"seq":8`},
		{"7", http.StatusServiceUnavailable, ""},
		{"7", http.StatusOK, line(8)},
		{"8", http.StatusBadRequest, ""}, // the instance has restarted with its clock set back
		{"1", http.StatusOK, line(3)},
		{"3", http.StatusOK, ""},
	}
	var numRequests atomic.Int64
	adminURL := startFakeAdmin(t, func(w http.ResponseWriter, r *http.Request) {
		step := script[min(int(numRequests.Add(1)), len(script))-1]
		if got := r.URL.Query().Get("after"); got != step.wantAfter {
			t.Errorf("after = %s, want %s", got, step.wantAfter)
		}
		w.WriteHeader(step.status)
		_, _ = io.WriteString(w, step.body)
	})
	stdout, _ := followLog(t, adminURL)
	stdout.WaitUntil(t, "each line exactly once", func(text string) bool { return text == line(7)+line(8)+line(3) })
}

func TestLog_ExplainsFailures(t *testing.T) {
	t.Parallel()
	endpoints := endpointsFlag(startConsistentCluster(t))
	instance, withoutShadow, stopped := newSocketURL(t), newSocketURL(t), newSocketURL(t)
	startServerWithAdminURL(t, instance, endpoints)
	startServerWithAdminURL(t, withoutShadow, endpoints, "--shadow=false")
	serve := func(body string) string {
		return startFakeAdmin(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, body) })
	}
	for _, tt := range []struct {
		args, want string
		wantCode   int
	}{
		{instance + " --after=-1", "use the seq of an event", cli.ExitUsage},
		{instance + " --after=9000000000000000000 --follow", "use the seq of an event", cli.ExitUsage},
		{instance + " -o yaml", "yaml", cli.ExitUsage},
		{stopped, "no such file or directory", cli.ExitInconclusive},
		{withoutShadow + " --follow", "--shadow=false", cli.ExitInconclusive},
		{serve("<html>\n") + " --follow", "not a divergence log", cli.ExitInconclusive},
		{serve(`{"seq":1`), "cannot read the divergence log", cli.ExitInconclusive},
	} {
		got, code := runLog(t, strings.Fields("--admin="+tt.args)...)
		if code != tt.wantCode || !strings.Contains(got, tt.want) {
			t.Errorf("%s: exit code %d with output %q, want %d with %q", tt.args, code, got, tt.wantCode, tt.want)
		}
	}
}

// As in "parallax log --follow | head -1", the command must end without a reader.
func TestLog_StopsFollowingIfStdoutIsClosed(t *testing.T) {
	t.Parallel()
	adminURL := newSocketURL(t)
	startServerWithAdminURL(t, adminURL, endpointsFlag(etcdtest.StartDivergent(t, "/a")))
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	defer closeQuietly(writer)
	closeQuietly(reader)
	// A child process of another test holds a copy of the reader until it calls exec.
	waitFor(t, "the pipe to break", func() bool {
		_, err := writer.WriteString("\n")
		return err != nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var stderr strings.Builder
	code := command.Run(ctx, []string{"log", "--follow", "--admin=" + adminURL}, nil, writer, &stderr)
	assert.Equal(t, command.ExitOK, code, stderr.String())
	assert.NotContains(t, stderr.String(), "pipe")
	assert.NoError(t, ctx.Err(), "want a prompt exit: %s", &stderr)
}

// waitForFindings waits until the scan and the key count have both attributed the
// lost key /a, which they do in either order.
func waitForFindings(t *testing.T, log fmt.Stringer) {
	t.Helper()
	for _, subject := range []string{`"/a"`, `"key_count_mismatch"`} {
		waitFor(t, "the finding on "+subject, func() bool {
			return strings.Contains(log.String(), subject+`,"revision":10,"divergent":["`)
		})
	}
}

func TestLog_TailPrintsLastLines(t *testing.T) {
	t.Parallel()
	adminURL := newSocketURL(t)
	stdout, _, _ := startServerWithAdminURL(t, adminURL, endpointsFlag(etcdtest.StartDivergent(t, "/a")))
	stdout.WaitFor(t, `"key":"/a"`)
	for _, tail := range []int{0, 1, 1000} {
		waitFor(t, fmt.Sprintf("the last %d lines", tail), func() bool { // the log may still grow
			got, _ := runLog(t, "--admin="+adminURL, "-o", "json", fmt.Sprint("--tail=", tail))
			all := stdout.String()
			return strings.HasSuffix(all, got) && strings.Count(got, "\n") == min(tail, strings.Count(all, "\n"))
		})
	}
}

func TestLog_FollowPrintsTextWhileResponseIsOpen(t *testing.T) {
	t.Parallel()
	adminURL := startFakeAdmin(t, func(w http.ResponseWriter, r *http.Request) {
		const finding = `{"seq":%d,"event":"divergence","divergent":["m1"],"kind":%q,` +
			`"key":"/%[1]d","write_revision":%[1]d}` + "\n"
		_, _ = fmt.Fprintf(w, finding, 2, "revision_offset")
		for i := range 100 {
			_, _ = fmt.Fprintf(w, finding, 10+i, "missing_key")
		}
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	})
	var output testutil.LogBuffer
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	exitCode := make(chan int, 1)
	go func() {
		exitCode <- command.Run(ctx, []string{"log", "--follow", "--admin=" + adminURL}, nil, &output, &output)
	}()

	output.WaitFor(t, "/10: ")
	output.WaitFor(t, "later difference")
	cancel()
	assert.Equal(t, command.ExitOK, <-exitCode)
	assert.NotContains(t, output.String(), "/109: ")
}
