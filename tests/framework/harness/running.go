package harness

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// DamageRunning calls edit with the path of the database of m, which keeps running. It fails the test on
// any error. Use it with [fault.Overwrite] or [fault.GarbleRecord].
//
// Beforehand, it defragments m, so that each record is in the file exactly once. The database needs more
// than a page of records, because bbolt copies a smaller bucket, which would hide the damage. Afterward, it
// writes the key "/last".
func DamageRunning(t testing.TB, m *cluster.Member, edit func(dbPath string) (pageID int, err error)) {
	t.Helper()
	_, err := m.Client().Get(t.Context(), "/applied") // waits until m has applied all committed writes
	require.NoError(t, err)
	_, err = m.Client().Defragment(t.Context(), m.ClientURL)
	require.NoError(t, err)
	_, err = edit(m.DBPath())
	require.NoError(t, err)

	// etcd serves the latest records from a copy of its write buffer, which only another write replaces.
	_, err = m.Client().Put(t.Context(), "/last", "v")
	require.NoError(t, err)
}

// WaitForCompleteScan waits until p has compared every key on all members. The next routine scan begins
// a minute after the first began, so only clients can reveal damage that appears in the meantime.
func WaitForCompleteScan(t testing.TB, p *parallax.Process) {
	t.Helper()
	Eventually(t, "a complete scan", func() bool {
		return SumMetric(t, p, "parallax_scan_passes_total", `result="complete"`) > 0
	})
}
