package check

import (
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/etcdtest"
	"github.com/etcd-parallax/parallax/internal/report"
)

// openTestBackup writes and opens a snapshot file, and returns it as if it had
// been compared with members whose highest revision is maxMemberRevision.
func openTestBackup(t *testing.T, contents etcdtest.Database, maxMemberRevision int64) restore {
	t.Helper()
	path := etcdtest.TempSnapshot(t, "backup.db", contents)
	db, err := database.ReadFile(t.Context(), path, database.NewPool(database.DefaultMemoryLimit), nil)
	if err != nil {
		t.Fatal(err)
	}
	return restore{file{database.Source{DB: db}, &report.Snapshot{Name: path}}, maxMemberRevision}
}

// No revision may be used twice, however often the cluster is restored, and
// from whichever file.
func TestRevisionBump_ExceedsAllRevisionsOfFileAndMembers(t *testing.T) {
	const headroom = 1_000_000_000
	base := etcdtest.Database{Records: etcdtest.BaseRecords()}
	for name, tc := range map[string]struct {
		file              etcdtest.Database
		maxMemberRevision int64
	}{
		"first restore":                   {base, 5000},
		"second restore of the same file": {base, headroom + 5000},
		"third restore of the same file":  {base, 2*headroom + 5000},
		"file was taken between two restores": {
			etcdtest.Database{
				Records:         etcdtest.BaseRecords(&mvccpb.KeyValue{ModRevision: headroom + 11}),
				CompactRevision: headroom + 11,
			},
			2*headroom + 5000,
		},
		"file is newer than the members": {
			etcdtest.Database{Records: etcdtest.BaseRecords(etcdtest.KeyValueAt("/new", "", 2*headroom))},
			5000,
		},
		"newest records of the file were compacted": {
			etcdtest.Database{Records: etcdtest.BaseRecords(), CompactRevision: 3 * headroom},
			5000,
		},
	} {
		b := openTestBackup(t, tc.file, tc.maxMemberRevision)
		maxRevision, bump := b.revisionBump()
		// This is how etcdutl computes the revision of the restored cluster.
		restoredRevision := b.file.LastRecordRevision + bump
		if bump <= 0 || maxRevision < max(tc.maxMemberRevision, b.file.Revision) ||
			restoredRevision < maxRevision+headroom {
			t.Errorf("%s: restored revision = %d with a previous maximum of %d, want it %d above all revisions",
				name, restoredRevision, maxRevision, headroom)
		}
	}

	b := openTestBackup(t, base, math.MaxInt64-5)
	intro, commands, _ := b.instructions(nil, config.LocalInstallation{}, time.Now())
	if commands != nil || !strings.Contains(intro, "Do not") {
		t.Errorf("got instructions %q %q, want a refusal because revisions would overflow", intro, commands)
	}
}

func TestRestoreInstructions_OmitLearners(t *testing.T) {
	b := openTestBackup(t, etcdtest.Database{Records: etcdtest.BaseRecords()}, 12)
	members := []*pb.Member{
		{Name: "voter", PeerURLs: []string{"https://10.0.0.1:2380"}},
		{Name: "standby", PeerURLs: []string{"https://10.0.0.2:2380"}, IsLearner: true},
	}
	_, commands, _ := b.instructions(members, config.LocalInstallation{}, time.Now())
	if len(commands) != 1 || strings.Contains(commands[0], "standby") {
		t.Errorf("got the commands %q, want one that lists only the voter", commands)
	}
}

// The instructions must suit the local etcd installation. A distribution that
// manages etcd itself would ignore a directory written by etcdutl, and an
// unknown data directory must not be guessed.
func TestRestoreInstructions_MatchLocalInstallation(t *testing.T) {
	const nodes = "../../config/testdata/nodes"
	customRoot := t.TempDir()
	manifestPath := filepath.Join(customRoot, "etc/kubernetes/manifests/etcd.yaml")
	manifest := "- --data-dir=/srv/etcd\n" +
		"- --wal-dir=/srv/wal\n" +
		"- --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379\n"
	if err := os.MkdirAll(filepath.Dir(manifestPath), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(manifestPath, []byte(manifest), 0o600); err != nil {
		t.Fatal(err)
	}

	b := openTestBackup(t, etcdtest.Database{Records: etcdtest.BaseRecords()}, 12)
	members := []*pb.Member{
		{Name: "a", PeerURLs: []string{"https://10.0.0.1:2380"}},
		{Name: "b", PeerURLs: []string{"https://10.0.0.2:2380"}},
	}
	resetArgs := " server --cluster-reset --cluster-reset-restore-path=" + b.file.entry.Name + "\n"
	for _, tc := range []struct{ rootDir, clientURL, want string }{
		{nodes + "/rke2", "https://10.0.0.1:2379", "\nrke2" + resetArgs},
		{nodes + "/k3s", "https://127.0.0.1:2379", "\nk3s" + resetArgs},
		{nodes + "/openshift", "https://localhost:2379", "OpenShift has its own restore procedure"},
		{nodes + "/kops", "https://127.0.0.1:4001", "kOps has its own restore procedure"},
		{nodes + "/kubeadm", "https://10.0.0.1:2379", " --data-dir /var/lib/etcd "},
		{nodes + "/kubespray", "https://10.0.0.1:2379", " --data-dir /var/lib/etcd "},
		{
			customRoot, "https://10.0.0.1:2379",
			" --data-dir /srv/etcd --bump-revision 1000000001 --mark-compacted --wal-dir /srv/wal\n",
		},
		// The etcd on this host is not a member of the cluster.
		{nodes + "/rke2", "https://10.9.9.9:2379", " --data-dir DATA_DIR "},
		{t.TempDir(), "https://10.0.0.1:2379", " --data-dir DATA_DIR "},
	} {
		local := config.DetectLocalInstallation(tc.rootDir, []string{tc.clientURL})
		intro, commands, notes := b.instructions(members, local, time.Now())
		got := intro + "\n" + strings.Join(append(commands, notes...), "\n") + "\n"

		if !strings.Contains(got, tc.want) {
			t.Errorf("%s, %s: want %q in:\n%s", tc.rootDir, tc.clientURL, tc.want, got)
		}
		if strings.Contains(got, "etcdutl") == strings.Contains(got, "its own restore") {
			t.Errorf("%s: want either etcdutl or the distribution's own procedure:\n%s", tc.rootDir, got)
		}
		usesLocalDataDir := strings.Contains(tc.want, "--data-dir /")
		if strings.Contains(got, "the other hosts use the same paths") != usesLocalDataDir {
			t.Errorf("%s: want a reminder to check the directories of other hosts: %v\n%s",
				tc.rootDir, usesLocalDataDir, got)
		}
	}
}

// In --initial-cluster, etcd requires the member's name before each of its
// URLs.
func TestRestoreInstructions_ListEveryPeerURL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		endpoint := etcdtest.StartWith(t, func(m *etcdtest.Member) {
			etcdtest.ServeRecords(12, 0, etcdtest.BaseRecords(etcdtest.KeyValueAt("/new", "", 12))...)(m)
			m.MemberListOverride = []*pb.Member{
				{ID: 1, Name: "a", ClientURLs: []string{m.URL}, PeerURLs: []string{"http://a:1", "http://b:1"}},
			}
		})
		file := writeSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
		runCheckSnapshot(t, "--endpoints", endpoint, "--restore-commands", file).expect(t, 0,
			" --initial-cluster a=http://a:1,a=http://b:1 ",
			" --initial-advertise-peer-urls http://a:1,http://b:1 ")
	})
}
