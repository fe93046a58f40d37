package repair

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// leaveOnlyA makes A the only member, as after --force-new-cluster.
func (f *fakeRepair) leaveOnlyA() {
	f.target.Stop()
	f.removeTarget()
	f.kept[1].Stop()
	f.kept[1].Update(func(m *etcdtest.Member) { m.Removed = true })
}

// wipeA makes A the only member of an empty cluster with the old ID.
func (f *fakeRepair) wipeA() {
	f.leaveOnlyA()
	f.kept[0].SetKeys("")
}

func TestRemove_RefusesToLeadDataIntoEmptyCluster(t *testing.T) {
	t.Parallel()
	denyCount := func(f *fakeRepair) {
		f.leaveOnlyA()
		f.kept[0].Update(func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCPermissionDenied })
	}
	for name, test := range map[string]struct {
		setUp func(*fakeRepair)
		local host.State
		want  string
	}{
		"empty":                   {(*fakeRepair).wipeA, host.State{MemberID: 3}, "has no keys"},
		"empty, data moved aside": {(*fakeRepair).wipeA, host.State{OldMemberID: 3}, "has no keys"},
		"keys cannot be counted":  {denyCount, host.State{MemberID: 3}, "is not known to have keys"},
		"empty, but no data here": {(*fakeRepair).wipeA, host.State{}, ""},
		"forced new cluster":      {(*fakeRepair).leaveOnlyA, host.State{MemberID: 3}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, h := newUnrepaired(t), &fakeHost{state: test.local}
				f.options.Manual, h.state.Name, h.state.PeerURLs = false, "C", peerURLs(3)
				if h.state.MemberID != 0 {
					h.state.ClusterID = f.decision.ClusterID
				}
				test.setUp(f)
				err := f.run((*repair).remove, h)
				if test.want == "" {
					require.NoError(t, err)
					assert.Contains(t, f.output.String(), "Warning: A is the only member")
					return
				}
				require.ErrorContains(t, err, test.want)
				assert.Empty(t, h.changes)
			})
		})
	}
}

func TestResume_DoesNotContinueInEmptyClusterOfKeptMember(t *testing.T) {
	wipe, stopped := (*fakeRepair).wipeA, host.State{IsStopped: true}
	runChangeTests(t, (*repair).remove, map[string]changeTest{"remove": {setUp: wipe, wantErr: "has no keys"}})
	runChangeTests(t, (*repair).rejoin, map[string]changeTest{
		"rejoin":                            {setUp: wipe, local: stopped, wantErr: "has no keys"},
		"rejoin after a forced new cluster": {setUp: (*fakeRepair).leaveOnlyA, local: stopped, want: "MemberAdd"},
	})
	// The old cluster may need the member for its quorum.
	runChangeTests(t, (*repair).undo, map[string]changeTest{"undo": {setUp: wipe, want: "Resume"}})
}
