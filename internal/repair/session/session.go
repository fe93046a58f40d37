// Package session connects the pure repair planner to a real cluster. A
// [Session] loads the state of the repair, observes the members (package
// diagnosis), and computes the plan (package repair). Both "parallax diagnose"
// and "parallax repair next" use it, so they always agree on the plan.
//
// The package never writes to etcd. It writes to the state directory only in
// [Session.Lock], [Session.Save] and [Session.FinishRepair], which diagnose
// does not call.
package session

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report/redact"
)

// Options configures a [Session]. It must not be copied after flags have been
// bound to it, because [Open] fills in the unset flags from the environment.
type Options struct {
	etcdclient.Target
	cli.RedactionFlags
	StateStore StateStore

	// KeepMembers holds the names or IDs of the members that a repair keeps.
	KeepMembers []string
	// StoppedMembers holds the IDs of members that the operator confirms will
	// not restart on their own.
	StoppedMembers []string
	// DoneStepNumber is the number of the step that the operator confirms to have
	// performed, or zero.
	DoneStepNumber int
	// Platform overrides the detection of how the members are run.
	Platform Platform
}

// AddFlags adds the flags that diagnose and repair next share to fs.
func (o *Options) AddFlags(fs *pflag.FlagSet, system etcdclient.System) {
	fs.StringSliceVar(&o.KeepMembers, "keep", nil,
		"names or IDs of the members to keep; members that differ from them or are down are replaced. Use this "+
			"if no majority agrees, after a warning about a raft snapshot, or if a member is permanently lost")
	fs.Var(&o.Platform, "platform",
		"how the members are run: systemd, kubeadm (static Pods), host (either of those), statefulset (repair "+
			"with kubectl), or auto (the default); a repair remembers the value")
	o.StateStore.AddFlags(fs)
	o.RedactionFlags.AddFlags(fs)
	o.Target.AddFlags(fs, system)
}

const (
	// identifyTimeout limits the wait for the cluster ID at the endpoints.
	identifyTimeout = 2 * time.Second
	// resumedWaitTimeout is the default for --wait, the time to wait for members
	// to respond, once a repair has decided which members to keep. It is short
	// because some members are then expected to be down.
	resumedWaitTimeout = time.Second
	// runningWaitTimeout is how much longer than resumedWaitTimeout to wait for a
	// member that accepts connections but has not reported its status.
	runningWaitTimeout = 5 * time.Second
)

// A Session observes one cluster and plans its repair. It is not safe for
// concurrent use.
type Session struct {
	opts     *Options
	redactor *redact.Redactor
	progress *cli.Progress

	// configuredEndpoints holds the endpoints that the operator has configured.
	// They are stored here because connect overwrites opts.Seeds with the client
	// URLs of the members that the repair keeps.
	configuredEndpoints []endpoint.Endpoint
	// state is the repair in progress, or nil. Observe updates it in memory.
	state *PersistedState
	// stateLoadErr explains why a repair that may be in progress cannot be resumed.
	stateLoadErr error
	// cluster holds the connections of the latest observation, or is nil.
	cluster *etcdclient.Cluster
}

// Open resolves the options and looks for a repair in progress. If the saved
// state of that repair cannot be used, Open still succeeds, and
// [Session.Observe] reports the problem in [PlanningResult.CannotPlanErr]. The
// caller must close the session.
func Open(ctx context.Context, o *Options, progress *cli.Progress) (*Session, error) {
	if err := o.LoadConnectionSettings(); err != nil {
		return nil, err
	}
	_, redactor, err := o.NewRedactor()
	if err != nil {
		return nil, err
	}
	if err := o.StateStore.ResolveDir(o.System); err != nil {
		return nil, cli.UsageErrorf("--state-dir: %w", err)
	}
	s := &Session{opts: o, redactor: redactor, progress: progress, configuredEndpoints: o.Seeds}
	s.setLoadedState(s.findState(ctx))
	return s, nil
}

func (s *Session) setLoadedState(state *PersistedState, err error) {
	s.state, s.stateLoadErr = state, err
	if err != nil {
		s.state = nil
	}
}

// Close closes the connections to the members, and releases the lock on the
// saved state of the repair.
func (s *Session) Close() {
	s.disconnect()
	s.opts.StateStore.unlock()
}

func (s *Session) disconnect() {
	if s.cluster != nil {
		s.cluster.Close()
		s.cluster = nil
	}
}

// Cluster returns the connections of the latest observation, or nil if it
// reached no member.
func (s *Session) Cluster() *etcdclient.Cluster { return s.cluster }

// HasSavedState reports whether the state directory holds the repair of this
// session.
func (s *Session) HasSavedState() bool { return s.state != nil && s.state.savedContent != nil }

// Lock keeps other processes from changing the state of a saved repair until
// the session is closed. A new repair is locked when it is first saved.
func (s *Session) Lock() error {
	if !s.HasSavedState() {
		return nil
	}
	return s.opts.StateStore.lock(s.state)
}

// The following methods may be called only after an observation has resulted in
// a plan, or has found a repair to be unnecessary.

// Save writes the state of the repair, including the next step of the latest
// plan, to the state directory.
func (s *Session) Save() error { return s.opts.StateStore.save(s.state) }

// FinishRepair ends the repair by archiving its state file, so that later runs
// do not resume it.
func (s *Session) FinishRepair() error { return s.opts.StateStore.archiveState(s.state) }

// SnapshotDir returns the directory in which the snapshot is to be saved.
func (s *Session) SnapshotDir() string {
	return filepath.Join(s.opts.StateStore.ClusterDir(s.state.ClusterID), s.state.StartedAt.Format(snapshotDirLayout))
}

// RecordSnapshot notes in memory that the snapshot has been saved at path.
func (s *Session) RecordSnapshot(path string) { s.state.Progress.SnapshotDir = path }

// MarkLearnerDivergent marks a learner that differs from the voters for
// replacement, in memory only, so that the next plan removes it. Without this
// call, the planner removes such a learner only if the voters are known to be a
// majority whose members did not copy their data from each other.
func (s *Session) MarkLearnerDivergent(id quorum.MemberID) {
	if progress := &s.state.Progress; !slices.Contains(progress.MembersToReplace, id) {
		progress.MembersToReplace = append(slices.Clone(progress.MembersToReplace), id)
	}
}

// findState returns the repair in progress for the cluster at the configured
// endpoints, or nil.
//
// The cluster ID normally identifies it. But the endpoints may all be down, or
// may lead to a member that was wiped and has bootstrapped a new cluster. The
// repair is then the one that mentions one of the endpoints.
func (s *Session) findState(ctx context.Context) (*PersistedState, error) {
	store := &s.opts.StateStore
	ids, err := store.clusterIDs()
	if len(ids) == 0 {
		return nil, err
	}
	view := s.identifyCluster(ctx)
	if view != nil && slices.Contains(ids, cluster.ID(view.ClusterID)) {
		return store.Load(cluster.ID(view.ClusterID))
	}

	var (
		newest             *PersistedState
		newestErr, readErr error
	)
	for _, id := range ids {
		state, err := store.Load(id)
		switch {
		case state == nil:
			readErr = errors.Join(readErr, err)
		case !slices.ContainsFunc(s.configuredEndpoints, state.mentionsEndpoint):
		case view != nil && !hasKnownPeerURL(view, state):
			// This case is empty in order to ignore the saved repair. Although it
			// mentions a configured endpoint, the cluster that responded has none of
			// the peer URLs that the repair knows, so it is an unrelated cluster. That
			// can happen if the local port of a tunnel is reused.
		case newest == nil || state.StartedAt.After(newest.StartedAt):
			newest, newestErr = state, err
		}
	}
	if newest == nil && view == nil {
		// The cluster could not be identified, so report any state file that could
		// not be read: it may be the one for this cluster.
		return nil, readErr
	}
	return newest, newestErr
}

// identifyCluster returns a view of the cluster at the configured endpoints, or
// nil if none of them responds quickly.
func (s *Session) identifyCluster(ctx context.Context) *cluster.View {
	ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
	defer cancel()
	c := s.opts.TryConnect(ctx, s.configuredEndpoints...)
	if c == nil {
		return nil
	}
	defer c.Close()
	return c.View()
}

// hasKnownPeerURL reports whether a member of view has the peer URLs of a
// member that state knows.
func hasKnownPeerURL(view *cluster.View, state *PersistedState) bool {
	for _, m := range view.MemberList() {
		hasSamePeerURL := func(known repair.Member) bool { return known.PeerURL == strings.Join(m.GetPeerURLs(), ",") }
		if len(m.GetPeerURLs()) > 0 && slices.ContainsFunc(state.Progress.KnownMembers, hasSamePeerURL) {
			return true
		}
	}
	return false
}

// hasChosenKeptMembers reports whether a repair is in progress and the members
// to keep have been chosen.
func (s *Session) hasChosenKeptMembers() bool {
	return s.state != nil && (len(s.state.Progress.MembersToReplace) > 0 || len(s.opts.KeepMembers) > 0)
}

// connect opens new connections to the members. Once a repair has chosen the
// members to keep, it takes the member list from one of them if it can, instead
// of from a member that is marked for replacement.
func (s *Session) connect(ctx context.Context) (err error) {
	s.disconnect()
	o := s.opts
	if s.hasChosenKeptMembers() {
		if err := s.useEndpointsOf(s.state.Progress.KnownMembers, s.state.Progress.MembersToReplace); err != nil {
			return err
		}
		if !o.Flags.Changed("wait") {
			o.WaitTimeout = resumedWaitTimeout
		}
	}
	s.cluster, err = o.Connect(ctx, s.progress)
	if _, ok := errors.AsType[etcdclient.UnreachableError](err); ok && s.state != nil {
		// Try again with the endpoints of all last known members, one of which may
		// still be reachable. Wiped members are omitted, because they may have
		// bootstrapped a new cluster.
		if err := s.useEndpointsOf(s.state.Progress.LastKnownMembers(), s.state.Progress.Wiped); err != nil {
			return err
		}
		s.cluster, err = o.Connect(ctx, s.progress)
	}
	if err == nil && s.hasChosenKeptMembers() {
		s.addPortForwardEndpoints(ctx)
		if !o.Flags.Changed("wait") {
			s.waitForPendingMemberStatus(ctx)
		}
	}
	return err
}

// addPortForwardEndpoints connects again, with the operator's other endpoints
// too, if those may be the only way to reach a member. With "kubectl
// port-forward", for example, the URLs that the members advertise cannot be
// resolved, and a replaced member or its successor would otherwise appear to be
// down.
func (s *Session) addPortForwardEndpoints(ctx context.Context) {
	o, view := s.opts, s.cluster.View()
	tunnels := slices.DeleteFunc(slices.Clone(s.configuredEndpoints), func(e endpoint.Endpoint) bool {
		isInUse := slices.ContainsFunc(view.Members, func(m *cluster.Member) bool { return m.URL == e.String() })
		return isInUse || !o.AcceptsConnections(ctx, e.String())
	})
	if len(tunnels) == 0 || !slices.ContainsFunc(view.Members, func(m *cluster.Member) bool {
		return !m.LastProbe().Reachable && !o.AcceptsConnections(ctx, m.URL)
	}) {
		return
	}

	keptSeeds := o.Seeds
	o.Seeds = slices.Concat(keptSeeds, tunnels)
	c, err := o.Connect(ctx, s.progress)
	o.Seeds = keptSeeds
	switch {
	case err != nil:
		// Ignore the error and keep the existing connections, which still reach the
		// members that the repair keeps.
	case c.View().ClusterID != view.ClusterID:
		// The new connections lead to another cluster, because a member that lost its
		// data and bootstrapped a new cluster responded first. Keep the existing
		// connections.
		c.Close()
	default:
		s.disconnect()
		s.cluster = c
	}
}

// waitForPendingMemberStatus waits for the members that accept connections but
// have not reported their status yet. The short resumedWaitTimeout alone would
// make a member appear to be down if it is busy, or if logging in takes a
// while.
func (s *Session) waitForPendingMemberStatus(ctx context.Context) {
	isPending := func(m *cluster.Member) bool {
		probe := m.LastProbe()
		return !probe.Reachable || probe.Status == nil
	}
	var running []quorum.MemberID
	for _, m := range s.cluster.View().Members {
		if isPending(m) && s.opts.AcceptsConnections(ctx, m.URL) {
			running = append(running, m.ID)
		}
	}
	etcdclient.PollUntil(ctx, runningWaitTimeout, func() bool {
		return !slices.ContainsFunc(s.cluster.View().Members, func(m *cluster.Member) bool {
			return slices.Contains(running, m.ID) && isPending(m)
		})
	})
}

// useEndpointsOf makes later connections start from the client URLs of the
// members whose IDs are not in excluded, if there are any.
func (s *Session) useEndpointsOf(members []repair.Member, excluded []quorum.MemberID) (err error) {
	var urls []string
	for _, m := range members {
		if m.ClientURL != "" && !slices.Contains(excluded, m.ID) && !slices.Contains(urls, m.ClientURL) {
			urls = append(urls, m.ClientURL)
		}
	}
	if len(urls) > 0 {
		s.opts.Seeds, err = cli.ParseEndpoints("the endpoints in the state of the repair", urls, s.opts.TLSOptions)
	}
	return err
}
