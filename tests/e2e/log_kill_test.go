package e2e

import (
	"context"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestEventLog_SurvivesSIGKILL kills Parallax at random moments while keys are
// found divergent and then repaired. All events must belong to a single
// incident that is opened once, and a subscriber that resumes after each restart
// must receive them in order.
func TestEventLog_SurvivesSIGKILL(t *testing.T) {
	t.Parallel()
	kills := testSize(6, 30)
	const maxKeysPerRun = 40
	c := startDivergentCluster(t, (kills+2)*maxKeysPerRun)
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	stateDir := t.TempDir()
	options := parallax.Options{Endpoints: c.Endpoints(), IP: ip,
		Flags: []string{"--state-dir=" + stateDir, "--scan-interval=0"}}

	sub := subscribe(t, loopback.URL("http", ip, loopback.Port(23791)))
	next := 0 // index of the next key to read
	for range kills {
		p := parallax.StartT(t, options)
		readUntilPublished(t, p, sub, divergentKey(next))
		harness.Eventually(t, "the incident to be saved", func() bool {
			saved, _ := os.ReadFile(filepath.Join(stateDir, "incident.json"))
			return strings.Contains(string(saved), sub.receivedEvents()[0].Incident)
		})
		next = detectAndRepairKeys(t, p, next, next+maxKeysPerRun, time.Duration(100+rand.IntN(2400))*time.Millisecond)
		require.NoError(t, p.Kill())
		require.NoError(t, p.Close())
	}

	readUntilPublished(t, parallax.StartT(t, options), sub, divergentKey(next))
	sub.assertSingleOpenIncident(t)
	t.Logf("%d kills, %d keys read, %d events", kills, next+1, len(sub.receivedEvents()))
}

// detectAndRepairKeys reads the divergent keys with indexes in [from, to), so
// that Parallax detects them, and repairs earlier ones by deleting them. It
// stops after limit at the latest, and returns the index of the next key.
func detectAndRepairKeys(t *testing.T, p *parallax.Process, from, to int, limit time.Duration) (next int) {
	t.Helper()
	const maxDivergentKeys = 8 // read but not yet deleted
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	client := harness.Connect(t, p.ClientURL)
	tick := time.NewTicker(30 * time.Millisecond)
	defer tick.Stop()
	for ; from < to; from++ {
		_, err := client.Get(ctx, divergentKey(from))
		if err == nil && from >= maxDivergentKeys {
			if _, err = client.Delete(ctx, divergentKey(from-maxDivergentKeys)); err == nil {
				_, err = client.Get(ctx, divergentKey(from-maxDivergentKeys))
			}
		}
		if err != nil && ctx.Err() == nil {
			t.Fatal(err)
		}
		select {
		case <-ctx.Done():
			return from + 1
		case <-tick.C:
		}
	}
	return from
}
