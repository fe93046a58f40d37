package repair

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// newUnrepaired returns a cluster in which C differs from A and B, and no repair has begun. Its leader
// accepts membership changes, and the learner that it adds is the spare, D.
func newUnrepaired(t *testing.T) *fakeRepair {
	f := newFakeRepair(t, 2)
	f.options.Dir, f.options.Member = filepath.Join(t.TempDir(), "repair"), "C"
	f.options.Environ = []string{"TMPDIR=" + t.TempDir()}
	f.decision.PeerURLs = peerURLs(3)
	f.restartDivergentTarget()
	f.target.Update(func(m *etcdtest.Member) { m.PeerURLs = peerURLs(3) })
	f.updateKept(func(m *etcdtest.Member) {
		m.PeerURLs = peerURLs(int(m.ID))
		m.MutateResponse = func(resp any) {
			if status, ok := resp.(*pb.StatusResponse); ok {
				status.DbSizeQuota = 2 << 30
			}
		}
		m.ReconfigureFunc = func(req any) {
			switch req := req.(type) {
			case *pb.MemberRemoveRequest:
				assert.EqualValues(t, 3, req.GetID())
				f.removeTarget()
			case *pb.MemberAddRequest:
				assert.True(t, req.GetIsLearner())
				assert.Equal(t, peerURLs(3), req.GetPeerURLs())
				f.replaceWithLearner()
			case *pb.MemberPromoteRequest:
				assert.EqualValues(t, 4, req.GetID())
				f.replaceWithVoter()
			}
		}
	})
	return f
}

// shortlyAfter makes the operator or the host act a moment after the given message. The odd delay
// keeps the action from coinciding with a poll.
func (f *fakeRepair) shortlyAfter(message string, act func()) {
	f.phase, f.disrupt = message, func(*fakeRepair) { time.AfterFunc(233*time.Millisecond, act) }
}

// succeeds runs a command that must succeed, and separates its output from that of the next command.
func (f *fakeRepair) succeeds(command func(*repair, context.Context) error, h *fakeHost) {
	f.t.Helper()
	require.NoError(f.t, f.run(command, h))
	f.output.WriteString("----\n")
}

// transcript returns the output of the commands, without the parts that vary from run to run.
func (f *fakeRepair) transcript() string {
	text := strings.ReplaceAll(f.output.String(), f.options.Dir, "DIR")
	text = regexp.MustCompile(`http://127[\d.]+:\d+`).ReplaceAllString(text, "URL")
	return regexp.MustCompile(`\d{8}-[\d.]{10}|\d{4}-\d\d-\d\d.[\d:]+(Z| UTC)`).ReplaceAllString(text, "TIME")
}

// storeVotes sets the version and raft's configuration in the databases of the kept members.
func (f *fakeRepair) storeVotes(version, confState string) {
	f.updateKept(func(m *etcdtest.Member) {
		m.Version = version
		m.Database.ExtraEntries = map[string]map[string]string{
			"cluster": {"clusterVersion": version}, "meta": {"confState": confState},
		}
	})
}

func denySnapshots(m *etcdtest.Member) {
	m.MethodErrors = map[string]error{pb.Maintenance_Snapshot_FullMethodName: rpctypes.ErrGRPCPermissionDenied}
}

func (f *fakeRepair) fillQuota() {
	f.kept[1].Update(func(m *etcdtest.Member) { m.ExtraDBSize = 2 << 30 })
}

func TestRepair_GuidesOperatorFromStartToFinish(t *testing.T) {
	t.Parallel()
	onHost := func(f *fakeRepair) *fakeHost {
		f.options.Manual, f.options.Member = false, ""
		f.phase, f.disrupt = "(host: Stop", func(f *fakeRepair) { f.target.Stop() }
		return &fakeHost{state: host.State{MemberID: 3, IsRunning: true, IsStaticPod: true}}
	}
	for name, story := range map[string]func(*fakeRepair){
		"kubeadm": func(f *fakeRepair) {
			f.succeeds((*repair).remove, onHost(f))
			f.succeeds((*repair).rejoin, &fakeHost{state: host.State{IsStopped: true, IsStaticPod: true}})
		},
		"declined-and-undone": func(f *fakeRepair) {
			f.options.Confirm = confirm.Options{Input: strings.NewReader("C\nno\nyes\n")}
			require.ErrorIs(f.t, f.run((*repair).remove, onHost(f)), confirm.ErrDeclined)
			f.kept[0].Stop() // an undo needs no quorum
			f.isolateKept()
			f.shortlyAfter("(host: Resume", f.restartTarget)
			f.succeeds((*repair).undo, &fakeHost{state: host.State{RestoreRestartsEtcd: true}})
		},
		"manual-with-doubtful-leader": func(f *fakeRepair) {
			f.kept[1].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
			_, _ = f.target.MoveLeader(f.t.Context(), &pb.MoveLeaderRequest{TargetID: 3})
			f.options.Keep = []string{"A", "B"}
			f.shortlyAfter("ACTION: Stop", f.target.Stop)
			f.succeeds((*repair).remove, nil)
			f.succeeds((*repair).remove, nil) // nothing is left to do
			f.succeeds((*repair).rejoin, nil)
		},
		"k3s": func(f *fakeRepair) {
			dir := f.options.RootDir + "/var/lib/rancher/k3s/server/db/etcd"
			config := "data-dir: /data\ninitial-advertise-peer-urls: " + f.target.URL + "\n"
			require.NoError(f.t, os.MkdirAll(dir, 0o700))
			require.NoError(f.t, os.WriteFile(dir+"/config", []byte(config), 0o600))
			f.shortlyAfter("ACTION: Stop", f.target.Stop)
			f.succeeds((*repair).remove, nil)
			f.shortlyAfter("ACTION: On the host", func() {
				f.replaceWithLearner()
				time.AfterFunc(time.Second, f.replaceWithVoter)
			})
			f.succeeds((*repair).rejoin, nil)
		},
		"successor-on-another-host": func(f *fakeRepair) {
			f.target.Stop()
			f.removeTarget()
			f.options.PeerURLs = peerURLs(3)
			f.succeeds((*repair).remove, nil)
			f.addVoter()
			f.succeeds((*repair).rejoin, &fakeHost{state: host.State{IsStaticPod: true}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newUnrepaired(t)
				story(f)
				testutil.Golden(t, "testdata/"+name+".txt", f.transcript())
				require.ErrorContains(t, f.run((*repair).rejoin, nil), "no repair is in progress")
				require.ErrorContains(t, f.run((*repair).undo, nil), "no repair is in progress")
			})
		})
	}
}

func TestRemove_WarnsBeforeAskingForConsent(t *testing.T) {
	t.Parallel()
	var all strings.Builder
	for _, test := range []struct {
		situation string
		setUp     func(*fakeRepair)
	}{
		{"C is down, and B has copied the data of A", func(f *fakeRepair) {
			f.target.Stop()
			f.kept[1].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
		}},
		{"C has started a cluster of its own, and D is a learner", func(f *fakeRepair) {
			f.target.Update(func(m *etcdtest.Member) { m.ClusterID++ })
			f.spare.Update(func(m *etcdtest.Member) { m.Removed, m.IsLearner = false, true })
			f.storeVotes("3.6.0", `{"voters":[1,2,3],"learners":[4]}`)
		}},
		{"C has the right data, but no vote", func(f *fakeRepair) {
			f.target.SetKeys("right", "/key")
			f.storeVotes("3.6.0", `{"voters":[1,2],"learners":[3]}`)
		}},
		{"etcd 3.4, with --keep and --read-keys", func(f *fakeRepair) {
			f.storeVotes("3.4.0", "{}")
			f.updateKept(func(m *etcdtest.Member) { m.MutateResponse = nil }) // reports no quota
			f.options.Keep, f.options.ReadKeys = []string{"A", "B"}, true
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newUnrepaired(t)
			f.dryRun()
			test.setUp(f)
			f.succeeds((*repair).remove, nil)
			assert.NoDirExists(t, f.options.Dir)
			fmt.Fprintf(&all, "# %s\n%s", test.situation, f.transcript())
		})
	}
	testutil.Golden(t, "testdata/dry-runs.txt", all.String())
}

func TestRemove_RefusesBeforeFirstPhase(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		setUp   func(*fakeRepair)
		wantErr string
	}{
		"a kept member has no vote": {wantErr: "not safe with this member list\nThe list", setUp: func(f *fakeRepair) {
			f.storeVotes("3.6.0", `{"voters":[1,3],"learners":[2]}`)
		}},
		"a voter that seems down is a stale entry": {wantErr: "runbook membership", setUp: func(f *fakeRepair) {
			f.storeVotes("3.6.0", `{"voters":[1,3]}`)
			f.kept[1].Stop()
			f.target.Stop()
		}},
		"the votes are not stored yet": {wantErr: "really have votes", setUp: func(f *fakeRepair) {
			f.storeVotes("3.5.0", "{}")
			f.options.Keep = []string{"A", "B"}
		}},
		"etcd 3.4 never stores the votes": {wantErr: "name them in --keep", setUp: func(f *fakeRepair) {
			f.storeVotes("3.4.0", "{}")
		}},
		"the user may not read snapshots": {wantErr: "--user=root", setUp: func(f *fakeRepair) {
			f.updateKept(denySnapshots)
		}},
		"the password is wrong": {wantErr: "Correct --user", setUp: func(f *fakeRepair) {
			f.updateKept(func(m *etcdtest.Member) { m.User, m.Password = "root", "secret" })
			require.NoError(f.t, f.options.Flags.Set("user", "root:wrong"))
		}},
		"there is no quorum": {wantErr: "the cluster has no quorum", setUp: func(f *fakeRepair) {
			f.kept[0].Stop()
			f.target.Stop()
			f.isolateKept()
		}},
		"a snapshot could exceed the quota": {wantErr: "runbook nospace", setUp: (*fakeRepair).fillQuota},
		"the operator does not risk the quota": {wantErr: "not confirmed", setUp: func(f *fakeRepair) {
			f.fillQuota()
			f.options.ReadKeys, f.options.Confirm = true, confirm.Options{Input: strings.NewReader("no\n")}
		}},
		"a dry run cannot ask about the quota": {wantErr: "runbook nospace", setUp: func(f *fakeRepair) {
			f.fillQuota()
			f.options.ReadKeys, f.options.Confirm.DryRun = true, true
		}},
		"the data does not fit in memory": {wantErr: "80% of the memory limit", setUp: func(f *fakeRepair) {
			f.options.MaxMemoryBytes = 10
		}},
		"the member could not rejoin": {wantErr: "special characters", setUp: func(f *fakeRepair) {
			f.target.Update(func(m *etcdtest.Member) { m.PeerURLs = []string{"http://$host"} })
		}},
		"--data-dir does not exist": {wantErr: "omit the flag", setUp: func(f *fakeRepair) {
			f.options.DataDir = "/typo"
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newUnrepaired(t)
				test.setUp(f)
				f.phase, f.disrupt = "This command will", func(*fakeRepair) { t.Fatal("the repair has begun") }
				require.ErrorContains(t, f.run((*repair).remove, nil), test.wantErr)
			})
		})
	}
}

func TestRemove_WarnsAboutOtherConfiguredPeerURL(t *testing.T) {
	t.Parallel()
	for url, wantWarning := range map[string]bool{"http://host3": false, "http://moved": true, "http://$(IP)": false} {
		synctest.Test(t, func(t *testing.T) {
			f := newUnrepaired(t)
			f.dryRun()
			f.options.Manual = false
			state := host.State{MemberID: 3, IsRunning: true, PeerURLs: []string{url}}
			f.succeeds((*repair).remove, &fakeHost{state: state})
			if wantWarning {
				assert.Regexp(t, `Warning: .*http://host3.*http://moved.*runbook membership`, f.output.String())
			} else {
				assert.NotContains(t, f.output.String(), "runbook membership")
			}
		})
	}
}
