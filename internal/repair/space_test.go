package repair

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/repair/lostwrites"
	"github.com/etcd-parallax/parallax/internal/report"
)

func TestRequireFreeSpace_AddsNeedsOfSameVolume(t *testing.T) {
	needs := []spaceNeed{{"data", "/data", 50}, {"log", "/wal", 100}, {"snapshot", "/repair", 50}}
	for name, test := range map[string]struct {
		freeBytes []int64          // of each device
		devices   map[string]int64 // a directory is on device 0 by default
		wantErr   string
	}{
		"everything just fits on one volume": {freeBytes: []int64{200}},
		"the only volume is a byte short":    {freeBytes: []int64{199}, wantErr: "for data, log and snapshot"},
		"each need just fits on its own volume": {
			freeBytes: []int64{50, 100, 50}, devices: map[string]int64{"/wal": 1, "/repair": 2},
		},
		"the log's own volume is a byte short": {
			freeBytes: []int64{50, 99, 50}, devices: map[string]int64{"/wal": 1, "/repair": 2},
			wantErr: "the volume of /wal",
		},
		"the data and the snapshot fit separately, but not together": {
			freeBytes: []int64{99, 100}, devices: map[string]int64{"/wal": 1}, wantErr: "for data and snapshot",
		},
	} {
		err := requireFreeSpace(needs, func(dir string) (volume, error) {
			return volume{device: test.devices[dir], freeBytes: test.freeBytes[test.devices[dir]]}, nil
		})
		if test.wantErr == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, test.wantErr, name)
		}
	}
}

func TestRequireDiskSpace_CountsAllThatRemainsToBeWritten(t *testing.T) {
	const unit = 1 << 56 // more than any disk has
	for name, test := range map[string]struct {
		target      state
		lostWrites  lostwrites.Size
		savesTarget bool
		wantUnits   int64
		wantFor     string
	}{
		// Each database has 4 units. A download needs twice its size, and estimates get a margin of 25%.
		"the target has stopped": {
			target: down, wantUnits: 4 + 4,
			wantFor: "a second copy of the database, etcd's log and the repair's snapshot",
		},
		"the target is running": {target: voter, wantUnits: 10 + 4, wantFor: "temporary files"},
		"the lost writes are large": {
			target: voter, lostWrites: lostwrites.Size{Temporary: 8 * unit, Output: 16 * unit},
			wantUnits: 15 + 4 + 20, wantFor: "and the lost writes",
		},
		"the target is saved too": {target: voter, savesTarget: true, wantUnits: 4 + 8, wantFor: "snapshot of m3"},
	} {
		r := &removal{
			repair: newSavedRepair(t, &Options{}), local: host.State{DataDir: "/not/created/yet"},
			obs:        observation{members: newMembers(states{voter, voter, test.target})},
			lostWrites: test.lostWrites, savesTarget: test.savesTarget,
		}
		r.Environ = []string{"TMPDIR=" + r.Dir}
		for i := range r.obs.members {
			r.obs.members[i].dbBytes = 4 * unit
		}
		err := r.requireDiskSpace()
		require.ErrorContains(t, err, "needs "+report.FormatSize(test.wantUnits*unit), name)
		require.ErrorContains(t, err, test.wantFor, name)
	}
}
