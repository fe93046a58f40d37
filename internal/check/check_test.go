package check

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

func TestCheck_ListsDivergentKeysInEveryFormat(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t, 7, 900)
		args := []string{"--endpoints", c.URLs()[0], "--rate", "0", "--limit=10", "--wait=9s", "--verbose"}

		text := runCheck(t, args...)
		text.expect(t, 1, "\n/k/0007 ", "\n/k/0900 ", "    A, B: 8 bytes, hash ", "    C: 14 bytes, hash ")

		document := runCheck(t, append(args, "--output", "json")...)
		got := document.expectFacts(t, 1, "keys_compared=1000", "divergent_keys=2", "changed_key /k/0007 on C",
			"changed_key /k/0900 on C", "A ok", "B ok", "C divergent")
		command := strings.Join(reporttest.Commands(got, "parallax repair "), " ")
		words := strings.Fields(strings.TrimPrefix(command, "parallax repair "))
		remove, flags, err := RepairCommand(etcdclient.System{}, io.Discard, io.Discard).Find(words)
		require.NoError(t, err, "next command: %q", command)
		assert.Equal(t, "remove", remove.Name(), "next command: %q", command)
		if assert.NoError(t, remove.ParseFlags(flags), "next command: %q", command) {
			assert.Contains(t, flags, "--member=C", "next command: %q", command)
		}

		scan := runCheck(t, append(args, "-ojson", "--read-keys")...)
		scan.expectFacts(t, 1, "keys_compared=1000", "divergent_keys=2", "changed_key /k/0900 on C")

		// Every value contains this word, and values must never be printed.
		scan.expectNotInOutput(t, "secret")
		text.expectNotInOutput(t, "secret")
		document.expectNotInOutput(t, "secret")
	})
}

func TestCheck_ReportsAlarmsFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t)
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.StatusErrors = []string{"memberID:2 alarm:NOSPACE ", "alarm:CORRUPT "}
			})
		}
		endpoints := "--endpoints=" + c.URLs()[0]
		runCheck(t, endpoints, "-ojson").expectFacts(t, 3, "alarm_active for B")

		beforeTable, _, _ := strings.Cut(runCheck(t, endpoints).stdout, "MEMBER")
		if !strings.Contains(beforeTable, "NOSPACE") || !strings.Contains(beforeTable, "CORRUPT") {
			t.Errorf("want both alarms before the table of members:\n%s", beforeTable)
		}
	})
}

func TestCheck_PrintsReportWithoutReachableMember(t *testing.T) {
	t.Parallel()
	args := []string{"--endpoints=127.0.0.1:1", "--wait=0s", "-ojson"}
	runCheck(t, args...).expectFacts(t, 3, "connection_failed")
	runCheckSnapshot(t, append(args, writeSnapshotFile(t, "backup.db", etcdtest.BaseRecords()))...).
		expectFacts(t, 3, "connection_failed", "backup.db unverified")
}

func TestCheck_PrintsReportIfInterruptedBeforeConnecting(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var out strings.Builder
	err := clitest.Execute(ctx, Command(etcdclient.System{}, &out, io.Discard),
		"--endpoints=127.0.0.1:1", "-ojson")
	checkRun{exitCode: clitest.ExitCode(err), stdout: out.String()}.expectFacts(t, 3, "interrupted")
}

func TestCheck_PointsToCheckSnapshotForFiles(t *testing.T) {
	file := writeSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
	err := clitest.Execute(t.Context(), Command(etcdclient.System{}, io.Discard, io.Discard), file)
	if clitest.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), "parallax check-snapshot "+file) {
		t.Errorf("error = %v, want a usage error that suggests check-snapshot", err)
	}
}

func TestCheck_HeadlineStatesSelectedKeyRange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.StartWithThousandKeys(t, 7, 900)

		for _, method := range methods {
			runCheck(t, "--endpoints", c.URLs()[0], "--prefix=/k/00", method).
				expect(t, 1, "1 of 100 keys (limited to keys with the prefix /k/00).\n")
		}
	})
}

func TestCheck_RejectsInvalidArguments(t *testing.T) {
	for name, args := range map[string][]string{
		"negative limit":     {"--limit", "-1"},
		"negative wait":      {"--wait", "-1s"},
		"invalid base64 key": {"--prefix", "base64:%%"},
		"nothing to save":    {"--read-keys", "--save", filepath.Join(t.TempDir(), "new")},
		"key as an argument": {"key"},
	} {
		t.Run(name, func(t *testing.T) { runCheck(t, args...).expectUsageError(t) })
	}
}

func TestCheck_ReadsEndpointsFromEnvironment(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 1)
		var out bytes.Buffer
		system := testSystem
		system.Environ = []string{"ETCDCTL_ENDPOINTS=" + c.URLs()[1]}
		cmd := Command(system, &out, io.Discard)
		cmd.SetArgs([]string{})
		if err := cmd.ExecuteContext(t.Context()); err != nil || !strings.Contains(out.String(), "\nCONSISTENT") {
			t.Errorf("error = %v, want a consistent result:\n%s", err, &out)
		}
	})
}

func TestCheck_EmptySelectionIsInconclusive(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		endpoints := "--endpoints=" + etcdtest.StartWithThousandKeys(t).URLs()[0]
		backup := writeSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
		empty := etcdtest.TempSnapshot(t, "empty.db", etcdtest.Database{})
		for _, method := range methods {
			runCheck(t, endpoints, "--prefix=/registry/nodes/", "-ojson", method).expectFacts(t, 3, "no_keys_selected")
		}
		for name, args := range map[string][]string{
			"prefix in one file":  {endpoints, "--prefix=/registry/nodes/", backup},
			"prefix in two files": {"--prefix=/registry/nodes/", backup, copyFile(t, backup)},
			"one empty file":      {endpoints, empty},
			"two empty files":     {empty, copyFile(t, empty)},
		} {
			t.Log(name)
			runCheckSnapshot(t, args...).expect(t, cli.ExitInconclusive)
		}
	})
}

// A full check of a cluster without keys is not an empty comparison: it shows
// that no member has a key, and it compares revisions, leases and member lists.
func TestCheck_EmptyClusterPassesWithNote(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		run := runCheck(t, "--endpoints="+etcdtest.Start(t, 3, 1).URLs()[0], "--output=json")
		run.expectFacts(t, 0, "empty_cluster")
		run.expect(t, 0, "leases, member lists, users and roles also match")
	})
}

// kubeasz makes etcd also listen on http://127.0.0.1, while the member list has
// https URLs. The TLS flags must apply to the listed members even though
// --endpoints is plaintext.
func TestCheck_UsesTLSFlagsForMembersDiscoveredOverPlaintext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ca := testutil.NewCA(t.TempDir())
		c, clientCert := etcdtest.StartTLS(t, 3, 5, ca), ca.Issue("client")
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) { m.RangeFunc = etcdtest.ServeThousandKeys() })
		}

		// Relay a plaintext port to the first member.
		listener := etcdtest.Listen(t, "tcp", "127.0.0.1:0")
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
					conn, err := etcdtest.Dial(t.Context(), "tcp", c.Members[0].Addr())
					if err != nil {
						return
					}
					server := tls.Client(conn, tlsConfig)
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
	})
}
