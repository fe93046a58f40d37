package containment

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow/reset"
)

func watchOf(key string, startRevision int64) reset.Watch {
	return reset.Watch{Keys: keyspan.Of([]byte(key), nil), StartRevision: startRevision}
}

func TestContainment_SelectsWatchesOfUnverifiedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.cfg.ResetMode = config.ResetAuto
		f.cfg.UnverifiedSince = func(id quorum.MemberID, _ time.Time) []keyspan.Span {
			assert.Equal(t, quorum.MemberID(3), id)
			return []keyspan.Span{watchOf("unverified", 0).Keys}
		}
		f.expectAfter(t, 0, 1, true)

		kubernetes := watchOf("other", 7)
		kubernetes.IsKubernetes = true
		assert.False(t, f.selects(kubernetes), "an application with the options of kube-apiserver")
		kubernetes.IsInRegistry = true
		assert.True(t, f.selects(kubernetes))
		assert.True(t, f.selects(watchOf("unverified", 7)))
		assert.False(t, f.selects(watchOf("unverified", 0)), "a watch of the present")
		assert.False(t, f.selects(watchOf("other", 7)))
		assert.True(t, f.selects(reset.Watch{Keys: watchOf("other", 7).Keys, StartRevision: 7, IsCompressed: true}))
	})
}

func TestContainment_SelectsEveryWatchOnRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.expectAfter(t, 0, 1, true)
		assert.True(t, f.selects(watchOf("other", 0)))
	})
}

func TestContainment_ResetsOnlyWatchesOfLostHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.OnRollback(1000)
		require.Equal(t, 1, f.numResets)
		f.OnResetFailure(proxy.Client{CommonName: "stubborn"})
		assert.Equal(t, time.Now(), f.HistoryReset().BeganAt)
		assert.Len(t, f.HistoryReset().NotReset, 1, "a rollback has no incident that could list the client")
		assert.True(t, f.selects(watchOf("k", 7)))
		assert.True(t, f.selects(watchOf("k", 1500)), "a client that was ahead of the probes")
		assert.False(t, f.selects(watchOf("k", 1_000_000_500)), "a client of the bumped revisions")
		assert.False(t, f.selects(watchOf("k", 0)), "a client that has started since")

		f.cfg.ResetMode = config.ResetNone
		f.OnRollback(1000)
		assert.Equal(t, 1, f.numResets)
	})
}

func TestContainment_ResetsOnceForOneRestore(t *testing.T) {
	from := routing.Cluster{ID: 1, Revision: 1000, CommitIndex: 1200}
	restored := routing.Cluster{ID: 2, Revision: 900, CommitIndex: 5}
	lagged := routing.Cluster{ID: 1, Revision: 990, CommitIndex: 1190}
	for name, tt := range map[string]struct {
		to                         routing.Cluster
		pause                      time.Duration
		afterSwitch, afterRollback int
	}{
		"a restore":                    {to: restored, afterSwitch: 1, afterRollback: 1},
		"a restore and a later loss":   {to: restored, pause: reset.Window, afterSwitch: 1, afterRollback: 2},
		"a survivor that lagged":       {to: lagged, afterSwitch: 1, afterRollback: 1},
		"a survivor that seems intact": {to: from, afterSwitch: 0, afterRollback: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newResetFixture(t)
				change := routing.ClusterSwitch{From: from, To: tt.to, Reason: routing.SwitchRecovered}
				f.handle(routingUpdate{Decision: routing.Decision{ClusterSwitch: &change}})
				require.Equal(t, tt.afterSwitch, f.numResets)

				time.Sleep(tt.pause)
				f.OnRollback(from.Revision)
				require.Equal(t, tt.afterRollback, f.numResets)
				f.OnRollback(from.Revision)
				require.Equal(t, tt.afterRollback+1, f.numResets, "a second restore")
			})
		})
	}
}

func kubernetesWatch(startRevision int64) reset.Watch {
	w := watchOf("k", startRevision)
	w.IsKubernetes = true
	return w
}

// restoreAt simulates a restore to the given revision. The last probe before it saw revision 1000.
func (f *resetFixture) restoreAt(revision int64) {
	f.setRevisions(revision, revision, revision)
	change := routing.ClusterSwitch{
		From: routing.Cluster{ID: 1, Revision: 1000}, To: routing.Cluster{ID: 2, Revision: revision},
	}
	f.handle(routingUpdate{Decision: routing.Decision{ClusterSwitch: &change}})
}

// advance takes the cluster through the given revisions, one for each probe, and returns those at which a
// reset began.
func (f *resetFixture) advance(from, to int64) (resetAt []int64) {
	for revision := from; revision <= to; revision++ {
		f.setRevisions(revision, revision, revision)
		time.Sleep(time.Second)
		numResets := f.numResets
		f.handle(routingUpdate{})
		if f.numResets > numResets {
			resetAt = append(resetAt, revision)
		}
	}
	return resetAt
}

func TestContainment_ResetsKubernetesAgainOnceClusterPassesLostHistory(t *testing.T) {
	for name, tt := range map[string]struct {
		watch       reset.Watch
		restoredAt  int64
		wantResetAt []int64
	}{
		"kube-apiserver is ahead of the probes":  {kubernetesWatch(1005), 990, []int64{1006}},
		"kube-apiserver is behind the probes":    {kubernetesWatch(991), 990, []int64{1001}},
		"the backup is ahead of the probes, too": {kubernetesWatch(1015), 1005, []int64{1016}},
		"another client":                         {watchOf("k", 1005), 990, nil},
		"a small bump":                           {kubernetesWatch(1005), 2000, nil},
		"the runbook's bump":                     {kubernetesWatch(1005), 1_000_000_990, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newResetFixture(t)
				f.restoreAt(tt.restoredAt)
				require.True(t, f.selects(tt.watch))

				assert.Equal(t, tt.wantResetAt, f.advance(tt.restoredAt, tt.restoredAt+30))
				assert.Equal(t, tt.wantResetAt == nil, f.selects(watchOf("k", 7)), "only Kubernetes is reset again")
			})
		})
	}
}

// Behind a load balancer, only the pin may know the cluster's revision.
func TestContainment_ResetsKubernetesAgainWithoutProbesOfMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.cfg.Members = cluster.NewTracker(cluster.Config{})
		f.restoreAt(990)
		require.True(t, f.selects(kubernetesWatch(1001)))

		time.Sleep(reset.Delay)
		f.handle(routingUpdate{Decision: routing.Decision{Pin: routing.ClusterPin{LatestRevision: 1002}}})
		assert.Equal(t, 2, f.numResets)
	})
}

// kube-apiserver has a connection for each resource, and some reconnect later than others.
func TestContainment_ResetsKubernetesAgainForLateWatchOfLostHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.restoreAt(990)
		require.True(t, f.selects(kubernetesWatch(900)))
		require.Equal(t, []int64{1001}, f.advance(990, 1005))

		require.True(t, f.selects(kubernetesWatch(1015)))
		assert.Equal(t, []int64{1016}, f.advance(1005, 1030))
	})
}

// After a new list, a watch can be ahead of the latest probe. That must not trigger another reset.
func TestContainment_DoesNotResetKubernetesAgainForWatchOfNewList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.restoreAt(990)
		require.True(t, f.selects(kubernetesWatch(1001)))
		require.Equal(t, []int64{1002}, f.advance(990, 1005))

		for listedAt := int64(1100); listedAt < 2000; listedAt += 100 {
			f.setRevisions(listedAt, listedAt, listedAt)
			f.selects(kubernetesWatch(listedAt + 1))
			f.handle(routingUpdate{})
			require.Empty(t, f.advance(listedAt, listedAt+5))
		}
	})
}

// etcd lets any client watch from a future revision, which must not make kube-apiserver list without end.
func TestContainment_LimitsRepeatsOfOneReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newResetFixture(t)
		f.restoreAt(990)
		for revision := int64(1000); revision < 1100; revision += 10 {
			require.True(t, f.selects(kubernetesWatch(revision+5)))
			assert.False(t, f.selects(kubernetesWatch(1_000_000_000)), "a watch far above the lost history")
			f.advance(revision, revision+9)
		}
		assert.Equal(t, 1+reset.MaxRepeats, f.numResets)
	})
}
