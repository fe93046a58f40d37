package security

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// serveHostileMetrics relays address to a real member, except that respond answers the
// requests for /metrics. It returns the number of those requests.
func serveHostileMetrics(t *testing.T, address string, m *cluster.Member, respond func(io.Writer)) *atomic.Int64 {
	t.Helper()
	listener := etcdtest.Listen(t, "tcp", address)
	var numRequests atomic.Int64
	var server sync.WaitGroup
	handle := func(conn net.Conn) {
		defer conn.Close()
		const request = "GET /metrics"
		reader := bufio.NewReader(conn)
		if start, _ := reader.Peek(len(request)); string(start) != request {
			relay(conn, reader, strings.TrimPrefix(m.ClientURL, "http://"))
			return
		}
		numRequests.Add(1)
		respond(conn)
	}
	server.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			server.Go(func() { handle(conn) })
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		server.Wait()
	})
	return &numRequests
}

// endlessHeader gives up after 256 MiB, so that a failing test cannot exhaust the memory.
func endlessHeader(w io.Writer) {
	_, err := io.WriteString(w, "HTTP/1.1 200 OK\r\nX-Endless: ")
	chunk := bytes.Repeat([]byte("x"), 1<<20)
	for i := 0; i < 256 && err == nil; i++ {
		_, err = w.Write(chunk)
	}
}

// tinySeries returns a function that sends 8 MB of lines. The format has a verb for a number.
func tinySeries(format string) func(io.Writer) {
	return func(w io.Writer) {
		var body []byte
		for i := 0; len(body) < 8_000_000; i++ {
			body = fmt.Appendf(body, format, i)
		}
		_, _ = fmt.Fprintf(w, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
	}
}

func TestHostileMember_CannotExhaustMemory(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	const (
		hostileAddress = "127.0.0.1:22379"
		maxMemoryMiB   = 64
	)
	c := cluster.StartT(t, cluster.Options{Prepare: func(m *cluster.Member) error {
		if m.Name == "m3" {
			m.Flags = []string{"--advertise-client-urls=http://" + hostileAddress}
		}
		return nil
	}})
	// A check reads the members' metrics once it has found a divergence.
	_, err := c.Put(t.Context(), "/key", "right")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))
	harness.EditDB(t, c, c.Members[1], func(path string) error { return fault.ChangeValue(path, "/key", "wrong") })

	for name, respond := range map[string]func(io.Writer){
		"endless header":    endlessHeader,
		"many metrics":      tinySeries("m%x 1\n"),
		"many known series": tinySeries("etcd_network_snapshot_receive_success{From=\"%x\"} 1\n"),
	} {
		t.Run(name, func(t *testing.T) {
			numRequests := serveHostileMetrics(t, hostileAddress, c.Members[2], respond)
			var out testutil.LogBuffer
			p, err := process.Start(process.Spec{
				Path: harness.ParallaxPath(t), Stdout: &out, Stderr: &out,
				Args: []string{
					"check", "--endpoints=" + c.Members[0].ClientURL, fmt.Sprintf("--max-memory=%dMiB", maxMemoryMiB),
				},
			})
			require.NoError(t, err)
			defer func() { require.NoError(t, p.Kill()) }()

			// The peak that wait(2) reports would include this process, which has forked it.
			var peakMiB int64
			harness.Eventually(t, "the check to end", func() bool {
				memory, _ := process.ReadMemory(p.PID())
				peakMiB = max(peakMiB, memory.Peak>>20)
				return !p.Running()
			})
			t.Logf("peak memory: %d MiB", peakMiB)
			if p.ExitCode() != 1 || numRequests.Load() == 0 {
				t.Errorf("%s after %d requests for /metrics:\n%s", p.State(), numRequests.Load(), out.String())
			}
			if peakMiB > maxMemoryMiB {
				t.Errorf("the check used %d MiB, want at most %d", peakMiB, maxMemoryMiB)
			}
		})
	}
}

// editMembers changes the members in a snapshot file, and corrects its checksum.
func editMembers(t *testing.T, path string, edit func(n int, member map[string]any)) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(path, int64(len(content)-sha256.Size)))
	db, err := bolt.Open(path, 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, errors.Join(db.Update(func(tx *bolt.Tx) error {
		bucket, edited := tx.Bucket([]byte("members")), make(map[string][]byte)
		cursor := bucket.Cursor()
		for id, value := cursor.First(); id != nil; id, value = cursor.Next() {
			var member map[string]any
			decoder := json.NewDecoder(bytes.NewReader(value))
			decoder.UseNumber()
			require.NoError(t, decoder.Decode(&member))
			edit(len(edited), member)
			edited[string(id)], err = json.Marshal(member)
			require.NoError(t, err)
		}
		for id, value := range edited {
			require.NoError(t, bucket.Put([]byte(id), value))
		}
		return nil
	}), db.Close()))

	content, err = os.ReadFile(path)
	sum := sha256.Sum256(content)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(path, append(content, sum[:]...), 0o600))
}

func TestHostileBackup_InjectsNoCommands(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	bash := testutil.RequireProgram(t, "bash")
	c := cluster.StartT(t, cluster.Options{})
	original := filepath.Join(t.TempDir(), "original.db")
	_, err := c.Put(t.Context(), "/key", "value")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))
	require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), original))
	for _, m := range c.Members {
		require.NoError(t, m.Kill())
	}
	content, err := os.ReadFile(original)
	require.NoError(t, err)

	// Each payload creates a file unless it is quoted, and is valid in the host of a URL.
	payloads := []string{`$(>injected)`, `';>injected;'`, `";>injected;"`}
	for name, edit := range map[string]func(int, map[string]any){
		"names": func(n int, m map[string]any) { m["name"] = "m" + payloads[n] },
		"names with control characters": func(n int, m map[string]any) {
			m["name"] = fmt.Sprint("m", n, "\n>injected\n\x1b[2J")
		},
		"URLs": func(n int, m map[string]any) {
			m["peerURLs"] = []string{"http://m" + payloads[n] + ":2380"}
			m["clientURLs"] = []string{"http://m" + payloads[n] + ":2379"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			backup := testutil.WriteFile(t, "backup.db", string(content))
			editMembers(t, backup, edit)
			args := []string{
				"check-snapshot", backup, "--restore-commands", "--wait=0s", "--endpoints=" + c.Members[0].ClientURL,
			}
			if out, _ := harness.RunParallax(t, args...); strings.Contains(out, "\x1b") ||
				strings.Contains(out, "\n>injected") {
				t.Errorf("the text contains the file's control characters: %q", out)
			}

			// The commands run without privileges, and every program in them succeeds.
			const prelude = "PATH=/nonexistent; command_not_found_handle() { :; }\n"
			r, _ := harness.RunReport(t, args...)
			dir, numHostile := newDir(t, userID), 0
			for _, step := range r.NextSteps {
				cmd := userCommand(t, bash, "-c", prelude+step.Command)
				cmd.Dir = dir
				run(t, cmd)
				if len(readTree(t, dir)) > 0 {
					t.Fatalf("this command has run the file's code: %s", step.Command)
				}
				numHostile += strings.Count(step.Command, "injected")
			}
			if numHostile == 0 {
				t.Errorf("no command uses the file's members: %s\n%v", r.Summary, r.NextSteps)
			}
		})
	}
}
