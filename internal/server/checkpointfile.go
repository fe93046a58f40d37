package server

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

const (
	// checkpointSaveInterval is the minimum time between two writes of the
	// checkpoint file. Writes are limited because the data directory may share a
	// disk with etcd.
	checkpointSaveInterval = 5 * time.Second
)

// A durabilityCheckpointFile persists the [guarantee.DurabilityCheckpoint],
// which records how far the cluster's history had advanced, in --data-dir. A
// rollback of the cluster is thus reported even if Parallax was not running at
// the time. The checkpoint contains the name of an etcd key, so the file has
// mode 0600, like the secret in hash.key. Neither clients nor the durability
// check wait for the file to be written.
type durabilityCheckpointFile struct {
	path                string
	log                 *slog.Logger
	sensitiveKeyMatcher *redact.Redactor

	// lastSaved is the checkpoint that was last written to the file, or loaded
	// from it at startup.
	lastSaved      guarantee.DurabilityCheckpoint
	lastSaveFailed bool
}

// startDurabilityCheckpointing restores the [guarantee.DurabilityCheckpoint]
// that a previous run saved, and starts a goroutine that keeps the file up to
// date until ctx is canceled. It does nothing if there is no data directory.
func (s *server) startDurabilityCheckpointing(ctx context.Context, wg *sync.WaitGroup) {
	if s.cfg.DataDir == "" {
		return
	}
	f := &durabilityCheckpointFile{
		path:                filepath.Join(s.cfg.DataDir, "durability.json"),
		log:                 s.log,
		sensitiveKeyMatcher: s.redactor,
	}
	checker := s.divergenceDetector.GuaranteeChecker()

	// Use checkpoint and err only if the read finishes in time. After a timeout,
	// the read continues in the background and may still assign to them.
	var checkpoint guarantee.DurabilityCheckpoint
	var err error
	if s.withDiskTimeout(f.path, func() { checkpoint, err = readCheckpointFile(f.path) }) {
		switch {
		case err == nil:
			f.lastSaved = checkpoint
			checker.RestoreCheckpoint(checkpoint)
		case !errors.Is(err, fs.ErrNotExist):
			s.log.Warn("failed to load the durability checkpoint; an earlier rollback will not be reported",
				"path", f.path, "error", err)
		}
	}
	wg.Go(func() { f.runWriter(ctx, checker.Checkpoint) })
}

// readCheckpointFile returns the checkpoint in the file at path, or an error if
// the file is missing, unreadable or damaged.
func readCheckpointFile(path string) (guarantee.DurabilityCheckpoint, error) {
	return readStateFile[guarantee.DurabilityCheckpoint](path, "checkpoint")
}

// runWriter periodically saves the result of latest until ctx is canceled, and
// then once more.
func (f *durabilityCheckpointFile) runWriter(ctx context.Context, latest func() guarantee.DurabilityCheckpoint) {
	ticker := time.NewTicker(checkpointSaveInterval)
	defer ticker.Stop()
	for isCanceled := false; !isCanceled; {
		select {
		case <-ctx.Done():
			isCanceled = true
		case <-ticker.C:
		}
		f.save(latest())
	}
}

// save writes checkpoint if it has changed, and logs when writes begin to fail
// and when they recover. It omits checkpoint.RecordedKeyStates if their key is
// redacted in reports, because they contain the key's full name and a hash of
// its value.
func (f *durabilityCheckpointFile) save(checkpoint guarantee.DurabilityCheckpoint) {
	hasRedactedKey := func(record guarantee.CheckpointKeyState) bool {
		return f.sensitiveKeyMatcher.ShouldRedact(string(record.Key))
	}
	if slices.ContainsFunc(checkpoint.RecordedKeyStates, hasRedactedKey) {
		checkpoint.RecordedKeyStates = nil
	}
	if reflect.DeepEqual(checkpoint, f.lastSaved) {
		return
	}
	err := writeCheckpointFile(f.path, checkpoint)
	switch {
	case err != nil && !f.lastSaveFailed:
		f.log.Error("failed to save the durability checkpoint", "path", f.path, "error", err,
			"hint", "check that --data-dir is writable; otherwise Parallax may miss or repeat the report of a "+
				"rollback after a restart")
	case err == nil && f.lastSaveFailed:
		f.log.Info("saved the durability checkpoint after an earlier failure", "path", f.path)
	}
	f.lastSaveFailed = err != nil
	if err == nil {
		f.lastSaved = checkpoint
	}
}

func writeCheckpointFile(path string, checkpoint guarantee.DurabilityCheckpoint) error {
	return writeStateFile(path, "checkpoint", checkpoint)
}
