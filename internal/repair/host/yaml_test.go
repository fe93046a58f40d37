package host

import (
	"strings"
	"testing"
)

func TestStartMember_RecognizesYAML11Boolean(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.write("/etc/etcd.yaml", m.read("/etc/etcd.yaml")+"force-new-cluster: yes\n")
		m.refuses(startOld, errForceNewCluster)
	}, configFile())
}

func TestTemporaryManifest_PreservesYAML11Boolean(t *testing.T) {
	svc, err := newEtcdPod(&staticPod{
		originalManifest: []byte(`spec: {hostNetwork: yes, hostname: "on", containers: [{name: etcd}]}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	got, err := svc.(*etcdPod).temporaryManifest(nil)
	if err != nil || !strings.Contains(got, "hostNetwork: true") || strings.Contains(got, "hostname: true") {
		t.Errorf("temporaryManifest() = %q, %v; want only hostNetwork to be a boolean", got, err)
	}
}
