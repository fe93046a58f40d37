package trust

import (
	"os"
	"strconv"
	"strings"
)

// overflowID returns the ID that Linux shows for every user or group that the user namespace of this
// process does not map. Such an ID identifies nobody, even if this process has it too. kind is "uid" or
// "gid". The result is -1 if the namespace maps all IDs, as the host's namespace does.
func overflowID(kind string) int {
	const (
		numIDs    = "4294967295" // the length of a range that covers all IDs
		defaultID = 65534
	)
	if ranges, _ := os.ReadFile("/proc/self/" + kind + "_map"); strings.Contains(string(ranges), numIDs) {
		return -1
	}

	setting, _ := os.ReadFile("/proc/sys/kernel/overflow" + kind)
	id, err := strconv.Atoi(strings.TrimSpace(string(setting)))
	if err != nil {
		return defaultID // systemd's ProcSubset=pid hides /proc/sys
	}
	return id
}
