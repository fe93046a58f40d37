package server

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
)

// A clusterIdentityFile persists the cluster pin, which identifies the etcd
// cluster that clients are routed to, in --data-dir. After a restart, the pin
// keeps clients away from a member that lost its data and bootstrapped a new
// cluster while Parallax was down.
//
// Clients never wait for the file to be written. If it is damaged, or cannot be
// read in time at startup, Parallax chooses a cluster as if there were no file.
type clusterIdentityFile struct {
	path      string // empty if --data-dir is not set
	latestPin atomic.Pointer[routing.ClusterPin]
	// loadWarnings holds a warning if the file was damaged or unreadable at
	// startup, and is empty otherwise. It is set before the admin server starts.
	loadWarnings []report.Notice
}

// loadClusterIdentityFile passes the pin that a previous run saved to the
// cluster tracker.
func (s *server) loadClusterIdentityFile() {
	s.members.RestorePin(routing.ClusterPin{})
	if s.cfg.DataDir == "" {
		return
	}
	path := filepath.Join(s.cfg.DataDir, "cluster.json")
	s.clusterIdentityFile.path = path

	// Use pin and readErr only if the read finishes in time. After a timeout, the
	// read continues in the background and may still assign to them.
	var pin routing.ClusterPin
	var readErr error
	err := errors.New("timed out reading the file")
	if s.withDiskTimeout(path, func() { pin, readErr = readClusterFile(path) }) {
		err = readErr
	}

	switch {
	case err == nil:
		s.members.RestorePin(pin)
	case !errors.Is(err, fs.ErrNotExist):
		s.log.Warn("failed to load the saved cluster identity; detecting it from the endpoints",
			"path", path, "error", err)
		s.clusterIdentityFile.loadWarnings = []report.Notice{status.ClusterIdentityIgnoredNotice(path, err)}
	}
}

// readClusterFile reads the saved identity of the etcd cluster that clients are
// routed to from the file at path. It returns an error if the file is missing,
// unreadable or damaged.
func readClusterFile(path string) (routing.ClusterPin, error) {
	pin, err := readStateFile[routing.ClusterPin](path, "pin")
	if err != nil {
		return pin, err
	}
	return pin, pin.Validate()
}

// logClusterIdentitySaveStatus logs that writes of the cluster identity have
// begun to fail with err, or that they have recovered if err is nil.
func (s *server) logClusterIdentitySaveStatus(err error) {
	if err == nil {
		s.log.Info("saved the cluster identity after an earlier failure", "path", s.clusterIdentityFile.path)
		return
	}
	s.log.Error("failed to save the cluster identity", "path", s.clusterIdentityFile.path, "error", err,
		"hint", "check that --data-dir is writable; otherwise Parallax may not recognize a wiped member "+
			"after a restart")
}

// setPin records the pin that runWriter saves next. It does not block.
func (f *clusterIdentityFile) setPin(pin routing.ClusterPin) { f.latestPin.Store(&pin) }

// revisionSaveInterval is the minimum time between writes of the cluster
// identity when only the revision and the raft index have changed.
const revisionSaveInterval = time.Minute

// runWriter keeps the file up to date until ctx is canceled. It checks for
// changes, such as a new set of voters, once a second and before it returns. It
// calls onStateChange with the error when writes begin to fail, and with nil
// when they recover.
func (f *clusterIdentityFile) runWriter(ctx context.Context, onStateChange func(error)) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()

	var (
		savedPin      routing.ClusterPin
		lastAttemptAt time.Time
		wasFailing    bool
	)
	for {
		isLast := ctx.Err() != nil
		if pin := f.latestPin.Load(); pin != nil && shouldSavePin(*pin, savedPin, lastAttemptAt) {
			err := f.write(*pin)
			lastAttemptAt = time.Now()
			if err == nil {
				savedPin = *pin
			}

			isFailing := err != nil
			if isFailing != wasFailing {
				onStateChange(err)
			}
			wasFailing = isFailing
		}

		if isLast {
			return
		}
		select {
		case <-ctx.Done():
		case <-ticker.C:
		}
	}
}

// shouldSavePin reports whether pin differs enough from savedPin to be written.
// Mere progress is written once per revisionSaveInterval, unless the revision
// has doubled: routing recognizes a wiped member by comparing revisions, so the
// saved one must be of the right magnitude.
func shouldSavePin(pin, savedPin routing.ClusterPin, lastAttemptAt time.Time) bool {
	if time.Since(lastAttemptAt) < revisionSaveInterval && pin.LatestRevision < 2*savedPin.LatestRevision {
		pin.LatestRevision, pin.LatestCommitIndex = savedPin.LatestRevision, savedPin.LatestCommitIndex
	}
	return !reflect.DeepEqual(pin, savedPin)
}

func (f *clusterIdentityFile) write(pin routing.ClusterPin) error {
	return writeStateFile(f.path, "pin", pin)
}
