package repair

import (
	"fmt"
	"strings"
	"testing"
)

func TestRequireFreeSpace_AddsNeedsOfSameVolume(t *testing.T) {
	needs := []spaceNeed{{"data", "/data", 50}, {"log", "/wal", 100}, {"snapshot", "/repair", 50}}
	for _, test := range []struct {
		data, wal, repair volume
		want              string
	}{
		{volume{1, 200}, volume{1, 200}, volume{1, 200}, "<nil>"},
		{volume{1, 199}, volume{1, 199}, volume{1, 199}, "for data, log and snapshot"},
		{volume{1, 50}, volume{2, 100}, volume{3, 50}, "<nil>"},
		{volume{1, 50}, volume{2, 99}, volume{3, 50}, "the volume of /wal"},
		{volume{1, 99}, volume{2, 100}, volume{1, 99}, "for data and snapshot"},
	} {
		volumes := map[string]volume{"/data": test.data, "/wal": test.wal, "/repair": test.repair}
		err := requireFreeSpace(needs, func(dir string) (volume, error) { return volumes[dir], nil })
		if !strings.Contains(fmt.Sprint(err), test.want) {
			t.Errorf("%v: got %v, want %q", volumes, err, test.want)
		}
	}
}
