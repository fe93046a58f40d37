// Package host stops and starts the etcd member on this machine, which is
// either a kubeadm static Pod or a systemd unit.
//
// The package keeps no state. Each method derives what remains to be done from
// the files on the host, so it can be interrupted at any point and called
// again. Three rules make that safe:
//
//   - The write-ahead log (WAL) identifies the member. Data is moved only after
//     its WAL has been read, and is never deleted.
//   - etcd is held before its data moves: it is stopped in a way that also
//     survives a reboot. Without data, it could bootstrap a new cluster.
//   - The original configuration is never edited. A manifest is moved out of
//     the kubelet's directory and later moved back, and a unit gets a drop-in
//     that is later removed.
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
	// stopTimeout is how long to wait for a Pod to end. Its grace period is 30 seconds.
	stopTimeout = 45 * time.Second

	pollInterval = 250 * time.Millisecond
)

// ErrUnsupported means that Parallax cannot control etcd on this host.
var ErrUnsupported = errors.New("no etcd on this host can be repaired automatically")

// A Host stops and starts the etcd on this machine. It knows nothing about the
// cluster, so the caller must make sure that a stop is safe.
type Host struct {
	// OS provides access to files and programs.
	OS OS
	// Unit is the systemd unit that runs etcd. If it is empty, kubeadm's static
	// Pod is used, or else etcd.service.
	Unit string
	// StartTimeout is how long to wait for etcd or kube-apiserver to be ready.
	StartTimeout time.Duration
}

// A State describes the etcd on a host.
type State struct {
	// Name and PeerURLs are from etcd's configuration. PeerURLs may be empty.
	Name     string
	PeerURLs []string
	// DataDir is a path on the host, or empty if it is unknown. WALDir is empty unless
	// it is configured.
	DataDir, WALDir string
	// MemberID and ClusterID identify the data that etcd would start with. They
	// are zero if there is none.
	MemberID  quorum.MemberID
	ClusterID uint64
	// OldMemberID identifies the data that was moved aside most recently. It is
	// zero unless a repair keeps etcd stopped.
	OldMemberID quorum.MemberID
	// IsRunning is true if a process has the database open.
	IsRunning bool
	// IsStopped is true if [Host.Stop] has nothing left to do.
	IsStopped bool
	// IsStaticPod is true on a kubeadm node.
	IsStaticPod bool
	// IsAPIServerEnabled is true on a kubeadm node whose kubelet has a manifest of
	// kube-apiserver, which [Host.StopAPIServer] takes away.
	IsAPIServerEnabled bool
	// RestoreRestartsEtcd is true if etcd runs from a temporary manifest, which
	// [Host.RestoreConfig] cannot replace without a restart.
	RestoreRestartsEtcd bool
	// ReadOnlyDir names the directory of units or manifests if it is on a read-only file system,
	// as on NixOS, so that [Host.Stop] would fail. [Host.Inspect] does not treat that as an error,
	// because every directory looks read-only to a check that runs in systemd's sandbox.
	ReadOnlyDir string
}

// Inspect returns the state of etcd, and changes nothing. It returns an error
// if etcd could not be stopped and started again safely.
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
	isStopped, err := etcd.isStopped(ctx)
	if err != nil {
		return State{}, err
	}
	_, isStaticPod := etcd.service.(*etcdPod)
	hasAPIServer, err := exists(h.OS, manifestDir+"/kube-apiserver.yaml")
	if err != nil && isStaticPod {
		return State{}, err
	}
	isRunning, err := etcd.data.isInUse()
	owner := etcd.data.liveWALIdentity
	var oldID quorum.MemberID
	if isStopped {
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
		IsStopped:           isStopped && owner.MemberID == 0 && !etcd.data.hasMemberDir,
		IsStaticPod:         isStaticPod,
		IsAPIServerEnabled:  isStaticPod && hasAPIServer,
		RestoreRestartsEtcd: isStaticPod && etcd.repairModification == configTemporary,
		ReadOnlyDir:         readOnlyDir,
	}, err
}

// Describe returns only the names, directories and IDs of the state. Unlike [Host.Inspect],
// it also works if etcd cannot be controlled, or its data is unreadable.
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

// Stop stops etcd, keeps it stopped across reboots, and moves its data aside.
// On a kubeadm node, other commands find the cluster at otherEndpoints from
// then on.
func (h *Host) Stop(ctx context.Context, otherEndpoints []string) error {
	etcd, err := h.hold(ctx)
	if err != nil {
		return err
	}
	if pod, ok := etcd.service.(*etcdPod); ok {
		pod.saveEndpoints(otherEndpoints)
	}
	return etcd.data.moveAside()
}

// hold stops etcd and keeps it stopped. It returns the state after the stop.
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
	return h.loadEtcd(ctx)
}

// OldData returns the database file and the WAL directory of a member, where
// [Host.Stop] has last moved them. The paths are empty if it has moved none.
func (h *Host) OldData(ctx context.Context, id quorum.MemberID) (database, walDir string, err error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil || id == 0 || !etcd.data.hasMovedAsideData(id) {
		return "", "", err
	}
	paths := etcd.data.lastMovedAside(id)
	return paths.databasePath(), paths.walDir(), nil
}

// Join starts etcd as the member id, with initialCluster as the value of
// --initial-cluster. The member must be a learner, because it starts without
// data unless it has joined before.
func (h *Host) Join(ctx context.Context, id quorum.MemberID, initialCluster string) error {
	if isRunning, err := h.isRunningAs(ctx, id); isRunning || err != nil {
		return err
	}
	etcd, err := h.hold(ctx)
	if err != nil {
		return err
	}
	if etcd.data.hasMovedAsideData(id) {
		return errors.New("the learner's data has been moved aside, so it cannot start again")
	}
	if etcd.data.liveWALIdentity.MemberID != id {
		// An etcd that fails to join leaves an empty database.
		if err := etcd.data.moveAside(); err != nil {
			return err
		}
	}
	return etcd.start(ctx, etcd.settings.overridesForJoining(initialCluster))
}

// Resume moves the data of member id back, and starts etcd with it. It fails if
// that data is incomplete. skipCorruptCheck temporarily disables the initial
// corruption check, which a divergent member would fail.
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

func (h *Host) isRunningAs(ctx context.Context, id quorum.MemberID) (bool, error) {
	etcd, err := h.loadEtcd(ctx)
	if err != nil || etcd.repairModification == configHeld || etcd.data.liveWALIdentity.MemberID != id {
		return false, err
	}
	return etcd.data.isInUse()
}

// AwaitStart waits until etcd is running as the member id, and isReady returns
// true. An etcd that has started as another member is stopped again, because it
// would accept writes that never reach the cluster.
func (h *Host) AwaitStart(ctx context.Context, id quorum.MemberID, isReady func() bool) error {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return err
	}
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

// RestoreConfig undoes the temporary settings of [Host.Join] or [Host.Resume].
func (h *Host) RestoreConfig(ctx context.Context) error {
	etcd, err := h.loadEtcd(ctx)
	if err != nil {
		return err
	}
	// With its original settings and no data, etcd could create a new cluster.
	if etcd.repairModification == configHeld || etcd.data.liveWALIdentity.MemberID == 0 {
		return errors.New("the member does not run on this host, so etcd's configuration was not restored")
	}
	return etcd.restore(ctx)
}

var errTimeout = errors.New("timed out")

// poll calls isDone until it returns true or an error. It returns errTimeout if
// that has not happened within timeout.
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
