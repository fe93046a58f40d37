package server

import (
	"log/slog"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// stateDirV1Held is the --state-dir of a real proxy at commit 12f856ba. Never edit its files. The proxy's
// only endpoint was m1's loopback address, and it discovered m2 and m3. The first scan then read a record
// that crashed m2.
const stateDirV1Held = "testdata/v1-held"

func TestStateDirV1Held_OpensWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // a slow disk must not cause a timeout
		s := newUnstartedServer(testutil.PrivateCopy(t, stateDirV1Held), slog.New(slog.DiscardHandler))
		assertLoadsWhole[shadow.ScanHold](t, s.stateDir, holdFile)
		assertLoadsWhole[routing.ClusterPin](t, s.stateDir, pinFile)
		assertLoadsWhole[incident.State](t, s.stateDir, incidentFile)
		assertLoadsWhole[guarantee.DurabilityCheckpoint](t, s.stateDir, checkpointFile)
	})
}

// Version 1 also has this field, which is set only while the voters have lost their data.
func TestStateDirV1Held_KeepsRareFields(t *testing.T) {
	testutil.DecodeWhole[routing.ClusterPin](t, []byte(`{"emptied": true}`))
}

func TestStateDirV1Held_RestoresHold(t *testing.T) {
	const m2 quorum.MemberID = 0x9987f7644c4ed758
	synctest.Test(t, func(t *testing.T) {
		s := newUnstartedServer(testutil.PrivateCopy(t, stateDirV1Held), slog.New(slog.DiscardHandler))
		var wg sync.WaitGroup
		t.Cleanup(wg.Wait)
		s.startHoldPersistence(t.Context(), &wg)

		assert.Empty(t, s.stateDir.notices())
		assert.Equal(t, []quorum.MemberID{m2}, s.divergenceDetector.ScanHold().MemberIDs)
	})
}

func TestStateDirV1Held_HasValidPinWithHostAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := newStateDir(testutil.PrivateCopy(t, stateDirV1Held), slog.New(slog.DiscardHandler))
		pin, err := loadState[routing.ClusterPin](dir, pinFile)
		require.NoError(t, err)

		require.NoError(t, pin.Validate())
		assert.Equal(t, []netip.Addr{netip.MustParseAddr("192.0.2.13")}, pin.HostAddresses)
	})
}
