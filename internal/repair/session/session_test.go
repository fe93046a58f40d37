package session

import (
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/repairtest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// connectSimulated connects to sim in the way that the command does.
func connectSimulated(t *testing.T, sim *simulation.Cluster) *etcdclient.Cluster {
	t.Helper()
	var target etcdclient.Target
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(flags, repairtest.New(t, sim).System())
	if err := errors.Join(flags.Set("endpoints", sim.URLs()[0]), target.LoadConnectionSettings()); err != nil {
		t.Fatal(err)
	}
	c, err := target.Connect(t.Context(), cli.NewProgress(io.Discard))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestReadFirstKeys_CrashesAtMostOneMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, 3)
		repairtest.Put(t, sim, "fatal")
		for _, m := range sim.Members() {
			m.CrashOnRead([]byte("fatal"))
		}
		c := connectSimulated(t, sim)
		defer c.Close()

		if _, ok := readFirstKeys(t.Context(), c); ok {
			t.Error("readFirstKeys succeeded, want failure")
		}
		if down := slices.DeleteFunc(sim.Members(), (*simulation.Member).IsRunning); len(down) != 1 {
			t.Errorf("%d members crashed, want 1", len(down))
		}
	})
}

// A slow key scan makes the run long, but does not give the monitor additional
// time to confirm that a member still diverges in revisions or leases.
func TestNewClusterState_MonitorCompleteIgnoresOtherPhases(t *testing.T) {
	for duration, want := range map[time.Duration]bool{time.Second: false, revisionSkewConfirmTime: true} {
		synctest.Test(t, func(t *testing.T) {
			c := connectSimulated(t, simulation.New(1, 3))
			defer c.Close()
			obs := diagnosis.Observations{MonitorDuration: duration} // The leases were not shown to be equal.
			result := diagnosis.NewResult(obs, time.Now(), time.Minute)
			if got := newClusterState(c, &result).MonitorComplete; got != want {
				t.Errorf("MonitorComplete = %t after monitoring for %s, want %t", got, duration, want)
			}
		})
	}
}

func TestHasKubernetesData_RequiresSystemNamespace(t *testing.T) {
	for key, want := range map[string]bool{
		"/registry/namespaces/kube-system":      true,
		"/kubernetes.io/namespaces/kube-system": true,
		"/registry/namespaces/kube-system/x":    false,
		"/registry/services/orders/10.0.0.7":    false,
	} {
		synctest.Test(t, func(t *testing.T) {
			sim := simulation.New(1, 3)
			repairtest.Put(t, sim, key)
			c := connectSimulated(t, sim)
			defer c.Close()
			if got := hasKubernetesData(t.Context(), c); got != want {
				t.Errorf("hasKubernetesData = %t with the key %s, want %t", got, key, want)
			}
		})
	}
}

func TestPlanIfNeeded_RejectsInterruptedRun(t *testing.T) {
	result := diagnosis.Result{Observations: diagnosis.Observations{Interrupted: true}}
	var outcome PlanningResult
	if err := new(Session).planIfNeeded(t.Context(), &result, false, &outcome); outcome.Plan != nil || err == nil {
		t.Errorf("got plan %v and error %v, want only an error", outcome.Plan, err)
	}
}

// During a repair, the verdict must not be "consistent". The operator would stop
// there while a member is still missing.
func TestSetRepairStatus_UnfinishedRepairIsDivergent(t *testing.T) {
	for _, tt := range []struct {
		observed   report.Status
		isComplete bool
		want       report.Status
	}{
		{report.StatusDivergent, false, report.StatusDivergent},
		{report.StatusDivergent, true, report.StatusDivergent},
		{report.StatusConsistent, false, report.StatusDivergent},
		{report.StatusConsistent, true, report.StatusConsistent},
	} {
		r := &report.Report{Status: tt.observed}
		if setRepairStatus(r, tt.isComplete); r.Status != tt.want {
			t.Errorf("%+v: got %s", tt, r.Status)
		}
	}
}

func TestResolveKeepFlag_RejectsAmbiguousAndUnknownNames(t *testing.T) {
	members := []repair.Member{{ID: 0xa1, Name: "node"}, {ID: 0xb2, Name: "node"}, {ID: 0xc3, Name: "c3"}}
	for keep, want := range map[string][]repair.ID{"a1": {0xa1}, "c3": {0xc3}, "node": nil, "d4": nil} {
		got, err := (&Options{KeepMembers: []string{keep}}).resolveKeepFlag(members)
		if !slices.Equal(got, want) || (err != nil) != (want == nil) {
			t.Errorf("--keep=%s: got %v, %v; want %v", keep, got, err, want)
		}
	}
}

// Member 3 is down. Replacing it needs a quorum of members that are in sync.
func TestSuggestReplacingDownMembers_RequiresQuorumInSync(t *testing.T) {
	t.Parallel()
	o := &Options{}
	o.Flags = pflag.NewFlagSet("diagnose", pflag.ContinueOnError)
	for _, leaderOf2 := range []quorum.MemberID{1, 0} {
		obs := diagnosis.Observations{Voters: []quorum.MemberID{1, 2, 3}, Members: []diagnosis.Member{
			{ID: 1, Leader: 1}, {ID: 2, Leader: leaderOf2}, {ID: 3, SkipReason: "unreachable"}}}
		if offered := o.suggestReplacingDownMembers(obs) != nil; offered != (leaderOf2 == 1) {
			t.Errorf("member 2 follows member %d; replacing member 3 is offered: %v", leaderOf2, offered)
		}
	}
}
