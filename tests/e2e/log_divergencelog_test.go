package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// TestLog_NamesEachDamagedKeyOnce lets two scans find the same 5,000 keys. Each
// key must get one short line, which is the same on stdout and over HTTP.
func TestLog_NamesEachDamagedKeyOnce(t *testing.T) {
	t.Parallel()
	const numKeys, maxLineBytes = 5000, 1 << 10
	c := startDivergentCluster(t, numKeys)
	// The short interval starts the second scan right after the first.
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true,
		Flags: []string{"--scan-interval=1s"}})
	waitForScans(t, p, 2)
	harness.Eventually(t, "all keys to be attributed", func() bool {
		return harness.SumMetric(t, p, "parallax_member_divergent_keys") == numKeys
	})
	// The shutdown waits only briefly for lines that have not been printed yet.
	harness.Eventually(t, "all findings to be printed", func() bool { return numAttributedFindings(p) >= numKeys })
	served := harness.HTTPGet(t, p.AdminURL+"/v1/log", nil)
	require.NoError(t, p.Close())

	var printed []byte
	longest := 0
	for _, r := range p.Records() {
		printed = append(append(printed, r.Raw...), '\n')
		longest = max(longest, len(r.Raw)+1)
	}
	t.Logf("%d lines, %d bytes, longest line: %d bytes", len(p.Records()), len(printed), longest)
	if longest >= maxLineBytes {
		t.Errorf("want lines below %d bytes", maxLineBytes)
	}
	if !bytes.Equal(printed, served) {
		t.Errorf("stdout differs from the %d bytes of /v1/log", len(served))
	}
	if n := numAttributedFindings(p); n != numKeys {
		t.Errorf("got %d findings, want one for each of %d keys", n, numKeys)
	}
	logged := p.DivergentKeys()
	for i := range numKeys {
		if e := logged[divergentKey(i)]; e.Kind != divergence.ChangedKey ||
			e.DivergentMemberNames() != c.Members[1].Name {
			t.Fatalf("want %s to be changed on %s, got: %v", divergentKey(i), c.Members[1].Name, e)
		}
	}
}

// assertOneTypePerField checks the JSON lines of stdout and stderr together. A log collector puts
// both in one index, which rejects a line if a field has had another type before.
func assertOneTypePerField(t *testing.T, p *parallax.Process) {
	t.Helper()
	types := make(map[string]string) // by path, such as ".clients[].address"
	var visit func(path string, value any)
	visit = func(path string, value any) {
		if value == nil {
			return
		}
		got := fmt.Sprintf("%T", value)
		if earlier, ok := types[path]; ok {
			require.Equal(t, earlier, got, "the type of %s", path)
		}
		types[path] = got

		switch value := value.(type) {
		case map[string]any:
			for name, field := range value {
				visit(path+"."+name, field)
			}
		case []any:
			for _, element := range value {
				visit(path+"[]", element)
			}
		}
	}

	lines := bytes.Split(p.Log(), []byte("\n"))
	lines = lines[:len(lines)-1] // the rest is empty, or is still being written
	for _, r := range p.Records() {
		lines = append(lines, r.Raw)
	}
	for _, line := range lines {
		var value any
		require.NoError(t, json.Unmarshal(line, &value), "%s", line)
		visit("", value)
	}
}

// waitForScans waits until p has ended n scans in total.
// It fails the test only if they stop making progress.
func waitForScans(t *testing.T, p *parallax.Process, n float64) {
	t.Helper()
	// Scraping is not cheap while there are many findings.
	tick := time.NewTicker(250 * time.Millisecond)
	defer tick.Stop()
	for passes, reads := 0.0, 0.0; passes < n; {
		before := reads
		harness.Eventually(t, "the scan to advance", func() bool {
			<-tick.C
			m := harness.Metrics(t, p)
			passes = parallax.Sum(m, "parallax_scan_passes_total")
			reads = parallax.Sum(m, parallax.MemberRequestsMetric, parallax.ScanLabel, parallax.OKLabel)
			return passes >= n || reads > before
		})
	}
}

// numAttributedFindings counts the printed findings that name a divergent member.
// If a healthy member times out, a finding without a majority precedes one of them.
func numAttributedFindings(p *parallax.Process) (n int) {
	for _, r := range p.Records() {
		if len(r.Decode().Divergent) > 0 {
			n++
		}
	}
	return n
}

// TestLog_NamesAllKeysOfFailedTransaction loses 100 keys in one transaction.
func TestLog_NamesAllKeysOfFailedTransaction(t *testing.T) {
	t.Parallel()
	const numKeys = 100
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	populateKeys(t, c, "/k/", 1, 1)
	divergent := c.Members[0]
	// With the wait for a majority, Parallax would refuse the transaction.
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{noWaitFlag}, Race: true})
	harness.Eventually(t, "the scan to finish", func() bool { return hasVerifiedAllKeys(t, p) })
	loseKeys(t, connectToMember(t, p, divergent), numKeys)
	for i := range numKeys {
		assertKeyReported(t, p, numberedKey("/lost/", i), divergence.MissingKey, divergent)
	}
	if n := len(p.DivergentKeys()); n != numKeys {
		t.Errorf("the log names %d keys, want %d", n, numKeys)
	}
}

// loseKeys uses etcd issue 18667 to write n numbered keys below /lost/ on all
// members except the one that serves client.
func loseKeys(t *testing.T, client *clientv3.Client, n int) {
	t.Helper()
	var ops []clientv3.Op
	for i := range n {
		ops = append(ops, clientv3.OpPut(numberedKey("/lost/", i), "v"))
	}
	ops = append(ops, clientv3.OpGet("a", clientv3.WithRev(1_000_000)))
	if _, err := client.Txn(t.Context()).Then(ops...).Commit(); !errors.Is(err, rpctypes.ErrFutureRev) {
		t.Fatalf("the transaction returned %v, want %v", err, rpctypes.ErrFutureRev)
	}
}

// TestLog_FollowerMissesNoIncidentAcrossRestarts suspends the script from the
// guide for the whole life of the instance that opens an incident. Only the state
// directory can then carry the incident to the instance that the script reads next.
func TestLog_FollowerMissesNoIncidentAcrossRestarts(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	stateDir := t.TempDir()
	options := parallax.Options{Endpoints: c.Endpoints(), IP: ip, NoClientListener: true,
		Flags: []string{"--state-dir=" + stateDir}}

	p := parallax.StartT(t, options)
	follower, output := startDocumentedFollower(t, p.AdminURL, t.TempDir())
	require.NoError(t, syscall.Kill(-follower.PID(), syscall.SIGSTOP))
	require.NoError(t, p.Kill())
	require.NoError(t, p.Close())

	loseKeys(t, c.Members[0].Client(), 1)
	p = parallax.StartT(t, options)
	var incident string
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool {
		incident = e.Incident
		return e.Type == "opened"
	})
	harness.Eventually(t, "the incident to be saved", func() bool {
		saved, _ := os.ReadFile(filepath.Join(stateDir, "incident.json"))
		return strings.Contains(string(saved), incident)
	})
	require.NoError(t, p.Kill())
	require.NoError(t, p.Close())

	parallax.StartT(t, options)
	require.NoError(t, syscall.Kill(-follower.PID(), syscall.SIGCONT))
	harness.Eventually(t, "the script to print two lines", func() bool { return output.Count("\n") >= 2 })
	var first, second struct{ Event, Incident string }
	decoder := json.NewDecoder(strings.NewReader(output.String()))
	require.NoError(t, decoder.Decode(&first))
	require.NoError(t, decoder.Decode(&second))
	assert.Equal(t, "dropped", first.Event, output.String())
	assert.Equal(t, incident, second.Incident, output.String())
}

// TestLog_FollowerActsOncePerIncident runs the script from the guide twice, during an incident
// with many findings.
func TestLog_FollowerActsOncePerIncident(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	loseKeys(t, c.Members[0].Client(), 10)
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	options := parallax.Options{Endpoints: c.Endpoints(), IP: ip, NoClientListener: true}
	p := parallax.StartT(t, options)
	dir, member := t.TempDir(), `"divergent":["`+c.Members[0].Name+`"]`

	follower, first := startDocumentedFollower(t, p.AdminURL, dir)
	harness.Eventually(t, "the script to name the member", func() bool { return first.Count(member) > 0 })
	harness.Eventually(t, "the script to record its line", func() bool {
		handled, _ := os.ReadFile(filepath.Join(dir, "handled.log"))
		return strings.Contains(string(handled), member)
	})
	require.NoError(t, syscall.Kill(-follower.PID(), syscall.SIGSTOP))
	assert.Equal(t, 1, first.Count(member), first.String())

	// Without a state directory, the next instance opens a new incident. The script gets to that
	// incident only after it has read the first incident again.
	_, second := startDocumentedFollower(t, p.AdminURL, dir)
	require.NoError(t, p.Kill())
	require.NoError(t, p.Close())
	parallax.StartT(t, options)
	var replayed, rest string
	harness.Eventually(t, "the script to report the new incident", func() bool {
		replayed, rest, _ = strings.Cut(second.String(), "dropped")
		return strings.Contains(rest, member)
	})
	assert.NotContains(t, replayed, member)
	assert.Equal(t, 1, second.Count(member), second.String())
}

// startDocumentedFollower runs the pipeline from docs/divergence-log.md in its
// own process group in dir, and waits until it has read a line of the log.
func startDocumentedFollower(t *testing.T, adminURL, dir string) (*process.Process, *testutil.LogBuffer) {
	t.Helper()
	testutil.RequireProgram(t, "jq")
	page, err := os.ReadFile("../../docs/divergence-log.md")
	require.NoError(t, err)
	pipeline := regexp.MustCompile(`(?m)^parallax log --follow .*\|(\n  .*)+`).Find(page)
	if pipeline == nil {
		t.Fatal("the guide has no command that follows the log")
	}

	// jq prints nothing for a healthy cluster, so tee shows that the command has
	// connected. The timeout ends it if the test crashes.
	const wrapper = `parallax() { timeout --foreground 10m "$BINARY" "$@" --admin="$ADMIN" | tee "$COPY"; }; `
	copyPath := filepath.Join(t.TempDir(), "log")
	output := new(testutil.LogBuffer)
	follower, err := process.Start(process.Spec{
		Path:   "bash",
		Args:   []string{"-c", `cd "$1"; ` + wrapper + string(pipeline), "bash", dir},
		Env:    []string{"BINARY=" + harness.ParallaxPath(t), "ADMIN=" + adminURL, "COPY=" + copyPath},
		Stdout: output,
		Stderr: t.Output(),
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, errors.Join(syscall.Kill(-follower.PID(), syscall.SIGKILL), follower.Kill()))
	})
	harness.Eventually(t, "the script to connect", func() bool {
		lines, _ := os.ReadFile(copyPath)
		return len(lines) > 0
	})
	return follower, output
}

// TestStatus_ReflectsPrecedingWrites requests the status right after 20 writes.
func TestStatus_ReflectsPrecedingWrites(t *testing.T) {
	t.Parallel()
	const numWrites, numRoundsInARow = 20, 3
	env := harness.Start(t, harness.Options{})
	p := env.Parallax
	client := harness.Connect(t, p.ClientURL)

	// A member that responds slowly is shown with the revision of its last probe,
	// so one round may fail. Probes alone do not make several in a row succeed.
	numCurrent := 0
	harness.Eventually(t, "current revisions in consecutive rounds", func() bool {
		var revision int64
		for i := range numWrites {
			resp, err := client.Put(t.Context(), numberedKey("/k/", i), "v")
			require.NoError(t, err)
			revision = resp.Header.Revision
		}
		require.NoError(t, env.Cluster.WaitApplied(t.Context()))
		r, _ := harness.RunReport(t, "status", "--admin="+p.AdminURL)
		if traffic := r.Monitoring.Traffic; traffic.RelayedCalls == 0 || len(r.Members) != 3 {
			t.Fatalf("got traffic %+v and %d members after %d writes", traffic, len(r.Members), numWrites)
		}
		numCurrent++
		for _, m := range r.Members {
			if m.Revision != revision {
				t.Logf("%s is shown at revision %d instead of %d", m.Name, m.Revision, revision)
				numCurrent = 0
			}
		}
		return numCurrent == numRoundsInARow
	})
}

// TestCounts_AgreeAcrossOutputs loses two keys and then writes four, which differ
// only in their revisions. Every output must count two keys.
func TestCounts_AgreeAcrossOutputs(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	loseKeys(t, c.Members[0].Client(), 2)
	for i := range 4 {
		_, err := c.Put(t.Context(), numberedKey("/later/", i), "v")
		require.NoError(t, err)
	}
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool { return e.Kind == divergence.KeyRevisionMismatch })
	for i := range 2 {
		assertKeyReported(t, p, numberedKey("/lost/", i), divergence.MissingKey, c.Members[0])
	}
	waitForMonitorPolls(t, p)

	for source, n := range map[string]int{
		"the log":             len(p.DivergentKeys()),
		"the status":          int(harness.StatusReport(t, p).DifferenceCounts.TotalKeys()),
		"the members' metric": int(harness.SumMetric(t, p, "parallax_member_divergent_keys")),
	} {
		if n != 2 {
			t.Errorf("%s counts %d keys, want 2", source, n)
		}
	}
	if r, _ := harness.RunReport(t, "check", endpointsFlag(c)); !strings.Contains(r.Summary, " 2 of 6 keys") {
		t.Errorf("check does not count 2 of 6 keys: %s", r.Summary)
	}
}
