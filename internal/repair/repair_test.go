package repair

import "testing"

// A repair must not end by itself while a member is missing or has not been
// fully scanned, or after a step has changed the cluster.
func TestIsResolvedWithoutRepair(t *testing.T) {
	e1, e2, e3 := testMember("e1"), testMember("e2"), testMember("e3")
	e1.Reachable, e2.Reachable, e3.Reachable = true, true, true
	e3Down := e3
	e3Down.Reachable = false
	all := []Member{e1, e2, e3}
	noSteps := Progress{KnownMembers: all}
	afterRemoval := Progress{KnownMembers: all, CompletedSteps: []Step{{Action: ActionRemove}}}

	for name, tt := range map[string]struct {
		state ClusterState
		want  bool
	}{
		"all members are consistent": {
			state: ClusterState{Members: all, ScanComplete: true, Progress: noSteps},
			want:  true,
		},
		"a member is missing from the member list": {
			state: ClusterState{Members: []Member{e1, e2}, ScanComplete: true, Progress: noSteps},
		},
		"a member is down": {
			state: ClusterState{Members: []Member{e1, e2, e3Down}, ScanComplete: true, Progress: noSteps},
		},
		"the scan is incomplete": {
			state: ClusterState{Members: all, Progress: noSteps},
		},
		"a step has changed the cluster": {
			state: ClusterState{Members: all, ScanComplete: true, Progress: afterRemoval},
		},
		"the controllers may be stopped": {
			state: ClusterState{
				Members: all, ScanComplete: true,
				Progress: Progress{KnownMembers: all, KubeControllerShutdown: ControllersStopRequested},
			},
		},
		"a configuration may have been changed": {
			state: ClusterState{
				Members: all, ScanComplete: true,
				Progress: Progress{KnownMembers: all, PeerURLsWithTempConfig: []string{e3.PeerURL}},
			},
		},
		"a divergence remains": {
			state: ClusterState{Members: all, ScanComplete: true, Divergences: []Divergence{{}}, Progress: noSteps},
		},
	} {
		if got := tt.state.IsResolvedWithoutRepair(); got != tt.want {
			t.Errorf("%s: IsResolvedWithoutRepair() = %v, want %v", name, got, tt.want)
		}
	}
}
