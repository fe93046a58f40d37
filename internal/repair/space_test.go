package repair

import (
	"testing"

	"github.com/stretchr/testify/require"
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
