package host

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
)

func TestInspect_FollowsRepair(t *testing.T) {
	defaultDir := debian().with("default-data-dir", "/etc/default/etcd",
		"ETCD_NAME=cp1\nETCD_INITIAL_ADVERTISE_PEER_URLS="+ownPeerURL+"\n")
	defaultDir.dataDir = "/cp1.etcd"

	forEach(t, func(t *testing.T, m *machine) {
		expect := func(want State) {
			t.Helper()
			want.Name, want.PeerURLs, want.IsStaticPod = "cp1", []string{ownPeerURL}, m.isKubeadm
			want.IsAPIServerEnabled = m.isKubeadm
			want.DataDir, want.WALDir = m.dataDir, m.walDir
			m.changesNothing(func() {
				got, err := m.host.Inspect(t.Context())
				if diff := cmp.Diff(want, got); err != nil || diff != "" {
					t.Errorf("Inspect() returned the error %v and (-want +got):\n%s", err, diff)
				}
				got, err = m.host.Describe(t.Context())
				described := State{
					Name: want.Name, PeerURLs: want.PeerURLs, DataDir: want.DataDir, WALDir: want.WALDir,
					MemberID: want.MemberID, ClusterID: want.ClusterID,
				}
				if diff := cmp.Diff(described, got); err != nil || diff != "" {
					t.Errorf("Describe() returned the error %v and (-want +got):\n%s", err, diff)
				}
			})
		}
		expect(State{MemberID: oldID, ClusterID: clusterID, IsRunning: true})
		m.run(stop)
		expect(State{OldMemberID: oldID, IsStopped: true})
		m.run(join)
		expect(State{MemberID: learnerID, ClusterID: clusterID, IsRunning: true, RestoreRestartsEtcd: m.isKubeadm})
		m.run(restore)
		m.crash()
		expect(State{MemberID: learnerID, ClusterID: clusterID})
	}, append(allLayouts(), defaultDir)...)
}

func TestHost_DoesNotSupportWrappers(t *testing.T) {
	manifest := kubeadm().files[manifestPath]
	for _, l := range []layout{
		debian().with("script", "/usr/bin/etcd", "#!/bin/sh\n"),
		debian().with("shell", unitPath, "ExecStart=/bin/bash -c /usr/bin/etcd"),
		debian().with("container", unitPath, "ExecStart=/usr/bin/docker run etcd --config-file /in/container.yaml"),
		debian().with("no expansion", unitPath, "ExecStart=:/usr/bin/etcd"),
		kubeadm().with("shell in Pod", manifestPath, strings.Replace(manifest, "- etcd\n", "- sh\n", 1)),
	} {
		forEach(t, func(_ *testing.T, m *machine) {
			for _, c := range []command{inspect, stopAPIServer, stop, join, resume, restore} {
				m.refuses(c, ErrUnsupported)
			}
		}, l)
	}
}

func TestInspect_RefusesUnsafeHost(t *testing.T) {
	write := func(path, content string) func(*machine) {
		return func(m *machine) { m.write(path, m.read(path)+content) }
	}
	editManifest := func(from, to string) func(*machine) {
		return func(m *machine) { m.write(manifestPath, strings.Replace(m.read(manifestPath), from, to, 1)) }
	}
	for name, test := range map[string]struct {
		layout  layout
		prepare func(*machine)
		want    error // nil stands for any error
	}{
		"no unit":         {debian(), func(m *machine) { m.loadState = "not-found" }, ErrUnsupported},
		"masked unit":     {debian(), func(m *machine) { m.loadState = "masked" }, ErrUnsupported},
		"no systemctl":    {debian(), func(m *machine) { m.failAll("systemctl") }, ErrUnsupported},
		"other unit":      {debian(), func(m *machine) { m.isUnitUp = false }, errOtherEtcd},
		"no crictl":       {kubeadm(), func(m *machine) { m.failAll("crictl") }, errInjected},
		"unreadable data": {kubeadm(), func(m *machine) { m.failAll("stat /var/lib/etcd") }, errInjected},
		"second manifest": {kubeadm(), write(manifestPath+".bak", "metadata: {name: etcd}"), errConflictingManifest},
		"forced cluster":  {debian(), write("/etc/default/etcd", "ETCD_FORCE_NEW_CLUSTER=true\n"), nil},
		"forced in YAML":  {configFile(), write("/etc/etcd.yaml", "force-new-cluster: yes\n"), nil},

		"forced by Pod's variable": {kubeadm(), editManifest(
			"INITIAL_CLUSTER_STATE\n      value: new", "FORCE_NEW_CLUSTER\n      value: 'true'",
		), nil},
		"second manifest with a repeated key": {kubeadm(), write(
			manifestPath+".bak", "{spec: {volumes: [], volumes: []}, metadata: {name: etcd}}",
		), errConflictingManifest},
		"invalid --unit":       {kubeadm(), func(m *machine) { m.host.Unit = "../etcd" }, nil},
		"linked manifest":      {kubeadm(), func(m *machine) { m.replaceWithLink(manifestPath) }, nil},
		"no etcd container":    {kubeadm(), editManifest("    name: etcd\n", "    name: other\n"), nil},
		"Pod with config file": {kubeadm(), editManifest("--name=cp1", "--config-file=/etcd.yaml"), ErrUnsupported},
		"WAL in no volume":     {kubeadm(), editManifest("--name=cp1", "--wal-dir=/wal"), ErrUnsupported},
		"mounted data":         {debian(), func(m *machine) { m.mountPoint = m.paths().memberDir }, ErrUnsupported},
		"linked data, mounted WAL": {configFile(), func(m *machine) {
			m.replaceWithLink(m.paths().memberDir)
			m.mountPoint = m.walDir
		}, ErrUnsupported},
	} {
		test.layout.name = name
		forEach(t, func(_ *testing.T, m *machine) {
			test.prepare(m)
			m.refuses(inspect, test.want)
		}, test.layout)
	}
}

func TestStop_ToleratesHarmlessLayouts(t *testing.T) {
	manifest := kubeadm().files[manifestPath]
	stops := func(_ *testing.T, m *machine) {
		m.run(stop)
		m.hasOldData(m.movedPaths("." + oldID.String()))
	}
	forEach(t, stops,
		kubeadm().with("hidden copy", manifestDir+"/.etcd.yaml.swp", manifest),
		kubeadm().with("copy in a subdirectory", manifestDir+"/backup/etcd.yaml", manifest),
		kubeadm().with("copy from an earlier repair", config.RepairDir+"/etcd.yaml", manifest),
		debian().with("default --wal-dir", "/etc/default/etcd",
			debianEnv+"ETCD_WAL_DIR='/var/lib/etcd/default/member/wal'\n"),
	)
	t.Run("link to a mount point", func(t *testing.T) {
		forEach(t, func(t *testing.T, m *machine) {
			m.replaceWithLink(m.walDir)
			m.mountPoint = m.walDir
			stops(t, m)
		}, configFile())
	})
}

func TestInspect_IdentifiesStoppedMemberByNewestData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop)
		// The directory "member.0" is from a failed join, and belongs to no member.
		for id, age := range map[string]time.Duration{"0": 0, oldID.String(): time.Minute, "ff": time.Hour} {
			path := m.movedPaths("." + id).databasePath()
			m.write(path, "")
			require.NoError(t, os.Chtimes(m.local.pathUnderRoot(path), time.Time{}, time.Now().Add(-age)))
		}
		state, err := m.host.Inspect(t.Context())
		require.NoError(t, err)
		assert.Equal(t, oldID, state.OldMemberID)
	}, debian())
}

func TestHostPath_FollowsInnermostMount(t *testing.T) {
	svc, err := newEtcdPod(&staticPod{originalManifest: []byte(`
spec:
  containers:
  - name: etcd
    command: [etcd]
    volumeMounts:
    - {mountPath: /data/wal, name: ssd, subPath: etcd}
    - {mountPath: /data, name: disk}
    - {mountPath: /data/tmp, name: memory}
    - {mountPath: /data/pod, name: disk, subPathExpr: $(POD)}
  volumes:
  - {name: disk, hostPath: {path: /mnt/disk}}
  - {name: ssd, hostPath: {path: /mnt/ssd}}
  - {name: memory, emptyDir: {}}
`)})
	require.NoError(t, err)

	const unknown = ""
	for path, want := range map[string]string{
		"/data/etcd":    "/mnt/disk/etcd",
		"/data/wal":     "/mnt/ssd/etcd",
		"/data/tmp":     unknown,
		"/data/pod":     unknown,
		"/data/$(NAME)": unknown,
		"/database":     unknown,
	} {
		assert.Equal(t, want, svc.(*etcdPod).hostPath(path), path)
	}
}

func TestAdvertisedPeerURLs_AllowsSpaces(t *testing.T) {
	s := etcdSettings{"initial-advertise-peer-urls": "http://a, http://b"}
	assert.Equal(t, []string{"http://a", "http://b"}, s.advertisedPeerURLs())
}

func TestOverrides_TurnOffOnlyWhatIsOn(t *testing.T) {
	s := etcdSettings{"discovery-srv": "example.com", "feature-gates": "InitialCorruptCheck=false"}
	assert.Empty(t, s.withoutCorruptCheck())
	assert.Equal(t, []string{"--discovery-srv=", "--initial-cluster=PEERS", "--initial-cluster-state=existing"},
		s.overridesForJoining("PEERS").commandLineArgs())
}

func TestInspect_FailsIfItCannotReadWhatItReliesOn(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		operations := map[string]bool{}
		m.before = func(operation string) error {
			operations[operation] = true
			return nil
		}
		m.run(inspect)

		// The test for a read-only directory is optional, and kube-apiserver matters only with kubeadm.
		delete(operations, "open "+unitDir)
		delete(operations, "open "+manifestDir)
		if !m.isKubeadm {
			delete(operations, "stat "+apiServerPath)
		}
		for failing := range operations {
			m.before = func(operation string) error {
				if operation == failing {
					return errInjected
				}
				return nil
			}
			require.ErrorIs(t, inspect(t.Context(), &m.host), errInjected, failing)
		}
	}, kubeadm(), configFile())
}

func TestInspect_ReportsWhySystemctlFailed(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.failAll("systemctl")
		m.refuses(inspect, errInjected)
	}, debian())
}

func TestReadExecStart_PreservesQuotesAndSpecifiers(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.write("/override.conf", "[Service]\nExecStart=\nExecStart=/usr/bin/etcd\\\n--name \"a %H\" \\\n"+
			"# --old\n; --older\n--last \\\n\nRestart=always\n")
		u := &systemdUnit{sys: m, properties: map[string][]string{
			"FragmentPath": {unitPath}, "DropInPaths": {"/override.conf /deleted.conf"},
		}}
		require.NoError(m.t, u.readExecStart())
		if want := `/usr/bin/etcd --name "a %H"  --last`; u.execStart != want {
			t.Errorf("got %q, want %q", u.execStart, want)
		}
	}, debian())
}
