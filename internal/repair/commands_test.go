package repair

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// A fakeRepair is a repair of a stopped member of a fake cluster. Member 1 is the
// leader, and rejects every change after counting it.
type fakeRepair struct {
	t        *testing.T
	options  Options
	decision *decision
	kept     []*etcdtest.Member
	target   *etcdtest.Member
	// spare is not in the member list.
	spare *etcdtest.Member

	// disrupt is called when the title of a phase, or another message, starts with phase.
	phase   string
	disrupt func(*fakeRepair)
	// output holds what the commands have printed.
	output strings.Builder
}

func newFakeRepair(t *testing.T, numKept int) *fakeRepair {
	c := etcdtest.Start(t, numKept+2, 10)
	for _, m := range c.Members {
		m.SetKeys("right", "/key")
	}
	f := &fakeRepair{t: t, kept: c.Members[:numKept], target: c.Members[numKept], spare: c.Members[numKept+1]}
	f.target.Stop()
	f.spare.Update(func(m *etcdtest.Member) { m.Removed = true })

	d := &decision{
		ClusterID: c.ID, MemberID: f.target.ID, Name: "target", PeerURLs: peerURLs(1), NumVoters: numKept + 1,
	}
	for _, m := range f.kept {
		d.Keep, d.Endpoints = append(d.Keep, m.ID), append(d.Endpoints, m.URL)
	}
	f.options = Options{
		Method: check.DefaultMethod(), Manual: true, Member: d.Name, Dir: t.TempDir(), Timeout: DefaultTimeout,
	}
	f.options.Confirm.AssumeYes = true
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.options.Target.AddFlags(flags, etcdclient.System{RootDir: t.TempDir(), Dial: etcdtest.Dial})
	args := []string{"--endpoints=" + strings.Join(d.Endpoints, ",")}
	f.decision = d
	r := &repair{Options: &f.options, decision: d}
	require.NoError(t, errors.Join(flags.Parse(args), r.saveDecision()))
	return f
}

// Write receives the output of the command.
func (f *fakeRepair) Write(line []byte) (int, error) {
	f.output.Write(line)
	if f.disrupt != nil && (strings.Contains(string(line), "] "+f.phase) || strings.HasPrefix(string(line), f.phase)) {
		f.disrupt(f)
	}
	return f.t.Output().Write(line)
}

// expect runs a command. It must call the gRPC method if wantTopic is empty, and
// otherwise refuse without calling it.
func (f *fakeRepair) expect(
	command func(context.Context, *Options, io.Writer, io.Writer) error, method, wantTopic string,
) {
	f.t.Helper()
	err := command(f.t.Context(), &f.options, f, io.Discard)
	if refused, _ := errors.AsType[refusal](err); refused.topic != wantTopic {
		f.t.Errorf("got the runbook section %q, want %q; error: %v", refused.topic, wantTopic, err)
	}
	f.kept[0].Update(func(leader *etcdtest.Member) {
		if n := leader.CallCounts[method]; (n > 0) != (wantTopic == "") {
			f.t.Errorf("the leader received %d calls of %s; error: %v", n, method, err)
		}
	})
}

// run runs a command on h, or with the operator if h is nil.
func (f *fakeRepair) run(command func(*repair, context.Context) error, h *fakeHost) error {
	return f.options.execute(f.t.Context(), f, io.Discard, func(r *repair, ctx context.Context) error {
		if h != nil {
			h.repair, r.machine = r, h
		}
		return command(r, ctx)
	})
}

func (f *fakeRepair) updateKept(update func(*etcdtest.Member)) {
	for _, m := range f.kept {
		m.Update(update)
	}
}

func (f *fakeRepair) corruptKept()   { f.kept[1].SetKeys("wrong", "/key") }
func (f *fakeRepair) restartTarget() { f.target.Restart(f.t) }
func (f *fakeRepair) addVoter()      { f.spare.Update(func(m *etcdtest.Member) { m.Removed = false }) }

func (f *fakeRepair) isolateKept() {
	f.kept[1].Update(func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCTimeout })
}

func TestRemove_RemovesMemberOnlyIfSafe(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		phase     string
		disrupt   func(*fakeRepair)
		wantTopic string
	}{
		"safe":                         {},
		"kept members disagree":        {"Compare", (*fakeRepair).corruptKept, "no-majority"},
		"kept member is cut off early": {"Compare", (*fakeRepair).isolateKept, "member-down"},
		"kept member is cut off":       {"Remove", (*fakeRepair).isolateKept, "member-down"},
		"kept members lose majority":   {"Remove", (*fakeRepair).addVoter, "repair-resume"},
		"member runs again":            {"Remove", (*fakeRepair).restartTarget, "repair"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFakeRepair(t, 2)
				f.phase, f.disrupt = test.phase, test.disrupt
				f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, test.wantTopic)
			})
		})
	}
}

func TestRemove_NamesMissingDataDirBeforeFirstPhase(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		err := Remove(t.Context(), &newFakeRepair(t, 2).options, &out, io.Discard)
		before, _, found := strings.Cut(out.String(), "] Compare")
		if !found || !strings.Contains(before, "--data-dir") {
			t.Errorf("--data-dir is not named before the first phase (error: %v):\n%s", err, &out)
		}
	})
}

// The alarms are the first thing that Rejoin changes.
func TestRejoin_ChangesClusterOnlyIfVotersAgree(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		numKept   int
		disrupt   func(*fakeRepair)
		wantTopic string
	}{
		"all agree":           {numKept: 2},
		"two disagree":        {2, (*fakeRepair).corruptKept, "no-majority"},
		"one of four differs": {4, (*fakeRepair).corruptKept, "repair"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFakeRepair(t, test.numKept)
				f.removeTarget()
				f.phase, f.disrupt = "Compare", test.disrupt
				f.expect(Rejoin, pb.Maintenance_Alarm_FullMethodName, test.wantTopic)
			})
		})
	}
}

func TestRemove_ProceedsIfMajorityOfLargerClusterAgrees(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 4)
		f.corruptKept()
		f.kept[0].Update(func(m *etcdtest.Member) { m.ReconfigureFunc = func(any) { f.removeTarget() } })
		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "")
		require.Contains(t, f.output.String(), "Remove every divergent member before you rejoin any")
		require.Contains(t, f.output.String(), "that is not confirmed for B.")
		require.NotContains(t, f.output.String(), "can lose its quorum")
	})
}

func TestRemove_RefusesAnotherCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.decision.ClusterID++
		f.rewriteDecision()
		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "repair-resume")
	})
}

func TestRejoin_RefusesBeforeRemoval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		newFakeRepair(t, 2).expect(Rejoin, pb.Maintenance_Alarm_FullMethodName, "repair-resume")
	})
}

func TestUndo_RefusesAfterRemoval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.removeTarget()
		err := Undo(t.Context(), &f.options, f, io.Discard)
		if err == nil || !strings.Contains(err.Error(), "has been removed") {
			t.Errorf("got the error %v, want a refusal to start a removed member", err)
		}
	})
}

// The old data stays on the volume, so a replacement that does not fit beside it cannot start.
func TestRemove_RefusesWithoutRoomForReplacement(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.options.DataDir = "/"
		f.kept[1].Update(func(m *etcdtest.Member) { m.ExtraDBSize = 1 << 60 })
		f.phase, f.disrupt = "This command will", func(*fakeRepair) { t.Error("the repair has begun") }
		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "repair")
	})
}

func TestRemove_DoesNotBlameQuorumForConnectionSettings(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ca := testutil.NewCA(t.TempDir())
		cert := ca.Issue("member", testutil.WithHosts("127.0.0.1"))
		endpoints := "--endpoints=" + etcdtest.StartWithTLSConfig(t, 1, 5, ca.ServerTLS(cert)).URLs()[0]

		for want, args := range map[string][]string{
			"Correct --endpoints and the TLS flags": {endpoints},
			"missing.crt":                           {endpoints, "--cacert=missing.crt"},
		} {
			o := Options{
				Method: check.DefaultMethod(), Manual: true, Member: "A", Dir: t.TempDir(), Timeout: DefaultTimeout,
			}
			flags := pflag.NewFlagSet("", pflag.ContinueOnError)
			o.Target.AddFlags(flags, etcdclient.System{RootDir: t.TempDir(), Dial: etcdtest.Dial})
			require.NoError(t, flags.Parse(args))

			err := Remove(t.Context(), &o, io.Discard, io.Discard)
			require.ErrorContains(t, err, want)
			require.NotContains(t, err.Error(), "quorum-lost")
		}
	})
}

func TestRejoin_AsksForReviewOnlyIfWritesMayBeLost(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		attempts   [][]string // the keys that each run of "remove" finds
		wantReview bool
	}{
		"nothing lost":            {[][]string{nil}, false},
		"lost":                    {[][]string{{"/lost"}}, true},
		"only in the first list":  {[][]string{{"/lost"}, nil}, true},
		"only in the second list": {[][]string{nil, {"/lost"}}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFakeRepair(t, 2)
				for _, keys := range test.attempts {
					f.options.DataDir = f.writeOldData(keys...)
					require.Contains(t, f.outputOf(Remove), "LOST WRITES")
				}
				f.replaceWithVoter()

				out := f.outputOf(Rejoin)
				require.Contains(t, out, "Repair complete")
				require.Equal(t, test.wantReview, strings.Contains(out, "Review the lost writes"), out)
			})
		})
	}
}

func TestRemove_DoesNotBlameQuorumIfOnlyLocalMemberWasAsked(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.options.Dir = t.TempDir() // has no decision
		dir := f.options.RootDir + "/etc/kubernetes/manifests"
		require.NoError(t, os.MkdirAll(dir, 0o700))
		manifest := "spec: {containers: [{command: [etcd, '--listen-client-urls=" + f.target.URL + "']}]}"
		require.NoError(t, os.WriteFile(dir+"/etcd.yaml", []byte(manifest), 0o600))
		f.options.Target.AddFlags(pflag.NewFlagSet("", pflag.ContinueOnError), f.options.System)

		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "not-starting")
	})
}

func TestRemove_DoesNotTakeSilentMemberForStopped(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.options.Timeout = time.Second
		f.target.Update(func(m *etcdtest.Member) { m.StatusErr = rpctypes.ErrGRPCTimeout })
		f.restartTarget()
		require.ErrorContains(t, f.run((*repair).remove, nil), "not seen to stop")
	})
}

func TestRemove_WithdrawsInstructionToStopIfKeptMemberFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.phase, f.disrupt = "ACTION: Stop", func(f *fakeRepair) { f.kept[1].Stop() }
		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "member-down")
		require.Contains(t, f.output.String(), "Do NOT stop target")
	})
}

func TestObserve_BelievesMostCommonMemberList(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.target.Update(func(m *etcdtest.Member) {
			m.MutateResponse = func(resp any) {
				if list, ok := resp.(*pb.MemberListResponse); ok {
					list.Members[0].Name = "wrong"
				}
			}
		})
		f.restartTarget()
		// A member checks permissions only once it is up to date, so its list counts too.
		f.kept[1].Update(func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCPermissionDenied })

		f.succeeds(func(r *repair, ctx context.Context) error {
			obs, err := r.observe(ctx)
			require.Equal(t, "A, B and C", obs.members.filter(func(m member) bool { return m.inSync }).String())
			return err
		}, nil)
	})
}
