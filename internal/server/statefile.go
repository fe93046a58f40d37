package server

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"
	"path/filepath"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/atomicfile"
	"github.com/etcd-parallax/parallax/config/smallfile"
	"github.com/etcd-parallax/parallax/config/trust"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// A state file in --data-dir is a JSON object with two fields: the state, and
// the CRC-32 of the state without white space. Without the checksum, one
// corrupted digit could make a healthy cluster look foreign or rolled back.
const (
	checksumField    = "crc32"
	maxStateFileSize = 1 << 20
)

// readStateFile decodes the named field of a state file. It returns an error if
// the file is missing, unreadable or damaged.
func readStateFile[T any](path, field string) (T, error) {
	var state T
	data, info, err := smallfile.Read(path, maxStateFileSize)
	if err != nil {
		return state, err
	}
	if err := trust.CheckFileIfRoot(path, info); err != nil {
		return state, err
	}
	var content map[string]json.RawMessage
	if err := json.Unmarshal(data, &content); err != nil {
		return state, err
	}
	var compact bytes.Buffer
	if json.Compact(&compact, content[field]) != nil ||
		string(content[checksumField]) != fmt.Sprint(crc32.ChecksumIEEE(compact.Bytes())) {
		return state, errors.New("the content does not match its checksum")
	}
	err = json.Unmarshal(content[field], &state)
	return state, err
}

// writeStateFile atomically replaces a state file, and creates its directory.
func writeStateFile(path, field string, state any) error {
	encoded, err := json.Marshal(state)
	if err != nil {
		return err
	}
	content := map[string]any{field: json.RawMessage(encoded), checksumField: crc32.ChecksumIEEE(encoded)}
	data, err := json.MarshalIndent(content, "", "  ")
	if err != nil {
		return err
	}
	if err := trust.MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return atomicfile.Replace(path, atomicfile.Bytes(append(data, '\n')))
}

// loadState reads a state file, but does not wait long for a hung disk. The state is
// the zero value if there is an error, or if the file does not exist.
func loadState[T any](s *server, path, field string) (state T, err error) {
	// After a timeout, the read continues and may still assign to these.
	var saved T
	var readErr error
	switch {
	case !s.withDiskTimeout(path, func() { saved, readErr = readStateFile[T](path, field) }):
		return state, errors.New("timed out reading the file")
	case readErr == nil:
		return saved, nil
	case errors.Is(readErr, fs.ErrNotExist):
		return state, nil
	}
	return state, readErr
}

// A stateWriter keeps one state file up to date. Nothing ever waits for it.
type stateWriter struct {
	path, field string
	// description names the state in the log, and consequence is that of losing it.
	description, consequence string
	// current returns the state, or nil if there is none to save.
	current func() any
	// interval limits the writes, because the disk may be that of etcd.
	interval time.Duration
	// wake, if not nil, causes a write before the interval has passed.
	wake <-chan struct{}
	// failure holds the error while writes fail or hang, and is nil otherwise. It is required.
	failure *atomic.Pointer[error]
}

// run writes the state whenever it has changed, and once more after ctx is canceled.
func (w stateWriter) run(ctx context.Context, log *slog.Logger) {
	log = log.With("state", w.description, "path", w.path)
	onResult := func(err error) {
		var failure *error
		if err != nil {
			failure = &err
		}
		switch wasFailing := w.failure.Swap(failure) != nil; {
		case err != nil && !wasFailing:
			log.Error("failed to save state; retrying", "error", err,
				"hint", "check the disk or use another --data-dir; otherwise, after a restart, "+w.consequence)
		case err == nil && wasFailing:
			log.Info("saved state after an earlier failure")
		}
	}

	var saved any
	for isLast := false; !isLast; {
		isLast = ctx.Err() != nil
		if state := w.current(); state != nil && (w.failure.Load() != nil || !reflect.DeepEqual(state, saved)) {
			watchdog := time.AfterFunc(saveTimeout, func() { onResult(errors.New("the disk is not responding")) })
			err := writeStateFile(w.path, w.field, state)
			watchdog.Stop()
			onResult(err)
			saved = state
		}
		select {
		case <-ctx.Done():
		case <-w.wake:
		case <-time.After(w.interval):
		}
	}
}

// restorePin loads the identity of the clients' cluster, and keeps it saved until ctx
// is canceled. It keeps clients away from a member that lost its data while Parallax
// was down. Without it, Parallax chooses a cluster from the endpoints alone.
func (s *server) restorePin(ctx context.Context, wg *sync.WaitGroup) {
	if s.cfg.DataDir == "" {
		s.members.RestorePin(routing.ClusterPin{})
		return
	}
	w := stateWriter{
		path: filepath.Join(s.cfg.DataDir, "cluster.json"), field: "pin",
		description: "cluster identity", consequence: "Parallax may not recognize a wiped member",
		interval: time.Second, failure: new(atomic.Pointer[error]),
	}
	var last routing.ClusterPin
	saved, err := loadState[*routing.ClusterPin](s, w.path, w.field)
	if saved != nil {
		if err = saved.Validate(); err == nil {
			last = *saved
		}
	}
	if err != nil {
		s.log.Warn("failed to load the saved cluster identity; detecting it from the endpoints",
			"path", w.path, "error", err)
		s.startupWarnings = append(s.startupWarnings, status.ClusterIdentityIgnoredNotice(w.path, err))
	}
	s.members.RestorePin(last)

	var changedAt time.Time
	w.current = func() any {
		pin := s.members.RoutingDecision().Pin
		if pin.ClusterID == 0 {
			return nil
		}
		// Routing needs the revision only within a factor of two.
		stale := pin
		stale.LatestRevision = last.LatestRevision
		stale.LatestCommitIndex = last.LatestCommitIndex
		if time.Since(changedAt) >= time.Minute || pin.LatestRevision >= 2*last.LatestRevision ||
			!reflect.DeepEqual(stale, last) {
			last = pin
			changedAt = time.Now()
		}
		return last
	}
	wg.Go(func() { w.run(ctx, s.log) })
}

// restoreCheckpoint loads the durability checkpoint, and keeps it saved until ctx is
// canceled, so that a rollback is reported even if Parallax was not running.
func (s *server) restoreCheckpoint(ctx context.Context, wg *sync.WaitGroup) {
	if s.cfg.DataDir == "" {
		return
	}
	checker := s.divergenceDetector.GuaranteeChecker()
	w := stateWriter{
		path: filepath.Join(s.cfg.DataDir, "durability.json"), field: "checkpoint",
		description: "durability checkpoint", consequence: "Parallax may miss or repeat the report of a rollback",
		interval: 5 * time.Second, failure: new(atomic.Pointer[error]),
		current: func() any {
			checkpoint := checker.Checkpoint()
			if checkpoint.ClusterLineageID == 0 {
				return nil
			}
			// A record has the full name of its key, and a hash of the value.
			if checkpoint.Record != nil && s.names.Redactor.ShouldRedact(string(checkpoint.Record.Key)) {
				checkpoint.Record = nil
			}
			return checkpoint
		},
	}
	checkpoint, err := loadState[guarantee.DurabilityCheckpoint](s, w.path, w.field)
	if err != nil {
		s.log.Warn("failed to load the durability checkpoint; an earlier rollback will not be reported",
			"path", w.path, "error", err)
	}
	checker.RestoreCheckpoint(checkpoint)
	wg.Go(func() { w.run(ctx, s.log) })
}
