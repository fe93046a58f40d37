package cluster

import (
	"testing"
)

func TestVersion_ComparesNumbers(t *testing.T) {
	type results struct{ isBefore, isAtLeast, isOnBranch, isOnLaterBranch bool }
	for version, want := range map[string]results{
		"3.5.40":     {isBefore: true},
		"3.6.1":      {isBefore: true, isOnBranch: true},
		"3.6.2-rc.1": {isAtLeast: true, isOnBranch: true},
		"3.6.10-k3s": {isAtLeast: true, isOnBranch: true},
		"3.10.0":     {isAtLeast: true, isOnLaterBranch: true},
		"4.0.0":      {isAtLeast: true, isOnLaterBranch: true},
		"":           {},
		"4.6.0":      {isAtLeast: true, isOnLaterBranch: true},
		"2.3.8":      {},
		"3.6":        {},
	} {
		const release = "3.6.2"
		v := ParseVersion(version)
		got := results{v.Before(release), v.AtLeast(release), v.IsOnBranchOf(release), v.IsOnBranchAfter(release)}
		if got != want {
			t.Errorf("%q against %s: got %+v, want %+v", version, release, got, want)
		}
	}
}
