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
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

func TestCheck_ListsDivergentKeysInEveryFormat(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)
	args := []string{"--endpoints", c.URLs()[0], "--rate", "0", "--limit=10", "--wait=9s", "--verbose"}

	text := runCheck(t, args...)
	text.expect(t, 1, "\n/k/0007 ", "\n/k/0900 ", "    A, B: 8 bytes, hash ", "    C: 14 bytes, hash ")

	document := runCheck(t, append(args, "--output", "json")...)
	got := document.expectFacts(t, 1, "keys_compared=1000", "divergent_keys=2", "changed_key /k/0007 on C",
		"changed_key /k/0900 on C", "A ok", "B ok", "C divergent")
	words := strings.Fields(strings.TrimPrefix(got.NextCommand, "parallax repair "))
	remove, flags, err := RepairCommand(etcdclient.System{}, io.Discard, io.Discard).Find(words)
	if err != nil || remove.Name() != "remove" || remove.ParseFlags(flags) != nil ||
		!slices.Contains(flags, "--member=C") {
		t.Errorf("got the next command %q, want a valid one that removes C", got.NextCommand)
	}

	// Every value contains this word, and values must never be printed.
	text.expectNotInOutput(t, "secret")
	document.expectNotInOutput(t, "secret")
}

func TestCheck_ReportsAlarmsFirst(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.StatusErrors = []string{"memberID:2 alarm:NOSPACE ", "alarm:CORRUPT "}
		})
	}
	endpoints := "--endpoints=" + c.URLs()[0]
	runCheck(t, endpoints, "-ojson").expectFacts(t, 0, "alarm_active for B")

	beforeTable, _, _ := strings.Cut(runCheck(t, endpoints).stdout, "MEMBER")
	if !strings.Contains(beforeTable, "NOSPACE") || !strings.Contains(beforeTable, "CORRUPT") {
		t.Errorf("want both alarms before the table of members:\n%s", beforeTable)
	}
}

func TestCheck_PrintsReportWithoutReachableMember(t *testing.T) {
	t.Parallel()
	args := []string{"--endpoints=127.0.0.1:1", "--wait=0s", "-ojson"}
	runCheck(t, args...).expectFacts(t, 3, "connection_failed")
	runCheckSnapshot(t, append(args, writeSnapshotFile(t, "backup.db", clitest.BaseRecords()))...).
		expectFacts(t, 3, "connection_failed", "backup.db unverified")
}

func TestCheck_PrintsReportIfInterruptedWhileReadingKeys(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var out strings.Builder
	err := clitest.Execute(ctx, Command(etcdclient.System{}, &out, io.Discard),
		"--endpoints=127.0.0.1:1", "-ojson", "--keys", testkit.IdlePipe(t))
	checkRun{exitCode: clitest.ExitCode(err), stdout: out.String()}.expectFacts(t, 3, "interrupted")
}

func TestCheck_PointsToCheckSnapshotForFiles(t *testing.T) {
	file := writeSnapshotFile(t, "backup.db", clitest.BaseRecords())
	err := clitest.Execute(t.Context(), Command(etcdclient.System{}, io.Discard, io.Discard), file)
	if clitest.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), "parallax check-snapshot "+file) {
		t.Errorf("error = %v, want a usage error that suggests check-snapshot", err)
	}
}

func TestCheck_HeadlineStatesSelectedKeyRange(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t, 7, 900)

	run := runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--from-key", "/k/0100")
	run.expect(t, 1, "/k/0900", "1 of 900 keys (limited to keys starting at /k/0100).\n")
	run.expectNotInOutput(t, "/k/0007")

	run = runCheck(t, "--endpoints", c.URLs()[0], "--rate", "0", "--prefix", "/k/00")
	run.expect(t, 1, "1 of 100 keys (limited to keys with the prefix /k/00).\n")
}

func TestCheck_RejectsInvalidArguments(t *testing.T) {
	for name, args := range map[string][]string{
		"negative limit":            {"--limit", "-1"},
		"negative wait":             {"--wait", "-1s"},
		"invalid base64 key":        {"--from-key", "base64:%%"},
		"from-key after the prefix": {"--prefix", "a", "--from-key", "b"},
		"key as an argument":        {"key"},
	} {
		t.Run(name, func(t *testing.T) { runCheck(t, args...).expectUsageError(t) })
	}
}

// A comparison of files would ignore the ranges, but name them as its scope.
func TestRunSnapshots_RejectsKeyRanges(t *testing.T) {
	file := writeSnapshotFile(t, "backup.db", clitest.BaseRecords())
	o := &Options{Selection: KeySelection{Ranges: []kvcheck.Range{allKeys}}}
	var out strings.Builder
	paths := []string{file, copyFile(t, file)}
	if err := RunSnapshots(t.Context(), o, paths, &out, io.Discard); err == nil || out.Len() > 0 {
		t.Errorf("got error %v and output %q, want an error and no output", err, &out)
	}
}

func TestCheck_ReadsEndpointsFromEnvironment(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 1)
	var out bytes.Buffer
	cmd := Command(etcdclient.System{Environ: []string{"ETCDCTL_ENDPOINTS=" + c.URLs()[1]}}, &out, io.Discard)
	cmd.SetArgs([]string{})
	if err := cmd.ExecuteContext(t.Context()); err != nil || !strings.Contains(out.String(), "\nCONSISTENT") {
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
		"prefix in two files": {"--prefix=/registry/nodes/", backup, copyFile(t, backup)},
		"one empty file":      {endpoints, empty},
		"two empty files":     {empty, copyFile(t, empty)},
	} {
		t.Run(name, func(t *testing.T) { runCheckSnapshot(t, args...).expect(t, cli.ExitInconclusive) })
	}
}

// A full check of a cluster without keys is not an empty comparison: it shows
// that no member has a key, and it compares revisions, leases and member lists.
func TestCheck_EmptyClusterPassesWithNote(t *testing.T) {
	t.Parallel()
	run := runCheck(t, "--endpoints="+membertest.Start(t, 3, 1).URLs()[0], "--output=json")
	run.expectFacts(t, 0, "empty_cluster")
	run.expect(t, 0, "leases and member lists also match")
}

// runCheckInterruptedAfterKey runs a command against c, and cancels it
// once the last member, which reads each range after the others, has received
// a request for a range that starts after key. That request is never served.
func runCheckInterruptedAfterKey(
	t *testing.T, newCommand clitest.Constructor[etcdclient.System], c *membertest.Cluster, key string,
	args ...string,
) checkRun {
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	c.Members[len(c.Members)-1].Update(func(m *membertest.Member) {
		serve := m.RangeFunc
		m.RangeFunc = func(requestCtx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if start := string(req.GetKey()); start <= key || start >= "\xff" {
				return serve(requestCtx, req)
			}
			cancel()
			<-requestCtx.Done()
			return nil, requestCtx.Err()
		}
	})

	var out strings.Builder
	args = append([]string{"--endpoints", c.URLs()[0]}, args...)
	err := clitest.Execute(ctx, newCommand(etcdclient.System{}, &out, io.Discard), args...)
	return checkRun{exitCode: clitest.ExitCode(err), stdout: out.String()}
}

func TestCheck_ResumeCommandIncludesSnapshotFile(t *testing.T) {
	t.Parallel()
	c := clitest.StartCluster(t)
	file := writeSnapshotFile(t, "my backup.db", []*mvccpb.KeyValue{clitest.KeyValueAt("/k/0000", "a secret", 2)})

	run := runCheckInterruptedAfterKey(t, SnapshotCommand, c, "/k/0100", file)
	run.expect(t, 3, "run: parallax check-snapshot --endpoints="+c.URLs()[0]+" --from-key=/k/0")
	if want := " '" + file + "'\n"; !strings.Contains(run.stdout, want) {
		t.Errorf("the command does not end with %q:\n%s", want, run.stdout)
	}
}

// After Ctrl-C, the result must report how far the scan got, and a resume key
// that does not skip any key.
func TestCheck_ReportsResumeKeyWhenInterrupted(t *testing.T) {
	t.Parallel()
	run := runCheckInterruptedAfterKey(t, Command, clitest.StartCluster(t), "/k/0500",
		"--rate", "0", "--output", "json")
	run.expect(t, 3)

	res := run.decodeReport(t)
	if len(res.InconclusiveReasons) != 1 || !res.HasNotice(report.CodeInterrupted) {
		t.Errorf("want an inconclusive result whose only reason is the interruption:\n%s", run.stdout)
	}
	if res.Scan.KeysCompared == 0 || res.Scan.KeysCompared >= 1000 {
		t.Errorf("compared %d of 1000 keys, want a partial scan", res.Scan.KeysCompared)
	}
	lastCompared, next := fmt.Sprintf("/k/%04d", res.Scan.KeysCompared-1), fmt.Sprintf("/k/%04d", res.Scan.KeysCompared)
	resumeKey := res.Scan.ResumeKey
	if resumeKey < lastCompared || resumeKey > next || res.Scan.KeySelectionDescription != "keys up to "+resumeKey {
		t.Errorf("resume key = %q and scope = %q, want both to name a key from %s to %s",
			resumeKey, res.Scan.KeySelectionDescription, lastCompared, next)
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
