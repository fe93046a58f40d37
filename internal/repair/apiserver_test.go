package repair

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A fakeNode is a kubeadm node whose proxy has drained the member. It records what
// is stopped and started.
type fakeNode struct {
	machine
	*fakeRepair
	state             host.State
	status            *report.Report
	drain             *report.Drain
	proxyErr          error
	stopErr, probeErr error
	interrupt         context.CancelFunc
	actions           []string
}

func newFakeNode(t *testing.T) *fakeNode {
	n := &fakeNode{
		fakeRepair: newFakeRepair(t, 2),
		state:      host.State{IsStaticPod: true, IsAPIServerEnabled: true},
		drain:      &report.Drain{Caches: report.CachesReset},
	}
	n.status = &report.Report{
		Cluster:  report.Cluster{ID: cluster.FormatID(n.decision.ClusterID)},
		Incident: &report.Incident{Drain: n.drain},
		Members: []report.Member{
			{ID: "1", Routing: report.RoutingInRotation},
			{ID: "2", Routing: report.RoutingInRotation},
			{ID: "3", Routing: report.RoutingDrained},
		},
	}
	return n
}

func (n *fakeNode) Inspect(context.Context) (host.State, error) { return n.state, nil }

func (n *fakeNode) ProxyStatus(ctx context.Context) (*report.Report, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return n.status, n.proxyErr
}

func (n *fakeNode) CheckAPIServerStop(context.Context) error { return n.stopErr }
func (n *fakeNode) ProbeAPIServer(context.Context) error     { return n.probeErr }

func (n *fakeNode) StopAPIServer(context.Context) error {
	n.state.IsAPIServerEnabled, n.actions = false, append(n.actions, "stop kube-apiserver")
	return nil
}

func (n *fakeNode) StartAPIServer(context.Context) error {
	if !n.state.IsAPIServerEnabled {
		n.state.IsAPIServerEnabled, n.actions = true, append(n.actions, "start kube-apiserver")
	}
	return n.probeErr
}

func (n *fakeNode) Stop(context.Context, []string) error {
	n.state.IsStopped, n.actions = true, append(n.actions, "stop etcd")
	return nil
}

func (n *fakeNode) Resume(context.Context, quorum.MemberID, bool) error {
	n.actions = append(n.actions, "start etcd")
	n.restartTarget()
	return nil
}

func (n *fakeNode) loseProxy() { n.proxyErr = host.ErrNotProxied }

// at calls f when the given phase of the next command begins.
func (n *fakeNode) at(phase string, f func()) { n.phase, n.disrupt = phase, func(*fakeRepair) { f() } }

// expectActions ignores the command's error, because the fake leader rejects changes.
func (n *fakeNode) expectActions(command func(*repair, context.Context) error, want ...string) {
	n.t.Helper()
	ctx, cancel := context.WithCancel(n.t.Context())
	defer cancel()
	n.interrupt, n.actions = cancel, nil
	err := n.options.execute(ctx, n.fakeRepair, io.Discard, func(r *repair, ctx context.Context) error {
		n.machine, r.machine = r.machine, n
		return command(r, ctx)
	})
	n.disrupt = nil
	if !slices.Equal(n.actions, want) {
		n.t.Errorf("got the actions %q, want %q; error: %v", n.actions, want, err)
	}
}

func onFakeNode(t *testing.T, name string, test func(*fakeNode)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(newFakeNode(t)) })
	})
}

func TestRemove_LeavesProtectedAPIServerRunning(t *testing.T) {
	t.Parallel()
	for _, caches := range []report.CacheState{report.CachesReset, report.CachesUnaffected} {
		onFakeNode(t, string(caches), func(n *fakeNode) {
			n.drain.Caches = caches
			n.stopErr = errors.New("no label") // is no obstacle, because no stop is planned
			n.expectActions((*repair).remove, "stop etcd")
			require.Contains(n.t, n.output.String(), "kube-apiserver keeps running")
			require.Contains(n.t, n.output.String(), "a proxy leaves most reads unprotected")
			require.NotContains(n.t, n.output.String(), "serves no API requests")
		})
	}
}

func TestRemove_StopsAPIServerInAnyDoubt(t *testing.T) {
	t.Parallel()
	for name, disrupt := range map[string]func(*fakeNode){
		"no proxy":           (*fakeNode).loseProxy,
		"proxy ends later":   func(n *fakeNode) { n.at("Save a snapshot", n.loseProxy) },
		"another cluster":    func(n *fakeNode) { n.status.Cluster.ID += "0" },
		"member unknown":     func(n *fakeNode) { n.status.Members[2].ID = "9" },
		"member not drained": func(n *fakeNode) { n.status.Members[2].Routing = report.RoutingOutOfRotation },
		"no majority":        func(n *fakeNode) { n.status.Members[1].Routing = report.RoutingOutOfRotation },
		"other majority":     func(n *fakeNode) { n.status.Members[1].ID = "9" },
		"no incident":        func(n *fakeNode) { n.status.Incident = nil },
		"proxy restarted":    func(n *fakeNode) { n.status.Incident.Drain = nil },
		"stale caches":       func(n *fakeNode) { n.drain.Caches = report.CachesStale },
		"unknown caches":     func(n *fakeNode) { n.drain.Caches = "" },
		"reset pending":      func(n *fakeNode) { n.drain.IsResetPending = true },
		"client not reset":   func(n *fakeNode) { n.drain.NotReset = []report.Client{{}} },
	} {
		onFakeNode(t, name, func(n *fakeNode) {
			n.restartDivergentTarget()
			disrupt(n)
			n.expectActions((*repair).remove, "stop kube-apiserver", "stop etcd")
			require.Contains(n.t, n.output.String(), "kube-apiserver has to stop, because")
			require.Contains(n.t, n.output.String(), "serves no API requests")
		})
	}
}

// forgetDivergence gives the proxy the status that it has if the member has merely failed to start.
func (n *fakeNode) forgetDivergence() { n.status.Incident, n.status.Members[2].Routing = nil, "" }

func TestRemove_LeavesAPIServerRunningIfMemberIsMerelyDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.forgetDivergence()
		n.expectActions((*repair).remove, "stop etcd")
		require.NotContains(t, n.output.String(), "serves no API requests")
		require.Contains(t, n.output.String(), "/var/log/pods/kube-system_etcd-*")
		n.expectActions((*repair).remove)
		n.removeTarget()
		n.expectActions((*repair).rejoin)
	})
}

// The proxy has no incident, but the interrupted run has proved the divergence.
func TestResume_StopsAPIServerIfDivergentMemberHasGoneDown(t *testing.T) {
	t.Parallel()
	onFakeNode(t, "the divergent member", func(n *fakeNode) {
		n.forgetDivergence()
		n.restartDivergentTarget()
		n.at("Save a snapshot", func() { n.interrupt() })
		n.expectActions((*repair).remove)
		n.target.Stop()
		n.expectActions((*repair).remove, "stop kube-apiserver", "stop etcd")
	})
	onFakeNode(t, "its replacement", func(n *fakeNode) {
		n.forgetDivergence()
		n.decision.IsDivergent = true
		n.rewriteDecision()
		n.replaceWithLearner()
		n.spare.Stop()
		n.expectActions((*repair).remove, "stop etcd")
	})
}

func TestRemove_StopsAPIServerIfMemberIsDownAndProxyDoesNotProtectIt(t *testing.T) {
	t.Parallel()
	withIncident := func(drain *report.Drain) func(*fakeNode) {
		return func(n *fakeNode) {
			n.status.Incident, n.status.Members[2].Routing = &report.Incident{Drain: drain}, report.RoutingDrained
		}
	}
	for name, disrupt := range map[string]func(*fakeNode){
		"no proxy":           (*fakeNode).loseProxy,
		"another cluster":    func(n *fakeNode) { n.status.Cluster.ID += "0" },
		"no majority":        func(n *fakeNode) { n.status.Members[1].Routing = "" },
		"member in rotation": func(n *fakeNode) { n.status.Members[2].Routing = report.RoutingInRotation },
		"proxy restarted":    withIncident(nil),
		"stale caches":       withIncident(&report.Drain{Caches: report.CachesStale}),
		"reset pending":      withIncident(&report.Drain{Caches: report.CachesReset, IsResetPending: true}),
		"client not reset":   withIncident(&report.Drain{Caches: report.CachesReset, NotReset: []report.Client{{}}}),
	} {
		for _, isAfterPrompt := range []bool{false, true} {
			onFakeNode(t, fmt.Sprintf("%s,after the prompt=%t", name, isAfterPrompt), func(n *fakeNode) {
				n.forgetDivergence()
				if isAfterPrompt {
					n.at("Leave", func() { disrupt(n) })
				} else {
					disrupt(n)
				}
				n.expectActions((*repair).remove, "stop kube-apiserver", "stop etcd")
				require.Contains(n.t, n.output.String(), "serves no API requests")
			})
		}
	}
}

func TestRejoin_SaysWhetherAPIServerNeedsRestart(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		setUp func(*fakeNode)
		want  string
	}{
		"stopped":    {(*fakeNode).loseProxy, "kube-apiserver needs no restart."},
		"only down":  {(*fakeNode).forgetDivergence, "may have served wrong data before it went down"},
		"unaffected": {func(n *fakeNode) { n.drain.Caches = report.CachesUnaffected }, "needs no restart."},
		"reset":      {func(*fakeNode) {}, "needs a restart only if"},
	} {
		onFakeNode(t, name, func(n *fakeNode) {
			var out strings.Builder
			test.setUp(n)
			require.NoError(n.t, n.options.execute(n.t.Context(), &out, io.Discard,
				func(r *repair, ctx context.Context) error {
					n.machine, r.machine = r.machine, n
					_ = r.remove(ctx) // the fake leader rejects the removal
					n.replaceWithVoter()
					return errors.Join(r.loadDecision(), r.rejoin(ctx))
				}))
			require.Contains(n.t, out.String(), test.want)
		})
	}
}

func TestRemove_ResumesWithOrWithoutAPIServer(t *testing.T) {
	t.Parallel()
	onFakeNode(t, "running", func(n *fakeNode) {
		n.at("Leave", func() { n.interrupt() })
		n.expectActions((*repair).remove)
		n.expectActions((*repair).remove, "stop etcd")
		n.status.Incident = nil // the removal ends the incident
		n.expectActions((*repair).remove)
	})
	onFakeNode(t, "stopped", func(n *fakeNode) {
		n.loseProxy()
		n.at("Wait for you", func() { n.interrupt() })
		n.expectActions((*repair).remove, "stop kube-apiserver")
		n.proxyErr = nil // a stop that has begun must still be awaited
		n.expectActions((*repair).remove, "stop kube-apiserver", "stop etcd")
	})
}

func TestRepair_StopsAPIServerThatHasLostProxyBeforeStartingEtcd(t *testing.T) {
	t.Parallel()
	onFakeNode(t, "undo with proxy", func(n *fakeNode) { n.expectActions((*repair).undo, "start etcd") })
	onFakeNode(t, "undo", func(n *fakeNode) {
		n.loseProxy()
		n.expectActions((*repair).undo, "stop kube-apiserver", "start etcd", "start kube-apiserver")
	})
	onFakeNode(t, "undo with etcd running", func(n *fakeNode) {
		n.loseProxy()
		n.state.IsRunning, n.probeErr = true, host.ErrNeedsCredentials
		n.expectActions((*repair).undo, "start etcd")
		require.Regexp(n.t, "(?s)] Check that.*cannot tell whether it is ready.*is running again", n.output.String())
	})
	onFakeNode(t, "rejoin", func(n *fakeNode) {
		n.removeTarget()
		n.status.Incident = nil
		n.expectActions((*repair).rejoin)
		n.loseProxy()
		n.expectActions((*repair).rejoin, "stop kube-apiserver")
	})
}

func TestRemove_InspectsAPIServerBeforeFirstPhase(t *testing.T) {
	remove := func(n *fakeNode) (string, error) {
		var out strings.Builder
		n.loseProxy()
		n.restartDivergentTarget()
		err := n.options.execute(n.t.Context(), &out, io.Discard, func(r *repair, ctx context.Context) error {
			r.machine, r.Confirm.DryRun = n, true
			return r.remove(ctx)
		})
		return out.String(), err
	}
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.stopErr = errors.New("no label")
		_, err := remove(n)
		require.ErrorIs(t, err, n.stopErr)
	})
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.probeErr = errors.New("no route")
		out, err := remove(n)
		require.NoError(t, err)
		require.Contains(t, out, "fails its readiness probe (no route)")
	})
}
