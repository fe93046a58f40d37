package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// unlockTimeout is how long to wait for etcd to release the lock on its
// database file. An etcd that keeps crashing and restarting holds the lock
// intermittently.
const unlockTimeout = 30 * time.Second

// A configModification says what the repair has done to etcd's configuration.
type configModification int

const (
	// configOriginal means that the configuration is unchanged.
	configOriginal configModification = iota
	// configHeld means that the repair keeps etcd stopped, even after a reboot:
	// its manifest has been moved out of the kubelet's directory, or a drop-in
	// blocks its systemd unit.
	configHeld
	// configTemporary means that a temporary manifest or drop-in starts etcd with
	// settings that the repair has changed.
	configTemporary
)

// etcdConfig is what can be read from etcd's manifest or unit.
type etcdConfig struct {
	repairModification configModification
	// settings holds etcd's original settings, without the temporary changes that
	// a repair step has made.
	settings etcdSettings
	// dataDir and walDir are paths on the host. They are empty if unknown.
	dataDir, walDir string
	// manualReason, if not empty, explains why Parallax cannot change etcd's
	// settings, so that the operator has to. The settings field may then be
	// incomplete as well.
	manualReason string
}

// A service is the means by which etcd is run: a static Pod or a systemd unit.
// It describes the configuration at the time when it was loaded.
type service interface {
	config() *etcdConfig

	// checkControl returns an error unless Parallax can stop the service, and
	// doing so affects no other etcd than the one with the given data.
	checkControl(ctx context.Context, data *dataDirInventory) error
	// isStopped reports whether etcd is prevented from starting (see
	// [configHeld]) and its process has ended.
	isStopped(ctx context.Context) (bool, error)
	// planKeepStopped returns the change that stops etcd and keeps it stopped.
	// otherClientURLs lists the client URLs of the other members, if they are
	// known.
	planKeepStopped(otherClientURLs []string) plannedChange

	// start returns the change that starts etcd after hold has stopped it, with
	// the given settings changed temporarily.
	start(settingOverrides etcdSettings) (startEtcd plannedChange, err error)
	// hasFailed reports whether etcd has failed to start, given the total time
	// for which it has been seen not running since it was started.
	hasFailed(ctx context.Context, elapsedDowntime time.Duration) (bool, error)
	// logCommand returns a shell command that shows etcd's log.
	logCommand() string

	// planUndoChanges returns the change that undoes the temporary settings, and
	// restoreRestartsEtcd reports whether that change restarts etcd.
	planUndoChanges() plannedChange
	restoreRestartsEtcd() bool
	// removeLeftovers removes the auxiliary files that are no longer needed
	// once the original configuration is in place.
	removeLeftovers(ctx context.Context) error
}

func (h *Host) loadService(ctx context.Context) (service, error) {
	if h.SystemdUnit == "" {
		pod, err := loadStaticPod(h.OS, "etcd")
		if err == nil {
			return newEtcdPod(pod)
		}
		if !errors.Is(err, errNoManifest) {
			return nil, err
		}
	}
	return loadUnit(ctx, h.OS, cmp.Or(h.SystemdUnit, "etcd"))
}

// A localEtcd is the etcd on this host: the static Pod or systemd unit that
// runs it, its configuration, and its data.
type localEtcd struct {
	service
	*etcdConfig
	data *dataDirInventory
}

func (h *Host) loadEtcd(ctx context.Context) (*localEtcd, error) {
	svc, err := h.loadService(ctx)
	if err != nil {
		return nil, err
	}
	paths, err := h.resolvePaths(svc.config())
	if err != nil {
		return nil, err
	}
	data, err := takeInventory(h.OS, paths)
	return &localEtcd{svc, svc.config(), data}, err
}

// resolvePaths returns where etcd keeps its data.
func (h *Host) resolvePaths(config *etcdConfig) (dataPaths, error) {
	for _, dir := range []string{h.DataDir, h.WALDir} {
		if dir != "" && !filepath.IsAbs(dir) {
			return dataPaths{}, fmt.Errorf("%s is not an absolute path", dir)
		}
	}
	dataDir := config.dataDir
	if h.DataDir != "" || dataDir == "" {
		var err error
		if dataDir, err = findDataDir(h.OS, cmp.Or(h.DataDir, "/var/lib/etcd")); err != nil {
			return dataPaths{}, err
		}
	}
	paths := dataPaths{memberDir: filepath.Join(dataDir, "member")}
	if walDir := cmp.Or(h.WALDir, config.walDir); walDir != "" && filepath.Clean(walDir) != paths.walDir() {
		paths.separateWALDir = filepath.Clean(walDir)
	}

	// If --data-dir names a different directory than etcd's configuration does,
	// and the configured one holds data, both must lead to the same data.
	// Otherwise, a step could stop one etcd and move the data of another.
	if config.dataDir == "" || config.dataDir == dataDir {
		return paths, nil
	}
	configured, err := h.OS.Stat(filepath.Join(config.dataDir, "member"))
	if err != nil {
		return paths, ignoreNotExist(err)
	}
	if given, err := h.OS.Stat(paths.memberDir); err != nil || !os.SameFile(given, configured) {
		return dataPaths{}, fmt.Errorf("%w: it keeps its data in %s, not in %s. If another unit runs this member, "+
			"pass --unit", errOtherEtcd, config.dataDir, dataDir)
	}
	return paths, nil
}

var errOtherEtcd = errors.New("the etcd service that Parallax found does not run this member")

// findDataDir returns dataDirOrParent, or its subdirectory if the data is
// there. Debian uses /var/lib/etcd/default, and Red Hat uses
// /var/lib/etcd/default.etcd.
func findDataDir(sys OS, dataDirOrParent string) (dataDir string, err error) {
	entries, err := listDir(sys, dataDirOrParent)
	if err != nil {
		return "", err
	}
	var found []string
	for _, entry := range entries {
		if isLiveOrSavedMemberDir(entry.Name()) {
			return filepath.Clean(dataDirOrParent), nil
		}
		if !entry.IsDir() {
			continue
		}
		subdir := filepath.Join(dataDirOrParent, entry.Name())
		children, err := listDir(sys, subdir)
		if err != nil {
			return "", err
		}
		for _, child := range children {
			if isLiveOrSavedMemberDir(child.Name()) {
				found = append(found, subdir)
				break
			}
		}
	}
	if len(found) > 1 {
		return "", fmt.Errorf("there is etcd data in %s; choose one with --data-dir", strings.Join(found, " and "))
	}
	return append(found, filepath.Clean(dataDirOrParent))[0], nil
}

func isLiveOrSavedMemberDir(name string) bool {
	return name == "member" || strings.HasPrefix(name, "member.")
}

// planStop returns the change that stops etcd, keeps it from restarting, and
// waits until it has released its database, so that the data can be moved.
// otherClientURLs lists the client URLs of the other members, if they are
// known. For a static Pod, they are saved as the endpoints for later commands.
func (e *localEtcd) planStop(ctx context.Context, otherClientURLs []string) (plannedChange, error) {
	hold := e.planKeepStopped(otherClientURLs)
	return plannedChange{hold.description, func(ctx context.Context) error {
		if err := hold.apply(ctx); err != nil {
			return err
		}
		return e.data.awaitUnused(ctx)
	}}, e.checkControl(ctx, e.data)
}

// isRunning reports whether etcd is running and is not about to be stopped.
func (e *localEtcd) isRunning() (bool, error) {
	if e.repairModification == configHeld {
		return false, nil
	}
	return e.data.isInUse()
}

var errRunning = errors.New("etcd is running on this host")

func (e *localEtcd) requireNotRunning(ctx context.Context) error {
	err := e.data.awaitUnused(ctx)
	if errors.Is(err, errTimeout) {
		return fmt.Errorf("%w, but this step is for a member that is down. If the member does not respond, "+
			"check its log: %s", errRunning, e.logCommand())
	}
	return err
}
