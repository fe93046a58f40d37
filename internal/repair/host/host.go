package host

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const (
	// stopTimeout is how long to wait for a Pod to stop. It allows for the Pod's termination grace
	// period of 30 seconds.
	stopTimeout = 45 * time.Second

	pollInterval = 250 * time.Millisecond
)

// ErrUnsupported means that Parallax cannot control etcd on this host, for example because there is
// no etcd or because a wrapper script starts it. It is returned wrapped, with the reason.
var ErrUnsupported = errors.New("no etcd on this host can be repaired automatically")

// A Host stops and starts the etcd on this machine. It knows nothing about the cluster, so the
// caller must make sure that stopping the member is safe.
//
// A Host takes no lock. The caller must ensure that only one goroutine, in one process, changes the
// machine at a time.
type Host struct {
	// OS provides access to files and programs. It must not be nil.
	OS OS
	// Unit names the systemd unit that runs etcd, with or without ".service". If Unit is empty, the
	// Host looks for kubeadm's static Pod and then for etcd.service.
	Unit string
	// StartTimeout is how long to wait for etcd or kube-apiserver to become ready. There is no
	// default: zero means not to wait.
	StartTimeout time.Duration
}

// A State describes the etcd on a host.
type State struct {
	// Name and PeerURLs are from etcd's configuration. PeerURLs may be empty.
	Name     string
	PeerURLs []string
	// DataDir and WALDir are paths on the host, even if etcd runs in a container. DataDir is empty
	// if it is unknown, and WALDir is empty unless --wal-dir is set.
	DataDir, WALDir string

	// MemberID and ClusterID come from the WAL that etcd would start with. They are zero if there
	// is no such WAL, as after [Host.Stop].
	MemberID  quorum.MemberID
	ClusterID uint64
	// OldMemberID is the owner of the newest database that has been moved aside. It identifies the
	// member after [Host.Stop], and is zero unless a repair is keeping etcd stopped.
	OldMemberID quorum.MemberID

	// IsRunning is true if a process holds the lock on the database file.
	IsRunning bool
	// IsStopped is true if [Host.Stop] has nothing left to do: etcd is held, has exited, and has no
	// live data. An etcd that has merely crashed is neither running nor stopped.
	IsStopped bool

	// IsStaticPod is true if etcd is kubeadm's static Pod, and false if it is a systemd unit.
	IsStaticPod bool
	// IsAPIServerEnabled is true if etcd is a static Pod and kube-apiserver's manifest is in the
	// kubelet's directory. It is false after [Host.StopAPIServer].
	IsAPIServerEnabled bool
	// RestoreRestartsEtcd is true if etcd runs from a temporary manifest, which
	// [Host.RestoreConfig] cannot replace without a restart.
	RestoreRestartsEtcd bool
	// ReadOnlyDir is the directory of units or manifests if that directory is read-only, as on
	// NixOS, and is otherwise empty. [Host.Stop] would fail on such a host. [Host.Inspect] still
	// succeeds, because "parallax check" calls it too, and may run in a systemd sandbox where every
	// directory looks read-only.
	ReadOnlyDir string
}

// Inspect returns the state of etcd without changing anything. It is also the preflight check for
// [Host.Stop], and returns an error if etcd could not be stopped and restarted safely. The State
// is not valid after an error.
func (h *Host) Inspect(ctx context.Context) (State, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return State{}, err
	}
	if isTrue(etcd.settings["force-new-cluster"]) {
		return State{}, errors.New("etcd is configured with force-new-cluster, so it would split off from the " +
			"cluster; remove that setting")
	}
	if err := etcd.checkControl(ctx, etcd.data); err != nil {
		return State{}, err
	}
	if err := etcd.data.checkMovable(); err != nil {
		return State{}, err
	}

	isHeldAndDown, err := etcd.isHeldAndDown(ctx)
	if err != nil {
		return State{}, err
	}

	// The manifest of kube-apiserver only matters if etcd is a static Pod, so don't fail on other
	// hosts if the directory is unreadable.
	_, isStaticPod := etcd.service.(*etcdPod)
	hasAPIServer, err := exists(h.OS, manifestDir+"/kube-apiserver.yaml")
	if err != nil && isStaticPod {
		return State{}, err
	}

	isRunning, err := etcd.data.isInUse()
	owner := etcd.data.liveWALIdentity
	var oldID quorum.MemberID
	if isHeldAndDown {
		oldID = etcd.data.newestMovedAsideID()
	}

	configDir, readOnlyDir := unitDir, ""
	if isStaticPod {
		configDir = manifestDir
	}
	if isReadOnly(h.OS, configDir) {
		readOnlyDir = configDir
	}

	return State{
		Name:                etcd.settings.memberName(),
		PeerURLs:            etcd.settings.advertisedPeerURLs(),
		DataDir:             etcd.dataDir,
		WALDir:              etcd.walDir,
		MemberID:            owner.MemberID,
		ClusterID:           owner.ClusterID,
		OldMemberID:         oldID,
		IsRunning:           isRunning,
		IsStopped:           isHeldAndDown && owner.MemberID == 0 && !etcd.data.hasMemberDir,
		IsStaticPod:         isStaticPod,
		IsAPIServerEnabled:  isStaticPod && hasAPIServer,
		RestoreRestartsEtcd: isStaticPod && etcd.configState == configTemporary,
		ReadOnlyDir:         readOnlyDir,
	}, err
}

// Describe returns a State with only Name, PeerURLs, DataDir, WALDir, MemberID and ClusterID set.
// Unlike [Host.Inspect], it skips the safety checks and tolerates unreadable data, in which case
// the IDs are zero. It fails if etcd's manifest or unit cannot be loaded or is unsupported.
func (h *Host) Describe(ctx context.Context) (State, error) {
	svc, err := h.loadService(ctx)
	if err != nil {
		return State{}, err
	}
	c := svc.config()
	state := State{
		Name: c.settings.memberName(), PeerURLs: c.settings.advertisedPeerURLs(), DataDir: c.dataDir, WALDir: c.walDir,
	}

	if c.dataDir != "" {
		paths := dataPaths{memberDir: filepath.Join(c.dataDir, "member"), separateWALDir: c.walDir}
		owner, _ := readWALIdentity(h.OS, paths.walDir()) // the IDs are zero after an error
		state.MemberID, state.ClusterID = owner.MemberID, owner.ClusterID
	}
	return state, nil
}

// Stop stops etcd, keeps it stopped across reboots, and moves its data aside. Call [Host.Inspect]
// first, because Stop does not repeat all of its checks.
//
// otherEndpoints are the client URLs of the other members. On a kubeadm node, Stop records them so
// that other Parallax commands can still find the cluster while the local member is down.
func (h *Host) Stop(ctx context.Context, otherEndpoints []string) error {
	etcd, err := h.hold(ctx)
	if err != nil {
		return err
	}

	// Package config reads the saved endpoints only on a kubeadm node. They go in the directory
	// that hold has just created for the manifest.
	if pod, ok := etcd.service.(*etcdPod); ok {
		pod.saveEndpoints(otherEndpoints)
	}
	return etcd.data.moveAside()
}

// hold prevents etcd from restarting, stops it, and waits for it to release its database. The data
// is then safe to move.
func (h *Host) hold(ctx context.Context) (*localEtcd, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return nil, err
	}
	if err := etcd.stop(ctx); err != nil {
		return nil, err
	}
	if err := etcd.data.awaitUnused(ctx); err != nil {
		return nil, err
	}

	// Load everything again. The stop has changed the configuration, and an etcd that was still
	// starting may have created files since the first inventory.
	return h.loadEtcd(ctx)
}

// OldData returns the paths to which [Host.Stop] most recently moved the database file and the WAL
// directory of member id. Both are empty if id is zero or none of its data was moved aside.
func (h *Host) OldData(ctx context.Context, id quorum.MemberID) (database, walDir string, err error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil || id == 0 || !etcd.data.hasMovedAsideData(id) {
		return "", "", err
	}
	paths := etcd.data.lastMovedAside(id)
	return paths.databasePath(), paths.walDir(), nil
}

// Join starts etcd as the new member id, with initialCluster as the value of --initial-cluster
// ("name=URL,name=URL"). The member must already have been added as a learner: it starts without
// data, and a voter that did so would forget the entries that it has acknowledged.
//
// If an earlier call got far enough to create the member's data, Join keeps that data. It does not
// wait for etcd to start; follow it with [Host.AwaitStart] and [Host.RestoreConfig].
func (h *Host) Join(ctx context.Context, id quorum.MemberID, initialCluster string) error {
	if isRunning, err := h.isRunningAs(ctx, id); isRunning || err != nil {
		return err
	}

	etcd, err := h.hold(ctx)
	if err != nil {
		return err
	}

	// This member has joined before and was then stopped. It must not start empty again under the
	// same ID, because it would have lost its raft log.
	if etcd.data.hasMovedAsideData(id) {
		return errors.New("the learner's data has been moved aside, so it cannot start again")
	}
	if etcd.data.liveWALIdentity.MemberID != id {
		// Clear away what an earlier attempt has left: the empty database of a failed join, or the
		// data of a cluster that etcd bootstrapped by accident (see AwaitStart).
		if err := etcd.data.moveAside(); err != nil {
			return err
		}
	}

	return etcd.start(ctx, etcd.settings.overridesForJoining(initialCluster))
}

// Resume undoes [Host.Stop]: it moves the data of member id back and starts etcd. It fails if the
// database or the WAL is missing, or if other data is in the way. skipCorruptCheck temporarily
// disables etcd's initial corruption check, which a divergent member would fail.
//
// Like [Host.Join], Resume does not wait for etcd to start.
func (h *Host) Resume(ctx context.Context, id quorum.MemberID, skipCorruptCheck bool) error {
	if isRunning, err := h.isRunningAs(ctx, id); isRunning || err != nil {
		return err
	}

	etcd, err := h.hold(ctx)
	if err != nil {
		return err
	}
	if err := etcd.data.moveBack(id); err != nil {
		return err
	}

	if skipCorruptCheck {
		return etcd.start(ctx, etcd.settings.withoutCorruptCheck())
	}
	return etcd.start(ctx, nil)
}

// isRunningAs reports whether etcd is already running as member id, so that a repeated Join or
// Resume need not restart it. A held etcd does not count, even if its process has yet to exit.
func (h *Host) isRunningAs(ctx context.Context, id quorum.MemberID) (bool, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil || etcd.configState == configHeld || etcd.data.liveWALIdentity.MemberID != id {
		return false, err
	}
	return etcd.data.isInUse()
}

// AwaitStart waits up to h.StartTimeout until etcd is running as member id and isReady returns
// true. It fails early if etcd does not stay up.
//
// If etcd comes up as a different member, as it does after bootstrapping a cluster of its own,
// AwaitStart stops it and returns an error. Otherwise that etcd would accept writes that never
// reach the real cluster.
func (h *Host) AwaitStart(ctx context.Context, id quorum.MemberID, isReady func() bool) error {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return err
	}

	// downtime is never reset, so that an etcd in a crash loop also exceeds the limit, and the
	// operator need not wait for the whole StartTimeout.
	var downtime time.Duration
	err = poll(ctx, h.StartTimeout, func() (bool, error) {
		isRunning, err := etcd.data.isInUse()
		if err != nil {
			return false, err
		}
		if !isRunning {
			if downtime += pollInterval; downtime > etcd.startDelay() {
				return false, errors.New("it is not running")
			}
			return false, nil
		}

		// A joining etcd opens its database before it creates its WAL, so keep waiting if there is
		// no ID yet.
		owner, err := readWALIdentity(h.OS, etcd.data.livePaths.walDir())
		if err != nil || owner.MemberID == 0 {
			return false, err
		}
		if owner.MemberID != id {
			return false, errors.Join(fmt.Errorf("it became member %s instead", owner.MemberID), etcd.stop(ctx))
		}
		return isReady(), nil
	})
	if err != nil {
		return fmt.Errorf("etcd did not become ready: %w\nTo see its log, run: %s", err, etcd.logCommand())
	}
	return nil
}

// RestoreConfig undoes the temporary settings of [Host.Join] or [Host.Resume]. It fails if etcd is
// held or has no data.
//
// A systemd unit keeps running, but the kubelet restarts a static Pod whose manifest changes (see
// [State.RestoreRestartsEtcd]). RestoreConfig then waits only for the old Pod to stop.
func (h *Host) RestoreConfig(ctx context.Context) error {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return err
	}
	// With its original settings and no data, etcd could create a new cluster.
	if etcd.configState == configHeld || etcd.data.liveWALIdentity.MemberID == 0 {
		return errors.New("the member does not run on this host, so etcd's configuration was not restored")
	}
	return etcd.restore(ctx)
}

var errTimeout = errors.New("timed out")

// poll calls isDone at least once, and then every pollInterval, until it returns true or an error.
// It returns errTimeout after timeout, or ctx.Err() if ctx ends first.
func poll(ctx context.Context, timeout time.Duration, isDone func() (bool, error)) error {
	deadline := time.Now().Add(timeout)
	for {
		if done, err := isDone(); done || err != nil {
			return err
		}

		if time.Now().After(deadline) {
			return errTimeout
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pollInterval):
		}
	}
}
