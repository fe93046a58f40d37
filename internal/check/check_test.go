package check

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestCheck_ListsDivergentKeysInEveryFormat(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)
	args := []string{"--endpoints", c.URLs()[0], "--rate", "0", "--limit=10", "--wait=9s"}

	table := runCheck(t, args...)
	table.expect(t, 1,
		"  /k/0007: other value on C\n",
		"  /k/0900: other value on C\n",
		"      A, B: 8 bytes, hash ",
		"      C: 14 bytes, hash ",
		"DIVERGENT: 2 keys differ of 1,000 compared on 3 members, each on C")
	_, diagnoseFlags, _ := strings.Cut(table.stdout, "Members differ. What to do next: parallax diagnose ")
	err := DiagnoseCommand(etcdclient.System{}, io.Discard, io.Discard).ParseFlags(strings.Fields(diagnoseFlags))
	if err != nil || !strings.Contains(diagnoseFlags, "--duration=30s") {
		t.Errorf("want a valid diagnose command with --duration=30s, got error %v for:\n%s", err, table.stdout)
	}

	document := runCheck(t, append(args, "--output", "json")...)
	document.expect(t, 1)
	res := document.decodeResult(t)
	if res.Verdict != verify.Divergent || res.NumKeys != 1000 || res.NumDivergentKeys != 2 || len(res.KeyDiffs) != 2 ||
		len(res.Members) != 3 {
		t.Errorf("want 2 of 1000 keys to be divergent on 3 members:\n%s", document.stdout)
	}

	stream := runCheck(t, append(args, "--output", "ndjson")...)
	stream.expect(t, 1)
	lines := strings.Split(strings.TrimSpace(stream.stdout), "\n")
	if len(lines) != 3 || !strings.HasPrefix(lines[0], `{"key":"/k/0007"`) ||
		!strings.Contains(lines[2], `"schema":"parallax.check/v1"`) {
		t.Errorf("want one line for each divergent key, followed by the result:\n%s", stream.stdout)
	}

	// Every value contains this word, and values must never be printed.
	for _, run := range []checkRun{table, document, stream} {
		run.expectNotInOutput(t, "secret")
	}
}

func TestCheck_HeadlineStatesSelectedKeyRange(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)

	run := runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--from-key", "/k/0100")
	run.expect(t, 1, "/k/0900", "DIVERGENT: of a part, from /k/0100 on: 1 key differs of 900 ")
	run.expectNotInOutput(t, "/k/0007")

	run = runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--prefix", "/k/00")
	run.expect(t, 1, "DIVERGENT: of a part, keys that begin with /k/00: 1 key differs of 100 ")
}

func TestCheck_RejectsInvalidArguments(t *testing.T) {
	for name, args := range map[string][]string{
		"negative limit":            {"--limit", "-1"},
		"negative wait":             {"--wait", "-1s"},
		"invalid base64 key":        {"--from-key", "base64:%%"},
		"from-key after the prefix": {"--prefix", "a", "--from-key", "b"},
		"key instead of a file":     {"key"},
	} {
		t.Run(name, func(t *testing.T) { runCheck(t, args...).expectUsageError(t) })
	}
}

// A comparison of files would ignore the ranges, but name them as its scope.
func TestRunSnapshots_RejectsKeyRanges(t *testing.T) {
	file := writeSnapshotFile(t, "backup.db", clitest.BaseRecords())
	o := &Options{Selection: KeySelection{Ranges: []kvcheck.Range{allKeys}}}
	var out strings.Builder
	if err := RunSnapshots(t.Context(), o, []string{file, file}, &out, io.Discard); err == nil || out.Len() > 0 {
		t.Errorf("got error %v and output %q, want an error and no output", err, &out)
	}
}

func TestCheck_ReadsEndpointsFromEnvironment(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 1)
	var out bytes.Buffer
	cmd := Command(etcdclient.System{Environ: []string{"ETCDCTL_ENDPOINTS=" + c.URLs()[1]}}, &out, io.Discard)
	cmd.SetArgs([]string{})
	if err := cmd.ExecuteContext(t.Context()); err != nil || !strings.HasPrefix(out.String(), "CONSISTENT") {
		t.Errorf("error = %v, want a consistent result:\n%s", err, &out)
	}
}

func TestCheck_EmptySelectionIsInconclusive(t *testing.T) {
	t.Parallel()
	endpoints := "--endpoints=" + clitest.StartCluster(t).URLs()[0]
	report := clitest.WriteFile(t, "report.json", `{"key":"/registry/nodes/a"}`)
	backup := writeSnapshotFile(t, "backup.db", clitest.BaseRecords())
	empty := clitest.WriteSnapshot(t, "empty.db", snapshottest.Contents{})
	for name, args := range map[string][]string{
		"prefix":   {endpoints, "--prefix=/registry/nodes/"},
		"from-key": {endpoints, "--from-key=/z"},
		"keys":     {endpoints, "--keys=" + report},
	} {
		t.Run(name, func(t *testing.T) { runCheck(t, args...).expect(t, cli.ExitInconclusive) })
	}
	for name, args := range map[string][]string{
		"prefix in one file":  {endpoints, "--prefix=/registry/nodes/", backup},
		"prefix in two files": {"--prefix=/registry/nodes/", backup, backup},
		"one empty file":      {endpoints, empty},
		"two empty files":     {empty, empty},
	} {
		t.Run(name, func(t *testing.T) { runCheckSnapshot(t, args...).expect(t, cli.ExitInconclusive) })
	}
}

// A full check of a cluster without keys is not an empty comparison: it shows
// that no member has a key, and it compares revisions, leases and member lists.
func TestCheck_EmptyClusterPassesWithNote(t *testing.T) {
	t.Parallel()
	run := runCheck(t, "--endpoints="+membertest.Start(t, 3, 1).URLs()[0], "--output=json")
	run.expect(t, 0)
	if res := run.decodeResult(t); len(res.Notes) != 1 || len(res.Metadata) == 0 {
		t.Errorf("want one note and the metadata results:\n%s", run.stdout)
	}
}

// runCheckInterruptedAfterKey runs a command against c, and cancels it
// once the members have received numRequests requests for ranges that start
// after key. These requests are never served.
func runCheckInterruptedAfterKey(
	t *testing.T, newCommand clitest.Constructor[etcdclient.System], c *membertest.Cluster, key string,
	numRequests int64, args ...string,
) checkRun {
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	var numBlocked atomic.Int64
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			serve := m.RangeFunc
			m.RangeFunc = func(requestCtx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				if start := string(req.GetKey()); start <= key || start >= "\xff" {
					return serve(requestCtx, req)
				}
				if numBlocked.Add(1) == numRequests {
					cancel()
				}
				<-requestCtx.Done()
				return nil, requestCtx.Err()
			}
		})
	}

	var out strings.Builder
	args = append([]string{"--endpoints", c.URLs()[0]}, args...)
	err := clitest.Execute(ctx, newCommand(etcdclient.System{}, &out, io.Discard), args...)
	return checkRun{exitCode: clitest.ExitCode(err), stdout: out.String()}
}

func TestCheck_ResumeCommandIncludesSnapshotFile(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t)
	file := writeSnapshotFile(t, "my backup.db", []*mvccpb.KeyValue{clitest.KeyValueAt("/k/0000", "a secret", 2)})

	run := runCheckInterruptedAfterKey(t, SnapshotCommand, c, "/k/0100", 1, file)
	run.expect(t, 3, "to go on: parallax check-snapshot --endpoints="+c.URLs()[0]+" --from-key=/k/0")
	if want := " '" + file + "'\n"; !strings.HasSuffix(run.stdout, want) {
		t.Errorf("output does not end with %q:\n%s", want, run.stdout)
	}
}

// After Ctrl-C, the result must report how far the scan got, and a resume key
// that does not skip any key.
func TestCheck_ReportsResumeKeyWhenInterrupted(t *testing.T) {
	t.Parallel()
	run := runCheckInterruptedAfterKey(t, Command, clitest.StartCluster(t), "/k/0100", 3,
		"--rate", "0", "--output", "json")
	run.expect(t, 3)

	res := run.decodeResult(t)
	if res.Verdict != verify.Inconclusive || !slices.Equal(res.InconclusiveReasons, []string{"interrupted"}) {
		t.Errorf("want an inconclusive result whose only reason is the interruption:\n%s", run.stdout)
	}
	if res.NumKeys == 0 || res.NumKeys >= 1000 {
		t.Errorf("compared %d of 1000 keys, want a partial scan", res.NumKeys)
	}
	wantResumeKey := fmt.Sprintf("/k/%04d", res.NumKeys-1)
	if res.ResumeKey != wantResumeKey || res.Scope != "up to "+wantResumeKey {
		t.Errorf("resume key = %q and scope = %q, want both to name %s", res.ResumeKey, res.Scope, wantResumeKey)
	}
}

// kubeasz makes etcd also listen on http://127.0.0.1, while the member list has
// https URLs. The TLS flags must apply to the listed members even though
// --endpoints is plaintext.
func TestCheck_UsesTLSFlagsForMembersDiscoveredOverPlaintext(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t.TempDir())
	c, clientCert := membertest.StartTLS(t, 3, 5, ca), ca.Issue("client")
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.RangeFunc = clitest.ServeThousandKeys() })
	}

	// Relay a plaintext port to the first member.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	tlsConfig := ca.ClientTLS(clientCert)
	tlsConfig.ServerName = "127.0.0.1"
	tlsConfig.NextProtos = []string{"h2"}
	var relays sync.WaitGroup
	defer relays.Wait()
	defer listener.Close()
	relays.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			relays.Go(func() {
				defer client.Close()
				server, err := tls.Dial("tcp", c.Members[0].Addr(), tlsConfig)
				if err != nil {
					return
				}
				relays.Go(func() {
					_, _ = io.Copy(server, client)
					_ = server.Close()
				})
				_, _ = io.Copy(client, server)
			})
		}
	})

	args := []string{
		"--endpoints=http://" + listener.Addr().String(),
		"--cacert", ca.CertFile, "--cert", clientCert.CertFile, "--key", clientCert.KeyFile,
	}
	runCheck(t, args...).expect(t, 0)
	// etcdctl accepts this combination of flags, too.
	runCheck(t, append(args, "--insecure-skip-tls-verify")...).expect(t, 0)
}
