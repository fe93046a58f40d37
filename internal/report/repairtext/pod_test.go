package repairtext

import (
	"testing"

	"github.com/etcd-parallax/parallax/internal/repair"
)

func TestDetectPod_RecognizesOnlyPodNames(t *testing.T) {
	for _, tt := range []struct {
		host, name string
		want       statefulSetPod
	}{
		{"etcd-1.etcd-headless.apisix.svc.cluster.local", "etcd-1", statefulSetPod{"etcd-1", "etcd", "apisix"}},
		{"etcd-1.etcd-headless.apisix.svc.cluster.local.", "", statefulSetPod{"etcd-1", "etcd", "apisix"}},
		{"my-db-2-10.peers.prod.svc", "other", statefulSetPod{"my-db-2-10", "my-db-2", "prod"}},
		{"etcd-1.etcd-headless.apisix", "etcd-1", statefulSetPod{"etcd-1", "etcd", "apisix"}},
		{"etcd-0.etcd", "etcd-0", statefulSetPod{"etcd-0", "etcd", ""}},

		{host: "etcd-1", name: "etcd-1"},
		{host: "10.0.0.1", name: "etcd-1"},
		{host: "etcd-0.etcd", name: "infra0"},
		{host: "etcd-1.example.dev", name: "etcd-1"},
		{host: "etcd-1.etcd.internal", name: "etcd-1"},
		{host: "etcd-1.etcd.example.com", name: "etcd-1"},
		{host: "etcd-01.etcd.prod.svc", name: "etcd-01"},
		{host: "etcd-client.prod.svc.cluster.local", name: "etcd-1"},
		{host: "etcd-1.etcd..svc", name: "etcd-1"},
		{host: "etcd-1.etcd.-A.svc", name: "etcd-1"},
		{host: "etcd-1.etcd.$(reboot).svc", name: "etcd-1"},
		{host: "a;b-1.etcd.prod.svc", name: "a;b-1"},
		{host: "--all-1.etcd.prod.svc", name: "--all-1"},
	} {
		got, ok := detectPod("https://"+tt.host+":2380", tt.name)
		if got != tt.want || ok != (tt.want != statefulSetPod{}) {
			t.Errorf("detectPod(%q, %q) = %+v, %t; want %+v", tt.host, tt.name, got, ok, tt.want)
		}
	}
}

func TestFindPod_FallsBackToValidNames(t *testing.T) {
	for _, tt := range []struct {
		host, name string
		want       statefulSetPod
	}{
		{"10.0.0.1", "etcd-1", statefulSetPod{"etcd-1", "etcd", ""}},
		{"db-2.example.com", "infra2", statefulSetPod{"db-2", "db", ""}},
		{host: "10.0.0.1", name: "etcd-1\n"},
		{host: "10.0.0.1", name: "`reboot`-1"},
	} {
		got, ok := findPod(repair.Member{PeerURL: "https://" + tt.host + ":2380", Name: tt.name})
		if got != tt.want || ok != (tt.want != statefulSetPod{}) {
			t.Errorf("findPod(%q, %q) = %+v, %t; want %+v", tt.host, tt.name, got, ok, tt.want)
		}
	}
}

func TestIsStatefulSet_RequiresEveryStartedMemberToBeAPod(t *testing.T) {
	inPod := repair.Member{Name: "etcd-0", PeerURL: "http://etcd-0.etcd:2380"}
	unstarted := repair.Member{PeerURL: "http://etcd-1.etcd:2380"}
	onHost := repair.Member{Name: "etcd-2", PeerURL: "http://10.0.0.2:2380"}
	if !IsStatefulSet([]repair.Member{inPod, unstarted}) {
		t.Error("a member that has not started prevents the detection")
	}
	if IsStatefulSet([]repair.Member{inPod, onHost}) || IsStatefulSet(nil) {
		t.Error("a cluster that does not consist of Pods is detected as a StatefulSet")
	}
}
