package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// testTimeout is generous because the host may be heavily loaded.
const testTimeout = time.Minute

var waitFor = testutil.Eventually

// closeQuietly closes c and ignores the error, since c may already be closed.
func closeQuietly(c io.Closer) { _ = c.Close() }

// startServer runs the serve command in the test process until the test ends.
// Its client and admin listeners use free loopback ports.
func startServer(t *testing.T, args ...string) (divergenceLog *testutil.LogBuffer, clientAddr, adminAddr string) {
	t.Helper()
	return startServerWithAdminURL(t, "http://127.0.0.1:0", args...)
}

// startServerWithAdminURL is like startServer, but uses adminURL for the admin
// listener.
func startServerWithAdminURL(
	t *testing.T, adminURL string, args ...string,
) (divergenceLog *testutil.LogBuffer, clientAddr, adminAddr string) {
	t.Helper()
	args = slices.Concat([]string{"serve"}, args,
		[]string{"--listen-admin-urls=" + adminURL, "--listen-client-urls=http://127.0.0.1:0"})

	var log testutil.LogBuffer
	divergenceLog = new(testutil.LogBuffer)
	ctx, cancel := context.WithCancel(context.Background())
	exitCode := make(chan int, 1)
	go func() {
		defer log.End()
		defer divergenceLog.End()
		exitCode <- command.Run(ctx, args, nil, divergenceLog, &log)
	}()
	t.Cleanup(func() {
		cancel()
		if code := <-exitCode; code != command.ExitOK {
			t.Errorf("exit code = %d, want %d", code, command.ExitOK)
		}
		servetest.CheckEvents(t, divergenceLog.String())
		if t.Failed() {
			t.Logf("operational log: %.20000s", log.String())
		}
	})

	clientAddr = servetest.WaitForAddress(t, &log, servetest.ClientListenerLog)
	adminAddr = servetest.WaitForAddress(t, &log, servetest.AdminListenerLog)
	return divergenceLog, clientAddr, adminAddr
}

// linkParallaxBinary returns the path of a symbolic link to the test binary.
// The link is named "parallax", which makes TestMain run main.
func linkParallaxBinary(t *testing.T) string {
	t.Helper()
	testBinary, err := os.Executable()
	require.NoError(t, err)
	link := filepath.Join(t.TempDir(), "parallax")
	require.NoError(t, os.Symlink(testBinary, link))
	return link
}

// A serveProcess is "parallax serve" running as a child process.
type serveProcess struct {
	Process               *os.Process
	exit                  chan error // receives the result of the process, and is then closed
	stdout, stderr        *testutil.LogBuffer
	clientAddr, adminAddr string
}

// startServeProcess runs "parallax serve" with the given flags as a child
// process, and waits until it listens. When the test ends, the process is sent
// SIGTERM and must exit with code 0.
func startServeProcess(t *testing.T, args ...string) serveProcess {
	t.Helper()
	return startServeProcessAfter(t, "true", args...)
}

// startServeProcessAfter is like startServeProcess, but first runs the shell
// command setup, which can set resource limits, variables or redirections.
func startServeProcessAfter(t *testing.T, setup string, args ...string) serveProcess {
	t.Helper()
	shellArgs := []string{
		"-c", setup + `; exec "$@"`, "sh", linkParallaxBinary(t),
		"serve", "--listen-client-urls=http://127.0.0.1:0", "--listen-admin-urls=http://127.0.0.1:0",
	}
	cmd := exec.Command("sh", append(shellArgs, args...)...)
	p := serveProcess{exit: make(chan error, 1), stdout: new(testutil.LogBuffer), stderr: new(testutil.LogBuffer)}
	cmd.Stdout, cmd.Stderr = p.stdout, p.stderr
	require.NoError(t, cmd.Start())
	p.Process = cmd.Process
	go func() {
		p.exit <- cmd.Wait()
		close(p.exit)
		p.stdout.End()
		p.stderr.End()
	}()

	// Cleanups run in reverse order, so this one sees the complete log.
	t.Cleanup(func() {
		if err := testutil.CheckNoCrash([]byte(p.stderr.String())); err != nil {
			t.Error(err)
		}
		servetest.CheckEvents(t, p.stdout.String())
	})
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		// If the test has already received the result, the closed channel yields nil.
		if err := <-p.exit; err != nil {
			t.Errorf("%v; stderr: %.10000s", err, p.stderr.String())
		}
	})

	p.clientAddr = servetest.WaitForAddress(t, p.stderr, servetest.ClientListenerLog)
	p.adminAddr = servetest.WaitForAddress(t, p.stderr, servetest.AdminListenerLog)
	return p
}

// scrapeMetrics returns the body of the process's /metrics endpoint.
func (p serveProcess) scrapeMetrics(t *testing.T) string {
	t.Helper()
	_, body := servetest.HTTPGet(t, "http://"+p.adminAddr+"/metrics")
	return body
}

// waitForLog waits until the process has written text to stderr.
func (p serveProcess) waitForLog(t *testing.T, text string) {
	t.Helper()
	p.stderr.WaitFor(t, text)
}

// waitUntilReady waits until the process's /readyz endpoint returns 200 OK.
func (p serveProcess) waitUntilReady(t *testing.T) {
	t.Helper()
	waitFor(t, "readiness", func() bool {
		status, _ := servetest.HTTPGet(t, "http://"+p.adminAddr+"/readyz")
		return status == http.StatusOK
	})
}

// waitForMembersUp waits until the metrics report exactly n members as up.
func (p serveProcess) waitForMembersUp(t *testing.T, n int) {
	t.Helper()
	waitFor(t, fmt.Sprintf("%d members to be up", n), func() bool { return countMembersUp(p.scrapeMetrics(t)) == n })
}

var memberUpPattern = regexp.MustCompile(`(?m)^parallax_member_up\{.* 1$`)

// countMembersUp returns the number of reachable members in a /metrics
// response.
func countMembersUp(metrics string) int { return len(memberUpPattern.FindAllString(metrics, -1)) }

// cpuTime returns the user and system CPU time that the process has used.
func (p serveProcess) cpuTime(t *testing.T) time.Duration {
	t.Helper()
	stat, err := os.ReadFile("/proc/" + strconv.Itoa(p.Process.Pid) + "/stat")
	require.NoError(t, err)

	// Skip the command name, which is in parentheses and may contain spaces.
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')'):]))
	userTicks, _ := strconv.Atoi(fields[12])
	systemTicks, _ := strconv.Atoi(fields[13])
	const clockTick = 10 * time.Millisecond
	return time.Duration(userTicks+systemTicks) * clockTick
}

// memoryMiB returns the memory that the Go runtime of the process has obtained
// from the operating system. Unlike the RSS, this excludes the race detector.
func (p serveProcess) memoryMiB(t *testing.T) float64 {
	t.Helper()
	_, rest, _ := strings.Cut(p.scrapeMetrics(t), "\ngo_memstats_sys_bytes ")
	numBytes, err := strconv.ParseFloat(strings.Fields(rest)[0], 64)
	require.NoError(t, err)
	return numBytes / (1 << 20)
}

// serveAnyKey is a Range handler for fake members. It returns the same record
// for every single-key request, and no keys for a request with a range end.
func serveAnyKey(_ context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if len(req.GetRangeEnd()) > 0 {
		return &pb.RangeResponse{}, nil
	}
	kv := &mvccpb.KeyValue{Key: req.GetKey(), Value: []byte("v"), CreateRevision: 3, ModRevision: 3, Version: 1}
	return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{kv}}, nil
}

// startConsistentCluster starts three fake members that use serveAnyKey.
func startConsistentCluster(t *testing.T) *etcdtest.Cluster {
	c := etcdtest.Start(t, 3, 10)
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) { m.RangeFunc = serveAnyKey })
	}
	return c
}

// endpointsFlag returns an --endpoints flag with all members of c.
func endpointsFlag(c *etcdtest.Cluster) string { return "--endpoints=" + strings.Join(c.URLs(), ",") }

// newReadRequest returns a serializable read of key at revision 10, which is
// the revision of the fake members in these tests.
func newReadRequest(key string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(key), Revision: 10, Serializable: true}
}

// mustReadKey reads a key through kv, and fails the test unless the response
// contains exactly one key.
func mustReadKey(t *testing.T, kv pb.KVClient, opts ...grpc.CallOption) {
	t.Helper()
	if got, err := kv.Range(t.Context(), newReadRequest("a"), opts...); err != nil || len(got.GetKvs()) != 1 {
		t.Fatalf("Range() = %v, %v; want one key", got, err)
	}
}

// mustReadDespiteDrain reads key, and does so once more if the connection was closed,
// as those to a divergent member are.
func mustReadDespiteDrain(t *testing.T, kv pb.KVClient, key string) {
	t.Helper()
	_, err := kv.Range(t.Context(), newReadRequest(key), grpc.WaitForReady(true))
	if status.Code(err) == codes.Unavailable {
		_, err = kv.Range(t.Context(), newReadRequest(key), grpc.WaitForReady(true))
	}
	require.NoError(t, err)
}

// startBackgroundReads starts a client that reads a new key every 20 ms until
// the test ends. Any failed read fails the test, until mayFail is set.
// numReads counts the reads.
func startBackgroundReads(t *testing.T, address string) (numReads *atomic.Int64, mayFail *atomic.Bool) {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)

	numReads, mayFail = new(atomic.Int64), new(atomic.Bool)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		ticker := time.NewTicker(20 * time.Millisecond)
		defer ticker.Stop()
		for i := 0; ctx.Err() == nil; i++ {
			got, err := pb.NewKVClient(conn).Range(ctx, newReadRequest(fmt.Sprint("/k/", i)), grpc.WaitForReady(true))
			if ctx.Err() == nil && !mayFail.Load() && (err != nil || len(got.GetKvs()) != 1) {
				t.Errorf("Range() = %v, %v; want one key", got, err)
				return
			}
			numReads.Add(1)
			<-ticker.C
		}
	})
	t.Cleanup(func() {
		cancel()
		wg.Wait()
		_ = conn.Close()
	})
	return numReads, mayFail
}

// runWithFakes runs a check or repair command that can reach fake members in simulated
// time, and returns its exit code.
func runWithFakes(t *testing.T, args, environ []string, output io.Writer) int {
	return command.RunOn(t.Context(), etcdclient.System{Environ: environ, Dial: etcdtest.Dial}, args, output, output)
}
