package repair

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/repair/lostwrites"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// repairDirV1 has the files of two real repairs at commit 2501c833, apart from their snapshots. Never edit
// these files. Each repair has removed m1, which has not rejoined yet. Under systemd, m1 was divergent and
// had three lost writes. With --manual, m1 was only down.
const repairDirV1 = "testdata/v1"

func TestRepairDirV1_OpensWhole(t *testing.T) {
	dir := testutil.PrivateCopy(t, repairDirV1)
	for name, options := range map[string]*Options{
		"etcd.json":      {Dir: dir},
		"manual-m1.json": {Dir: dir, Manual: true, Member: "m1"},
	} {
		r := &repair{Options: options}
		require.NoError(t, r.loadDecision())
		require.NotNil(t, r.decision, "%s was not found", name)
		testutil.AssertKeepsJSON(t, testutil.Must(os.ReadFile(filepath.Join(dir, name))), r.decision)
		assert.True(t, r.hasLostWrites(), "the list that belongs to %s was not found", name)
	}
}

// Version 1 also has these fields, which the repairs in repairDirV1 did not set.
func TestRepairDirV1_KeepsRareFields(t *testing.T) {
	d := testutil.DecodeWhole[decision](t, []byte(`{"name_shared": true, "installer": "k3s", "data_dir": "/data",
		"needs_key_reads": true, "api_server": "reset"}`))
	assert.Equal(t, apiServerReset, d.APIServer)
}

func TestRepairDirV1_KeepsFormatOfLostWrites(t *testing.T) {
	path := filepath.Join(repairDirV1, "20270105-144152.732", "lost-writes-20270105-144158.600.jsonl")
	var keys []string
	for line := range bytes.Lines(testutil.Must(os.ReadFile(path))) {
		keys = append(keys, string(testutil.DecodeWhole[lostwrites.LostWriteExportRecord](t, line).Key))
	}
	assert.Equal(t, []string{"/lost", "/changed", "/deleted"}, keys)
}

// The command gets no endpoints, so only the decision can lead it to the kept members.
func TestRepairDirV1_ContinuesWithRejoin(t *testing.T) {
	for name, options := range map[string]Options{"systemd": {}, "manual": {Manual: true, Member: "m1"}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var changes []any
				startKeptMembersV1(t)[0].Update(func(leader *etcdtest.Member) {
					leader.ReconfigureFunc = func(req any) { changes = append(changes, req) }
				})

				f := &fakeRepair{t: t, options: options}
				f.options.Dir, f.options.Confirm.AssumeYes = testutil.PrivateCopy(t, repairDirV1), true
				f.options.Method, f.options.Timeout = check.DefaultMethod(), DefaultTimeout
				system := etcdclient.System{RootDir: t.TempDir(), Dial: etcdtest.Dial}
				f.options.Target.AddFlags(pflag.NewFlagSet("", pflag.ContinueOnError), system)

				// The fake members do not list the learner, so the command fails after adding it.
				err := f.run((*repair).rejoin, &fakeHost{state: host.State{IsStopped: true}})
				require.Len(t, changes, 1, "error: %v", err)
				added, ok := changes[0].(*pb.MemberAddRequest)
				require.True(t, ok, "got the request %T", changes[0])
				assert.True(t, added.GetIsLearner())
				assert.Equal(t, []string{"http://127.0.0.1:2380"}, added.GetPeerURLs())
			})
		})
	}
}

// startKeptMembersV1 starts the members that the repairs in repairDirV1 keep, with the leader first. It
// must run in a synctest bubble, where the addresses are not the host's.
func startKeptMembersV1(t *testing.T) []*etcdtest.Member {
	ids := []quorum.MemberID{0xd07d5325fff892c1, 0xb7bacd4212cc9323}
	addresses := []string{"127.0.0.1:3379", "127.0.0.1:4379"}
	members := etcdtest.Start(t, len(ids), 10).Members
	for i, m := range members {
		m.Stop()
		m.Update(func(m *etcdtest.Member) { m.ClusterID, m.ID, m.LeaderID = 18060999027285780915, ids[i], ids[0] })
		m.SetKeys("right", "/key")
		m.Listen(t, addresses[i])
	}
	return members
}
