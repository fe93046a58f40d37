package server

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// stateDirV1 is the --state-dir of a real proxy at commit 2501c833. Never edit its files. The cluster had
// been restored from a snapshot, and a fourth endpoint led to another cluster. Then m2 lost a lease,
// skipped two writes, and was drained.
const stateDirV1 = "testdata/v1"

func TestStateDirV1_OpensWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
		s := newUnstartedServer(testutil.PrivateCopy(t, stateDirV1), slog.New(slog.DiscardHandler))
		assertLoadsWhole[incident.State](t, s.stateDir, incidentFile)
		assertLoadsWhole[routing.ClusterPin](t, s.stateDir, pinFile)
		assertLoadsWhole[guarantee.DurabilityCheckpoint](t, s.stateDir, checkpointFile)
		assert.Equal(t, testutil.Must(os.ReadFile(filepath.Join(stateDirV1, "hash.key"))), s.loadHashKey())
	})
}

func assertLoadsWhole[T any](t *testing.T, dir *stateDir, file stateFile) {
	t.Helper()
	var stored map[string]json.RawMessage
	require.NoError(t, json.Unmarshal(testutil.Must(os.ReadFile(dir.pathOf(file))), &stored))
	state, err := loadState[T](dir, file)
	require.NoError(t, err)
	testutil.AssertKeepsJSON(t, stored[file.field], state)
}

// Version 1 also has these fields, which the incident in stateDirV1 did not set.
func TestStateDirV1_KeepsRareFields(t *testing.T) {
	testutil.DecodeWhole[incident.State](t, []byte(`{"may_share_damage": true}`))
	testutil.DecodeWhole[routing.ClusterPin](t, []byte(`{"provisional": true, "previous": {"restored": true}}`))
}

// The members respond at their old addresses, and look healthy. Only the files say that m2 is divergent.
func TestStateDirV1_RestoresDrain(t *testing.T) {
	const clusterID, revision = 1635541410527688312, 4000000134
	ids := []quorum.MemberID{397717579181184417, 692095932527596370, 6283326607223131118}
	addresses := strings.Fields("127.22.220.239:2379 127.22.220.239:2479 127.22.220.239:2579")

	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, revision)
		for i, m := range c.Members {
			m.Stop()
			m.Update(func(m *etcdtest.Member) { m.ClusterID, m.ID, m.LeaderID = clusterID, ids[i], ids[0] })
			m.Listen(t, addresses[i])
		}
		m1, m2, m3 := c.Members[0], c.Members[1], c.Members[2]

		s := newUnstartedServer(testutil.PrivateCopy(t, stateDirV1), slog.New(slog.DiscardHandler))
		s.members = cluster.NewTracker(cluster.Config{Endpoints: c.Endpoints(), DialContext: etcdtest.Dial})
		var wg sync.WaitGroup
		t.Cleanup(wg.Wait)
		s.startPinPersistence(t.Context(), &wg)
		s.startCheckpointPersistence(t.Context(), &wg)
		s.newRecorder().restoreIncident()
		wg.Go(func() { s.members.Run(t.Context()) })
		time.Sleep(time.Minute)
		synctest.Wait()

		assert.Empty(t, s.stateDir.notices())
		restored := s.divergenceDetector.Incident().Snapshot()
		assert.Equal(t, "a489b5f6", restored.ID)
		assert.Equal(t, []quorum.MemberID{m2.ID}, restored.Avoided)

		decision := s.members.RoutingDecision()
		require.NotEmpty(t, decision.Priority)
		assert.ElementsMatch(t, []endpoint.Endpoint{m1.Endpoint(), m3.Endpoint()}, decision.Priority[0])

		checkpoint := s.divergenceDetector.GuaranteeChecker().Checkpoint()
		assert.EqualValues(t, revision, checkpoint.QuorumRevision)
		assert.Equal(t, decision.Pin.LineageID, checkpoint.ClusterLineageID, "the checkpoint must still apply")
	})
}
