package host

import "testing"

func TestStartControllers_RestartsAPIServerOnlyIfKubeletRuns(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		if m.run(stopCtrls); len(m.tree(manifestDir)) != 3 {
			t.Errorf("want only the manifests of etcd and kube-apiserver, got %v", m.tree(manifestDir))
		}
		if m.run(startCtrls, startCtrls); m.apiServers != 1 {
			t.Errorf("kube-apiserver was restarted %d times, want once", m.apiServers)
		}

		m.run(stopCtrls)
		m.isKubeletDown = true
		if m.run(startCtrls); m.apiServers != 1 {
			t.Error("kube-apiserver was stopped, although nothing would start it")
		}
		m.matchesGolden()
	}, kubeadm())
}

func TestStartControllers_DoesNotOverwriteNewManifest(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopCtrls)
		m.write(manifestDir+"/kube-scheduler.yaml", "written by kubeadm upgrade")
		m.refuses(startCtrls, errConflictingManifest)
	}, kubeadm())
}

func TestStopControllers_RefusesPodThatCannotBeObserved(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.write(manifestDir+"/kube-scheduler.yaml", "metadata: {name: kube-scheduler}\n")
		m.refuses(stopCtrls, nil)
	}, kubeadm())
}
