package session

import (
	"testing"

	"github.com/etcd-parallax/parallax/internal/repair"
)

func TestPlatform_OverridesDetectionForRestOfRepair(t *testing.T) {
	for _, tt := range []struct {
		peerURL string
		flag    Platform
		want    bool
	}{
		{"http://etcd-0.etcd:2380", "", true},
		{"http://etcd-0.etcd:2380", PlatformHost, false},
		{"http://10.0.0.1:2380", PlatformAuto, false},
		{"http://10.0.0.1:2380", PlatformStatefulSet, true},
	} {
		var state PersistedState
		observed := repair.ClusterState{
			Members: []repair.Member{{ID: 1, Name: "etcd-0", PeerURL: tt.peerURL, Reachable: true, IsLeader: true}},
		}
		for _, flag := range []Platform{tt.flag, ""} {
			var outcome PlanningResult
			s := &Session{opts: &Options{Platform: flag}}
			if err := s.callPlanner(&state, observed, &outcome); err != nil {
				t.Fatal(err)
			}
			if got := outcome.ClusterState.InStatefulSet; got != tt.want {
				t.Errorf("%+v: InStatefulSet = %t with --platform=%q", tt, got, flag)
			}
		}
	}
}

func TestPlatform_RejectsUnknownValue(t *testing.T) {
	var p Platform
	if err := p.Set("docker"); err == nil {
		t.Error("an unknown platform was accepted")
	}
}
