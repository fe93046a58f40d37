package server

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/smallfile"
)

// A clusterFile persists the cluster pin, which identifies the etcd cluster
// that clients are routed to, in --data-dir. After a restart, the pin keeps
// clients away from a member that lost its data and bootstrapped a new cluster
// while Parallax was down.
//
// Clients never wait for the file to be written. If it cannot be read in time
// at startup, Parallax chooses a cluster as if there were no file.
type clusterFile struct {
	path      string // empty if --data-dir is not set
	latestPin atomic.Pointer[routing.ClusterPin]
}

// loadClusterFile passes the pin that a previous run saved to the cluster
// tracker.
func (s *server) loadClusterFile() {
	s.members.RestorePin(routing.ClusterPin{})
	if s.cfg.DataDir == "" {
		return
	}
	s.clusterFile.path = filepath.Join(s.cfg.DataDir, "cluster.json")

	// The pin is passed through a channel because the function below keeps
	// running after a timeout.
	loaded := make(chan routing.ClusterPin, 1)
	s.withDiskTimeout(s.clusterFile.path, func() {
		var pin routing.ClusterPin
		data, err := os.ReadFile(s.clusterFile.path)
		if err == nil {
			err = json.Unmarshal(data, &pin)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.log.Warn("failed to load the saved cluster identity; detecting it from the endpoints",
				"path", s.clusterFile.path, "error", err)
			return
		}
		loaded <- pin
	})
	select {
	case pin := <-loaded:
		s.members.RestorePin(pin)
	default:
	}
}

// logClusterFileState logs that writes of the cluster file have begun to fail
// with err, or that they have recovered if err is nil.
func (s *server) logClusterFileState(err error) {
	if err == nil {
		s.log.Info("saved the cluster identity after an earlier failure", "path", s.clusterFile.path)
		return
	}
	s.log.Error("failed to save the cluster identity", "path", s.clusterFile.path, "error", err,
		"hint", "check that --data-dir is writable; otherwise Parallax may not recognize a wiped member "+
			"after a restart")
}

// setPin records the pin that runWriter saves next. It does not block.
func (f *clusterFile) setPin(pin routing.ClusterPin) { f.latestPin.Store(&pin) }

// revisionSaveInterval is the minimum time between writes of the cluster file
// when only the revision has changed.
const revisionSaveInterval = time.Minute

// runWriter keeps the file up to date until ctx is canceled. It checks for
// changes, such as a new set of voters, once a second. It calls onStateChange
// with the error when writes begin to fail, and with nil when they recover.
func (f *clusterFile) runWriter(ctx context.Context, onStateChange func(error)) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()

	var (
		savedPin      routing.ClusterPin
		lastAttemptAt time.Time
		wasFailing    bool
	)
	for {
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

		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// shouldSavePin reports whether pin differs enough from savedPin to be written.
// A change of only the revision is written once per revisionSaveInterval.
func shouldSavePin(pin, savedPin routing.ClusterPin, lastAttemptAt time.Time) bool {
	if pin.Revision != savedPin.Revision && time.Since(lastAttemptAt) >= revisionSaveInterval {
		return true
	}
	pin.Revision = savedPin.Revision
	return !reflect.DeepEqual(pin, savedPin)
}

func (f *clusterFile) write(pin routing.ClusterPin) error {
	data, err := json.MarshalIndent(pin, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(f.path), 0o700); err != nil {
		return err
	}
	return smallfile.WriteAtomic(f.path, append(data, '\n'))
}
