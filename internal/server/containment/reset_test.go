package containment

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/proxy"
)

func watchOf(key string, startRevision int64) inspect.Watch {
	return inspect.Watch{Keys: keyspan.Of([]byte(key), nil), StartRevision: startRevision}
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
		assert.True(t, f.selects(kubernetes))
		assert.True(t, f.selects(watchOf("unverified", 7)))
		assert.False(t, f.selects(watchOf("unverified", 0)), "a watch of the present")
		assert.False(t, f.selects(watchOf("other", 7)))
		assert.True(t, f.selects(inspect.Watch{Keys: watchOf("other", 7).Keys, StartRevision: 7, IsCompressed: true}))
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
		"a restore and a later loss":   {to: restored, pause: proxy.ResetWindow, afterSwitch: 1, afterRollback: 2},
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

func TestContainment_ResetsKubernetesAgainOnceClusterPassesLostHistory(t *testing.T) {
	kubernetes := watchOf("k", 1005) // slightly ahead of the probes
	kubernetes.IsKubernetes = true
	for name, tt := range map[string]struct {
		watch             inspect.Watch
		restoredAt        int64
		wantRepeatAtFirst int64 // the first revision at which the reset is repeated, or zero
	}{
		"kube-apiserver":    {kubernetes, 900, 1006},
		"another client":    {watchOf("k", 1005), 900, 0},
		"a bumped revision": {kubernetes, 1_000_000_900, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newResetFixture(t)
				change := routing.ClusterSwitch{
					From: routing.Cluster{ID: 1, Revision: 1000}, To: routing.Cluster{ID: 2, Revision: tt.restoredAt},
				}
				f.handle(routingUpdate{Decision: routing.Decision{ClusterSwitch: &change}})
				require.True(t, f.selects(tt.watch))

				var repeatedAt int64
				for revision := tt.restoredAt; revision < tt.restoredAt+200; revision++ {
					time.Sleep(100 * time.Millisecond)
					pin := routing.ClusterPin{LatestRevision: revision}
					f.handle(routingUpdate{Decision: routing.Decision{Pin: pin}})
					if f.numResets > 1 && repeatedAt == 0 {
						repeatedAt = revision
						assert.False(t, f.selects(watchOf("k", 7)), "only Kubernetes is reset again")
					}
				}
				assert.Equal(t, tt.wantRepeatAtFirst, repeatedAt)
				assert.LessOrEqual(t, f.numResets, 2)
			})
		})
	}
}
