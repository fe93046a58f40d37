package docs

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// The tests in this file run the runbook's state-changing commands in the
// situation that each is meant for, and check that it has the intended effect.

// newRunnerWithCluster starts a cluster with some keys and returns a runner for
// it. The last member is the target.
func newRunnerWithCluster(t *testing.T, opts cluster.Options) *docRunner {
	t.Helper()
	r := &docRunner{T: t, testEnv: newEnv(t)}
	t.Cleanup(r.stopServer)
	r.plainCluster = cluster.StartT(t, opts)
	r.target = r.plainCluster.Members[len(r.plainCluster.Members)-1]
	for i := range 40 {
		_, err := r.plainCluster.Put(t.Context(), configMapKey(i), "right")
		require.NoError(t, err)
	}
	return r
}

func configMapKey(i int) string { return fmt.Sprintf("/registry/configmaps/default/c%d", i) }

// corruptMember changes the value of one key in the database of m.
func (r *docRunner) corruptMember(m *cluster.Member) {
	r.Helper()
	r.isDivergent = true
	harness.EditDB(r.T, r.plainCluster, m, func(db string) error {
		return fault.ChangeValue(db, configMapKey(3), "wrong")
	})
}

// runbookSection returns the commands in the section of the runbook that has
// the given topic.
func runbookSection(t *testing.T, topic string) (commands []docCommand) {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(repoRoot, "docs/runbook.md"))
	require.NoError(t, err)
	preceding, rest, found := strings.Cut(string(source), `<a id="`+topic+`">`)
	text, _, _ := strings.Cut(rest, `<a id="`)
	if !found {
		t.Fatalf("the runbook has no topic %s", topic)
	}

	firstLine := 1 + strings.Count(preceding, "\n")
	for _, c := range parseCommands(t, "docs/runbook.md") {
		if c.line >= firstLine && c.line < firstLine+strings.Count(text, "\n") {
			commands = append(commands, c)
		}
	}
	return commands
}

// runbookCommand returns the first command in a section of the runbook that
// contains substring.
func (r *docRunner) runbookCommand(topic, substring string) string {
	r.Helper()
	commands := runbookSection(r.T, topic)
	i := slices.IndexFunc(commands, func(c docCommand) bool { return strings.Contains(c.text, substring) })
	if i < 0 {
		r.Fatalf("runbook section %s has no command with %s", topic, substring)
	}
	return strings.TrimSpace(commands[i].text)
}

func (r *docRunner) runRunbookCommand(topic, substring string) {
	r.Helper()
	r.runCommand(r.runbookCommand(topic, substring))
}

// assertClusterHealthy checks that the member list has the expected size and no
// learners, that the cluster accepts writes, and that every member has the
// correct value for the key that corruptMember changes.
func (r *docRunner) assertClusterHealthy() {
	r.Helper()
	list, err := r.plainCluster.Client().MemberList(r.Context())
	require.NoError(r.T, err)
	for _, m := range list.Members {
		if m.IsLearner || len(list.Members) != len(r.plainCluster.Members) {
			r.Errorf("unexpected member list: %v", list.Members)
		}
	}
	if _, err := r.plainCluster.Put(r.Context(), "/after", "v"); err != nil {
		r.Error(err)
	}
	for _, m := range r.plainCluster.Members {
		got, err := m.Client().Get(r.Context(), configMapKey(3), clientv3.WithSerializable())
		require.NoError(r.T, err, m.Name)
		require.Len(r.T, got.Kvs, 1, m.Name)
		assert.Equal(r.T, "right", string(got.Kvs[0].Value), m.Name)
	}
}

// waitForCorruptAlarm waits until etcd's own check has raised the CORRUPT alarm
// and writes fail.
func (r *docRunner) waitForCorruptAlarm() {
	r.Helper()
	harness.Eventually(r.T, "the alarm", func() bool {
		_, err := r.plainCluster.Members[0].Client().Put(r.Context(), "/while", "v")
		return errors.Is(err, rpctypes.ErrCorrupt)
	})
}

// TestRunbook_DisarmsAlarmCausedByOldRevisions tests the procedure for a
// CORRUPT alarm that is raised after the divergent key has been overwritten,
// because etcd's hash still covers its old revisions.
func TestRunbook_DisarmsAlarmCausedByOldRevisions(t *testing.T) {
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			// The long timeout avoids elections on a busy machine, because only the leader runs etcd's check.
			r := newRunnerWithCluster(t, cluster.Options{Version: version, ElectionTimeout: 3 * time.Second})
			r.corruptMember(r.target)
			for _, k := range []string{configMapKey(3), configMapKey(4)} {
				_, err := r.plainCluster.Put(t.Context(), k, "right")
				require.NoError(r.T, err)
			}

			leader := r.leader()
			leader.Flags = append(leader.Flags, cluster.CorruptCheckFlag(version, time.Second))
			require.NoError(r.T, leader.Restart(t.Context()))
			require.NoError(r.T, r.plainCluster.MoveLeader(t.Context(), leader))
			r.waitForCorruptAlarm()

			r.setRunbookVariables()
			r.runToCompletion("parallax check --endpoints $ALL -o json | tee report.json")
			r.runToCompletion(`grep -q changed_history report.json && ! grep 'repair remove' report.json || exit 2`)

			// A check during the command would raise the alarm again. Only this member
			// runs checks, and only while it is the leader.
			require.NoError(r.T, r.plainCluster.MoveLeader(t.Context(), r.plainCluster.OtherMembers(leader)[0]))
			r.runRunbookCommand("alarm", "alarm disarm &&")
			waitForPeriodicChecks(t, r.plainCluster, leader, 2)
			r.assertClusterHealthy()
		})
	}
}

// TestRunbook_HealsKeyThatIsOnlyInIndex tests the procedure for etcd issue 22376.
func TestRunbook_HealsKeyThatIsOnlyInIndex(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	require.NoError(r.T, fault.ReproduceIssue22376(t.Context(), r.plainCluster.Client(), configMapKey(3)))
	r.setRunbookVariables()
	r.runToCompletion("(parallax check --endpoints $ALL || true) | grep " + configMapKey(3))

	example := strings.NewReplacer("DAMAGED_KEY", configMapKey(3), "VALUE_PATH", " <(printf right)")
	r.runCommand(example.Replace(r.runbookCommand("index", " put ")))
	r.runToCompletion("parallax check --endpoints $ALL")

	// After the compaction, a watch that replays the put cannot reach the lost record.
	client := r.plainCluster.Client()
	healed, err := client.Get(t.Context(), configMapKey(3))
	require.NoError(r.T, err)
	_, err = client.Compact(t.Context(), healed.Header.Revision)
	require.NoError(r.T, err)
	require.NoError(r.T, r.plainCluster.WaitApplied(t.Context()))
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	resp := <-client.Watch(ctx, configMapKey(3), clientv3.WithRev(healed.Header.Revision), clientv3.WithPrevKV())
	if len(resp.Events) != 1 {
		t.Errorf("the watch received %d events, want the put: %v", len(resp.Events), resp.Err())
	}
	r.assertClusterHealthy()
}

// TestRunbook_RecoversFromNoSpaceAlarm tests the procedure for a cluster that
// rejects writes because it has exceeded its storage quota.
func TestRunbook_RecoversFromNoSpaceAlarm(t *testing.T) {
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			r := newRunnerWithCluster(t,
				cluster.Options{Version: version, ExtraFlags: []string{"--quota-backend-bytes=4194304"}})
			large := strings.Repeat("v", 100<<10)
			harness.Eventually(t, "the alarm", func() bool {
				_, err := r.plainCluster.Client().Put(t.Context(), "/large", large)
				return errors.Is(err, rpctypes.ErrNoSpace)
			})

			r.setRunbookVariables()
			for _, c := range runbookSection(t, "nospace") {
				if !strings.Contains(c.text, " defrag") {
					r.runCommand(c.text)
					continue
				}
				for _, r.target = range r.plainCluster.Members {
					// Each member compacts in the background, and has no space to free until then.
					harness.Eventually(t, r.target.Name+" to finish the compaction", func() bool {
						return countInLog(t, r.target, "finished scheduled compaction") > 0
					})
					r.runCommand(c.text)
				}
			}
			for range 5 { // the alarm must not return
				_, err := r.plainCluster.Put(t.Context(), "/large", large)
				require.NoError(t, err)
			}
			r.assertClusterHealthy()
		})
	}
}

// TestRunbook_RemovesZombieMember tests the procedure for a removed member that
// an old etcd bug has brought back into the member list. The runbook says to
// remove it again, except on etcd 3.6, where that crashes members.
func TestRunbook_RemovesZombieMember(t *testing.T) {
	for _, version := range []string{binary.Etcd36, binary.Etcd37} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			r := newRunnerWithCluster(t, cluster.Options{Version: version})
			require.NoError(r.T, r.plainCluster.StopAll())
			for _, m := range r.plainCluster.Members {
				require.NoError(r.T, fault.AddZombieMember(m.DBPath()))
			}
			require.NoError(r.T, r.plainCluster.StartAll(t.Context()))

			if version == binary.Etcd36 {
				var err error
				defer func() { t.Logf("the last MemberRemove returned: %v", err) }()
				harness.Eventually(t, "a member to crash", func() bool {
					// etcd has no timeout for membership changes. It never answers if an election
					// drops the proposal, or if the leader crashes before it announces the commit.
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					_, err = r.plainCluster.Client().MemberRemove(ctx, fault.ZombieMemberID)
					return slices.ContainsFunc(r.plainCluster.Members, func(m *cluster.Member) bool {
						return !m.Running()
					})
				})
				return
			}

			r.setRunbookVariables()
			r.target.ID = fault.ZombieMemberID // substituted for the placeholder ID
			r.runRunbookCommand("membership", "member remove")
			r.assertClusterHealthy()
		})
	}
}

// TestRunbook_IdentifiesRebootstrappedMember wipes a member, whose
// configuration then makes it bootstrap a new cluster. "parallax check" must
// report that, and the runbook's command for listing members must work.
func TestRunbook_IdentifiesRebootstrappedMember(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	require.NoError(r.T, r.target.Kill())
	require.NoError(r.T, os.RemoveAll(r.target.DataDir))
	initialCluster := "--initial-cluster=" + r.target.Name + "=" + r.target.PeerURL
	r.target.Flags = []string{initialCluster, "--initial-cluster-state=new", "--initial-cluster-token=anew"}
	require.NoError(r.T, r.target.Launch(t.Context()))

	harness.Eventually(t, "check to report the foreign member", func() bool {
		endpoints := strings.Join(r.plainCluster.Endpoints(), ",")
		out, _ := harness.RunParallax(t, "check", "--wait=1s", "--endpoints="+endpoints)
		return strings.Contains(out, "belongs to cluster")
	})
	r.setRunbookVariables()
	r.runRunbookCommand("foreign-cluster", "member list")
	r.runRunbookCommand("foreign-cluster", "snapshot save")
}

// repairTarget runs the two repair commands of a section with --manual, and
// starts the target when asked to. The target must be stopped. Its old data is
// left in "member.old" in its data directory.
func (r *docRunner) repairTarget(topic string) {
	r.Helper()
	const flags = " --manual --member NAME --yes --repair-dir repair"
	r.runCommand(r.runbookCommand(topic, "repair remove") + flags + " --peer-urls PEER_URL")

	rejoin := r.shellCommand(r.Context(), r.substitute(r.runbookCommand(topic, "repair rejoin")+flags+" 2>&1"))
	output, err := rejoin.StdoutPipe()
	require.NoError(r.T, err)
	require.NoError(r.T, rejoin.Start())
	r.target.ID, r.target.Flags = 0, nil
	for lines := bufio.NewScanner(output); lines.Scan(); {
		line := strings.TrimSpace(lines.Text())
		r.Log(line)
		if strings.HasPrefix(line, "--") {
			r.target.Flags = append(r.target.Flags, line)
		}
		if line == "--initial-cluster-state=existing" {
			require.NoError(r.T, os.Rename(r.target.DataDir+"/member", r.target.DataDir+"/member.old"))
			require.NoError(r.T, r.target.Launch(r.Context()))
		}
	}
	require.NoError(r.T, rejoin.Wait())
	require.NoError(r.T, r.plainCluster.WaitReady(r.Context()))
}

// TestRunbook_RepairsWhileAnotherMemberIsDown breaks a tie with the data of a
// member that is down, replaces the divergent leader, and recovers its value.
func TestRunbook_RepairsWhileAnotherMemberIsDown(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	good, down, divergent := r.plainCluster.Members[0], r.plainCluster.Members[1], r.target
	r.corruptMember(divergent)
	require.NoError(r.T, r.plainCluster.MoveLeader(t.Context(), divergent))
	require.NoError(r.T, r.plainCluster.WaitApplied(t.Context()))
	require.NoError(r.T, down.Stop())
	r.setRunbookVariables()

	r.target = down
	copyData := r.substitute(r.runbookCommand("member-down", "cp -a"))
	r.runToCompletion(strings.ReplaceAll(copyData, "DATA_DIR", down.DataDir))
	r.runToCompletion(r.substitute(r.runbookCommand("member-down", "check-snapshot")) + " | tee tie.txt")
	r.runToCompletion(fmt.Sprintf(`tr -s '\n ' ' ' <tie.txt | grep 'matches %s, but differs from %s'`,
		good.Name, divergent.Name))

	require.NoError(r.T, divergent.Stop())
	require.NoError(r.T, down.Start(t.Context()))
	r.target = divergent
	r.repairTarget("member-down")
	r.assertClusterHealthy()

	example := strings.NewReplacer("FILE", divergent.DataDir+"/member.old", "KEPT_NAME", good.Name,
		"/config/limits", configMapKey(3))
	r.runToCompletion(example.Replace(r.runbookCommand("lost-writes", "--file")) + " --endpoints=$ALL")
	r.runToCompletion(example.Replace(r.runbookCommand("lost-writes", "jq -r")) + " | grep -x wrong")
}

// TestRunbook_ListsSavedKeysThatTableOmits removes a member that has missed a compaction, so that Events
// fill the table. It then follows the hint below the table.
func TestRunbook_ListsSavedKeysThatTableOmits(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	keys := []string{
		"/registry/leases/kube-system/lock", "/registry/masterleases/a", "/registry/leases.example.com/a",
		"/registry/persistentvolumeclaims/default/data",
		"/z\x00\x1b[2J\x7f\u009b\u202e\r\n/registry/events/a", "/z\x9b",
	}
	for i := range 20 {
		keys = append(keys, fmt.Sprint("/registry/events/default/e", i))
	}
	putKeys := func(value string) (revision int64) {
		for _, key := range keys {
			var err error
			revision, err = r.plainCluster.Put(t.Context(), key, value)
			require.NoError(t, err)
		}
		return revision
	}
	putKeys("first")
	putKeys("second")
	require.NoError(t, r.plainCluster.WaitApplied(t.Context()))
	require.NoError(t, r.target.Stop())
	require.NoError(t, r.plainCluster.WaitReady(t.Context()))
	revision := putKeys("third")
	for _, m := range r.plainCluster.Members[:2] {
		// Only the member that receives the request waits for its compaction, so each needs a request.
		_, err := m.Client().Compact(t.Context(), revision, clientv3.WithCompactPhysical())
		require.NoError(t, err)
		revision, err = r.plainCluster.Put(t.Context(), "/new", "value")
		require.NoError(t, err)
	}
	r.setRunbookVariables()

	run := func(command string) string {
		out, err := r.shellCommand(t.Context(), command).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	out := run(r.substitute("parallax repair remove --manual --member NAME --yes --repair-dir repair " +
		"--data-dir /var/lib/etcd --endpoints=$ALL"))
	require.NotContains(t, out, "persistentvolumeclaims")
	hint := regexp.MustCompile(`Only 20 of 26 keys are shown .*"(parallax .*)"`).FindStringSubmatch(out)
	require.NotNil(t, hint, out)
	list := regexp.MustCompile(`jq -ac .*\n.*`).FindString(run(hint[1]))
	require.NotEmpty(t, list)

	want := `{"key":"/registry/leases.example.com/a","confirmed":false}
{"key":"/registry/persistentvolumeclaims/default/data","confirmed":false}
{"key":"/z\u0000\u001b[2J\u007f\u009b\u202e\r\n/registry/events/a","confirmed":false}
{"key":"/z\ufffd","confirmed":false}
`
	assert.Equal(t, want, run("export LC_ALL=C; cp repair/*/lost-writes-*.jsonl lost.jsonl\n"+list))
}

// TestRunbook_RecoversFromLostQuorum rebuilds a cluster from one of its three
// members.
func TestRunbook_RecoversFromLostQuorum(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	require.NoError(r.T, r.plainCluster.WaitApplied(t.Context()))
	require.NoError(r.T, r.plainCluster.StopAll())
	survivor := r.plainCluster.Members[0]
	survivor.Flags = []string{"--force-new-cluster"}
	require.NoError(r.T, survivor.Start(t.Context()))
	survivor.Flags = nil
	require.NoError(r.T, survivor.Restart(t.Context()))

	r.setRunbookVariables()
	for _, r.target = range r.plainCluster.OtherMembers(survivor) {
		r.repairTarget("quorum-lost")
	}
	r.assertClusterHealthy()
}

// TestRunbook_KeepsDivergentLeaseAlive tests the command that renews a lease
// that is missing on one member. If the lease expired, its keys would remain on
// that member.
func TestRunbook_KeepsDivergentLeaseAlive(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{})
	lease, err := r.plainCluster.Client().Grant(t.Context(), 60)
	require.NoError(r.T, err)
	harness.EditDB(t, r.plainCluster, r.target, func(db string) error {
		return fault.DeleteLease(db, int64(lease.ID))
	})
	remainingTTL := func() int64 {
		ttl, err := r.plainCluster.Client().TimeToLive(t.Context(), lease.ID)
		require.NoError(r.T, err)
		return ttl.TTL
	}
	harness.Eventually(t, "the lease's TTL to decrease", func() bool { return remainingTTL() < 57 })

	r.setRunbookVariables()
	r.target.ID = uint64(lease.ID) // substituted for the placeholder ID
	startedAt := time.Now()
	r.runRunbookCommand("lease", "keep-alive")
	if ttl := remainingTTL(); float64(ttl)+time.Since(startedAt).Seconds() < 58 {
		t.Errorf("the lease expires in %d s, so it was not renewed", ttl)
	}
}

// TestRunbook_StopKeepsOriginalManifests runs the commands that stop etcd and
// kube-apiserver on a kubeadm node, in a scratch directory.
func TestRunbook_StopKeepsOriginalManifests(t *testing.T) {
	t.Parallel()
	script := "crictl() { :; }\n"
	for _, c := range runbookSection(t, "stop") {
		if script += c.text; strings.HasPrefix(c.text, "crictl pods ") {
			break // the remaining commands start the Pods again
		}
	}

	for name, files := range map[string]fstest.MapFS{
		"without a repair": {"manifests/etcd.yaml": {Data: []byte("original")}},
		"after repair undo": {
			"manifests/etcd.yaml":       {Data: []byte("temporary copy")},
			"parallax-repair/etcd.yaml": {Data: []byte("original")},
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			files["manifests/kube-apiserver.yaml"] = &fstest.MapFile{Data: []byte("original")}
			require.NoError(t, os.CopyFS(dir, files))
			r := &docRunner{T: t, testEnv: &testEnv{dir: dir}}
			r.runToCompletion(strings.ReplaceAll(script, "/etc/kubernetes", "."))

			for _, manifest := range []string{"etcd.yaml", "kube-apiserver.yaml"} {
				assert.NoFileExists(t, filepath.Join(dir, "manifests", manifest))
				saved, err := os.ReadFile(filepath.Join(dir, "parallax-repair", manifest))
				require.NoError(t, err)
				assert.Equal(t, "original", string(saved), manifest)
			}
		})
	}
}

// setRunbookVariables sets the shell variables that the runbook's shell section
// tells readers to define.
func (r *docRunner) setRunbookVariables() {
	r.variables = "ALL=" + strings.Join(r.plainCluster.Endpoints(), ",") +
		" KEEP=" + r.plainCluster.Endpoints()[0] + "\n"
}
