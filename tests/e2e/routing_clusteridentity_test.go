package e2e

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/linearizability"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// noReconfigCheck is the etcd flag that allows a membership change before the members have been
// connected for five seconds.
const noReconfigCheck = "--strict-reconfig-check=false"

// trackingWriter writes distinct keys, each on a new connection, and records
// the writes that were acknowledged.
type trackingWriter struct {
	*load.Traffic
	acknowledged []string // must not be read until Stop has returned
}

func startTrackingWriter(t *testing.T, prefix string, urls ...string) *trackingWriter {
	w := &trackingWriter{Traffic: load.Start(t.Context())}
	t.Cleanup(w.Stop)
	w.Go(10*time.Millisecond, func(ctx context.Context, n int) error {
		client, err := clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		defer func() { _ = client.Close() }()
		k := numberedKey(prefix, n)
		if _, err = client.Put(ctx, k, "v"); err == nil {
			w.acknowledged = append(w.acknowledged, k)
		}
		return err
	})
	return w
}

// lostWrites stops the writer and returns the keys that were acknowledged but
// are missing from m.
func (w *trackingWriter) lostWrites(t *testing.T, m *cluster.Member) (missing []string) {
	t.Helper()
	w.Stop()
	for _, k := range w.acknowledged {
		got, err := m.Client().Get(t.Context(), k, clientv3.WithCountOnly())
		require.NoError(t, err)
		if got.Count == 0 {
			missing = append(missing, k)
		}
	}
	t.Logf("%d writes were acknowledged, %d failed, and %d are lost", len(w.acknowledged),
		w.Failed.Load(), len(missing))
	return missing
}

// TestRouting_LosesNoWritesDuringMemberChurn pauses a member, wipes one, moves
// one to another address, and restores one on its own, all without changing
// --endpoints. No write that was acknowledged on a new connection may be lost.
// Long-lived connections are tested in tests/robustness.
func TestRouting_LosesNoWritesDuringMemberChurn(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, inRotation)
	}
	writer := startTrackingWriter(t, "/through/", p.ClientURL)

	// Apply each kind of disruption once. tests/robustness applies every
	// kind to every member.
	for n := range 4 {
		err := c.Disrupt(t.Context(), n, func(what string) error {
			t.Log(what)
			return writer.WaitForRequests(t.Context(), 50)
		})
		require.NoError(t, err)
	}
	if lost := writer.lostWrites(t, c.Members[0]); len(lost) > 0 {
		t.Errorf("writes acknowledged through Parallax are lost: %v", lost)
	}
}

// TestRouting_AcceptsNewEndpointsAfterMembersMove replaces all members, one at a
// time, with members at new addresses while --endpoints stays unchanged.
// Clients must be served as long as one of the original members remains, and no
// write may be lost. After that, a restart with the new addresses in --endpoints
// must serve clients again.
func TestRouting_AcceptsNewEndpointsAfterMembersMove(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: []string{noReconfigCheck}})
	opts := parallax.Options{Endpoints: c.Endpoints(), Race: true, Flags: []string{"--state-dir=" + t.TempDir()}}
	p := parallax.StartT(t, opts)
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, inRotation)
	}

	w := startTrackingWriter(t, "/acknowledged/", p.ClientURL)
	for n, old := range slices.Clone(c.Members) {
		require.NoError(t, w.WaitForRequests(t.Context(), 30))
		added, err := c.Add(t.Context(), false)
		require.NoError(t, err)
		// If Parallax missed several changes, the member list could lack a majority of the voters that it knows.
		harness.Eventually(t, "the new member to be seen", func() bool {
			return harness.StatusReport(t, p).Member(added.HexID()) != nil
		})
		require.NoError(t, c.Remove(t.Context(), old))
		t.Logf("%d replaced", n+1)
	}

	require.NoError(t, p.Close())
	opts.Endpoints = c.Endpoints()
	p = parallax.StartT(t, opts)
	waitForClientsToBeServed(t, p)
	if lost := w.lostWrites(t, c.Members[0]); len(lost) > 0 {
		t.Errorf("acknowledged writes are lost: %v", lost)
	}
}

// TestRouting_ToleratesDisagreeingInstances runs two instances of Parallax for
// the same clients while one member is divergent and another is wiped. Only the
// first instance compares members. The second has persisted a different cluster
// ID for these addresses, as if the cluster had been replaced while it was
// down. Clients must see a single linearizable cluster, and no member may be
// drained repeatedly.
func TestRouting_ToleratesDisagreeingInstances(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	_, err := c.Put(t.Context(), "/odd", "v")
	require.NoError(t, err)
	divergent := pickFollower(t, c)
	corruptValue(t, c, divergent, "/odd")

	var voters []string
	for n, m := range c.Members {
		voters = append(voters, fmt.Sprintf(`{"id":%d,"addresses":[%q]}`, n+1, m.ClientURL))
	}
	stateDir := t.TempDir()
	pin := fmt.Sprintf(`{"cluster_id":7,"voters":[%s],"revision":1000,"endpoints":["%s"]}`,
		strings.Join(voters, ","), strings.Join(c.Endpoints(), `","`))
	clusterJSON := fmt.Sprintf(`{"pin":%s,"crc32":%d}`, pin, crc32.ChecksumIEEE([]byte(pin)))
	require.NoError(t, os.WriteFile(filepath.Join(stateDir, "cluster.json"), []byte(clusterJSON), 0o600))

	first := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	second := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints(), Race: true,
		Flags: []string{"--shadow=false", "--state-dir=" + stateDir, "--accept-cluster=any"},
	})
	workload, err := linearizability.Start(t.Context(), linearizability.Options{
		Endpoints: []string{first.ClientURL, second.ClientURL}, Prefix: "/linear/",
	})
	require.NoError(t, err)
	defer func() { _ = workload.Close() }()

	waitForRoutingState(t, first, divergent, "divergent")
	waitForRoutingState(t, second, divergent, inRotation)
	waitForLogLine(t, second, "switched to another cluster")

	wiped := c.OtherMembers(divergent)[0]
	wipeAndBootstrap(t, wiped)
	for _, p := range []*parallax.Process{first, second} {
		waitForRoutingState(t, p, wiped, "foreign_cluster")
	}
	goal := workload.NumCompleted() + 300
	harness.Eventually(t, "clients to make progress", func() bool { return workload.NumCompleted() > goal })
	logBeforeReplacement := string(first.Log())
	require.NoError(t, wiped.Kill())
	require.NoError(t, c.Replace(t.Context(), wiped, false))

	report := workload.Stop()
	t.Log(report)
	if report.Violation != nil {
		t.Error(report.Violation)
	}
	for _, p := range []*parallax.Process{first, second} {
		log := string(p.Log())

		// Until the second instance adopts the new cluster ID, it treats every
		// member as foreign. Ignore that part of its log.
		if _, since, found := strings.Cut(log, "switched to another cluster"); found {
			log = since
		}
		for _, m := range c.Members {
			// One drain has a line for each of its reasons.
			drain := logLineAbout(m, "(draining|refusing to use) endpoint")
			sequence := []string{drain, logLineAbout(m, "back in rotation"), drain}
			checked := log
			if p == first && m == divergent {
				// Its drain applies only while the other voters are a majority, and
				// the replacement briefly leaves two voters.
				checked = logBeforeReplacement
			}
			if regexp.MustCompile(strings.Join(sequence, "(?s:.*)")).MatchString(checked) {
				t.Errorf("%s was drained again after it had returned:\n%s", m.Name, log)
			}
		}
	}
}

// logLineAbout returns a pattern for a log line whose endpoint is that of m.
func logLineAbout(m *cluster.Member, message string) string {
	return message + `.*\bendpoint\W+` + regexp.QuoteMeta(m.ClientURL) + `\b`
}

// TestRouting_IgnoresClusterThatStartsLater checks that clients stay with their
// healthy cluster when another cluster starts at two of the three endpoints,
// which were unreachable until then.
func TestRouting_IgnoresClusterThatStartsLater(t *testing.T) {
	t.Parallel()
	original, other := cluster.StartT(t, cluster.Options{}), cluster.StartT(t, cluster.Options{Size: 2})
	require.NoError(t, other.StopAll())
	p := parallax.StartT(t, parallax.Options{Endpoints: append(original.Endpoints()[:1:1], other.Endpoints()...),
		Race: true})
	w := startTrackingWriter(t, "/acknowledged/", p.ClientURL)
	require.NoError(t, w.WaitForRequests(t.Context(), 20))

	require.NoError(t, other.StartAll(t.Context()))
	for _, m := range other.Members {
		waitForRoutingState(t, p, m, "foreign_cluster")
	}
	require.NoError(t, w.WaitForRequests(t.Context(), 50))
	if lost := w.lostWrites(t, original.Members[0]); len(lost) > 0 {
		t.Errorf("writes were lost to the other cluster: %v", lost)
	}
}

// TestRouting_PicksOneOfTwoClusters gives Parallax endpoints of two healthy
// clusters. Clients must be routed to only one of them, and the log must not
// advise deleting any member's data.
func TestRouting_PicksOneOfTwoClusters(t *testing.T) {
	t.Parallel()
	three, two := cluster.StartT(t, cluster.Options{}), cluster.StartT(t, cluster.Options{Size: 2})
	p := parallax.StartT(t, parallax.Options{Endpoints: append(two.Endpoints(), three.Endpoints()[0]), Race: true})

	// Neither cluster has any writes, so Parallax rejects the one with fewer
	// voters, although it has more of the endpoints.
	for _, m := range two.Members {
		waitForRoutingState(t, p, m, "foreign_cluster")
	}
	if !newConnsAvoidMember(t, p, two.Members[0]) {
		t.Error("clients are routed to both clusters")
	}
	if log := string(p.Log()); strings.Contains(log, "empty") || strings.Contains(log, "data dir") {
		t.Errorf("the log may lead an operator to wipe a healthy member:\n%s", log)
	}
}

// TestRouting_RejectsRebootstrappedFirstMember removes and wipes the member
// behind the only endpoint, which then bootstraps a new cluster with its old
// member and cluster IDs. This is what the first node of a kubeadm cluster does
// when it starts with its original manifest. The other members remain healthy.
// No client may be routed to the wiped member, even if Parallax was down at the
// time or the member was restored from an up-to-date backup.
func TestRouting_RejectsRebootstrappedFirstMember(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ running, restored bool }{
		"while Parallax runs":    {running: true},
		"while Parallax is down": {},
		"restored from a backup": {running: true, restored: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Size: 1, ExtraFlags: []string{noReconfigCheck}})
			for range 2 {
				_, err := c.Add(t.Context(), false)
				require.NoError(t, err)
			}
			first := c.Members[0]
			for n := range 100 { // advance the revision
				_, err := c.Members[1].Client().Put(t.Context(), "/old", fmt.Sprint(n))
				require.NoError(t, err)
			}

			stateDir := t.TempDir()
			opts := parallax.Options{Endpoints: c.Endpoints()[:1], Race: true,
				Flags: []string{"--state-dir=" + stateDir}}
			p := parallax.StartT(t, opts)
			w := startTrackingWriter(t, "/acknowledged/", p.ClientURL)
			require.NoError(t, w.WaitForRequests(t.Context(), 20))
			w.Stop()
			harness.WaitForMembers(t, p, 3)
			harness.Eventually(t, "the addresses of all voters to be persisted", func() bool {
				text, err := os.ReadFile(filepath.Join(stateDir, "cluster.json"))
				return err == nil && !slices.ContainsFunc(c.Endpoints(), func(url string) bool {
					return !strings.Contains(string(text), url)
				})
			})

			if !tc.running {
				require.NoError(t, p.Close())
			}
			id, backup := first.ID, ""
			if tc.restored {
				backup = filepath.Join(stateDir, "backup.db")
				require.NoError(t, first.SaveSnapshot(t.Context(), backup))
			}
			harness.Eventually(t, "the member to be removed", func() bool {
				// etcd never answers a membership change whose proposal was dropped.
				ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
				defer cancel()
				_, err := c.Members[1].Client().MemberRemove(ctx, id)
				return err == nil || errors.Is(err, rpctypes.ErrMemberNotFound)
			})
			require.NoError(t, first.BootstrapNewCluster(t.Context(), backup))
			harness.Eventually(t, "the new cluster to elect a leader", func() bool {
				status, err := first.Status(t.Context())
				return err == nil && status.Leader != 0
			})
			status, err := first.Status(t.Context())
			require.NoError(t, err)
			require.Equal(t, id, status.Header.MemberId, "want the old member ID: %v", status)
			isEmpty := status.Header.Revision == 1
			require.Equal(t, !tc.restored, isEmpty, "want an empty store unless it was restored: %v", status)

			if !tc.running {
				opts.SkipReadyWait = true
				p = parallax.StartT(t, opts)
			}
			waitForRoutingState(t, p, first, "foreign_cluster")
			if id, err := memberIDOfNewConn(t, p); err == nil {
				t.Errorf("a client is served by %x", id)
			}
			refusal := regexp.MustCompile(logLineAbout(first, "refusing to use endpoint"))
			harness.Eventually(t, "the refusal to be logged", func() bool { return refusal.Match(p.Log()) })
		})
	}
}

// startProxyForPopulatedCluster writes enough revisions to c for a restore to be
// recognized, and starts Parallax with all members in rotation.
func startProxyForPopulatedCluster(t *testing.T, c *cluster.Cluster) *parallax.Process {
	t.Helper()
	writeRevisions(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, inRotation)
	}
	return p
}

func writeRevisions(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	for n := range 50 {
		_, err := c.Put(t.Context(), "/old", fmt.Sprint(n))
		require.NoError(t, err)
	}
}

// waitForClientsToBeServed waits until a new connection through p is served.
func waitForClientsToBeServed(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "a client to be served", func() bool {
		_, err := memberIDOfNewConn(t, p)
		return err == nil
	})
}

// TestRouting_FollowsForcedCluster kills two members and starts the third with
// --force-new-cluster. It has the only copy of the data, so it must receive the
// clients, and the log must not claim that it has lost its data.
func TestRouting_FollowsForcedCluster(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	p := startProxyForPopulatedCluster(t, c)
	for _, m := range c.Members {
		require.NoError(t, m.Kill())
	}
	survivor := c.Members[0]
	survivor.Flags = []string{"--force-new-cluster"}
	require.NoError(t, survivor.Start(t.Context()))

	waitForLogLine(t, p, "switched to another cluster", "recovered")
	waitForClientsToBeServed(t, p)
	if log := string(p.Log()); strings.Contains(log, "wiped") || strings.Contains(log, "lost its data") {
		t.Errorf("the log states a cause that was not observed:\n%s", log)
	}
}

// TestRouting_FollowsQuickRemovals removes two of three members without a pause.
// The remaining member must never be treated as another cluster.
func TestRouting_FollowsQuickRemovals(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: []string{noReconfigCheck}})
	p := startProxyForPopulatedCluster(t, c)
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	for _, m := range c.OtherMembers(leader) {
		require.NoError(t, c.Remove(t.Context(), m))
	}

	harness.WaitForMembers(t, p, 1)
	waitForRoutingState(t, p, leader, inRotation)
	waitForClientsToBeServed(t, p)
	if log := p.Log(); regexp.MustCompile(logLineAbout(leader, "refusing to use endpoint")).Match(log) {
		t.Errorf("the remaining member was refused:\n%s", log)
	}
}

// TestRouting_IgnoresEmptyClusterAfterFailedScaleUp starts two members with a
// three-member --initial-cluster next to a member that runs alone. They form an
// empty cluster, which must not be chosen although it has more voters.
func TestRouting_IgnoresEmptyClusterAfterFailedScaleUp(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1})
	writeRevisions(t, c)
	added, err := c.LaunchSeparateCluster(t.Context(), 2)
	require.NoError(t, err)
	harness.Eventually(t, "the empty cluster to elect a leader", func() bool {
		status, err := added[0].Status(t.Context())
		return err == nil && status.Leader != 0
	})

	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	for _, m := range added {
		waitForRoutingState(t, p, m, "foreign_cluster")
	}
	if id, err := memberIDOfNewConn(t, p); err != nil || id != c.Members[0].ID {
		t.Errorf("a client was served by %x (error: %v), want %x", id, err, c.Members[0].ID)
	}
}
