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
