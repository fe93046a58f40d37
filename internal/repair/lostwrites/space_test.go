package lostwrites

import (
	"math"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

func TestExportValues_RefusesBeforeFillingDisk(t *testing.T) {
	dir := t.TempDir()
	r := &run{Options: &Options{ValuesOutputPath: dir + "/values.jsonl"}}
	r.System = etcdclient.System{Environ: []string{"TMPDIR=" + dir}}

	// Together, these values are larger than any disk.
	record := &database.Record{Content: database.Content{ValueSize: math.MaxInt32}}
	losses := slices.Repeat([]lostWrite{{record: record}}, 1<<19)
	require.ErrorIs(t, r.exportValues(t.Context(), losses, nil), syscall.ENOSPC)
}

func TestSizeOf_CountsKeptValueForEachLoss(t *testing.T) {
	withSize := func(n int) *database.Record { return &database.Record{Content: database.Content{ValueSize: n}} }
	loss := lostWrite{record: withSize(1000), kept: withSize(2000)}
	size := sizeOf([]lostWrite{loss, loss})
	require.EqualValues(t, 6000, size.Temporary)
	require.Greater(t, size.Output, int64(8000), "the values are in base64")
}
