package session

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/smallfile"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
)

const (
	// rootStateDir is the default state directory of the root user.
	rootStateDir = "/var/lib/parallax-repair"

	stateFileName = "state.json"
	stateSchema   = "parallax.repair/v2"

	// backupSuffix is appended to the name of the state file to name its backup
	// copy. The copy exists because, once a member has been removed, only the
	// saved state shows that it has to be added again.
	backupSuffix = ".bak"

	// These time layouts turn the start time of a repair into the name of its
	// snapshot directory, and into the name of its state file once it has ended.
	snapshotDirLayout  = "snapshot-20060102-150405"
	finishedFileLayout = "finished-20060102-150405.json"

	// maxStateAge is how long after its last update a repair is still resumed.
	// An older state may mark members for replacement that have been repaired
	// since.
	maxStateAge = 24 * time.Hour
)

// These errors explain why the saved state of a repair cannot be used or
// updated. They are returned wrapped, with the path and with advice.
var (
	ErrStateDamaged    = errors.New("the state of the repair is damaged or was written by another version of Parallax")
	ErrStateMissing    = errors.New("the state of an unfinished repair is missing")
	ErrStateForeign    = errors.New("the state of the repair belongs to another cluster")
	ErrStateOutdated   = errors.New("the state of the repair has not been updated for over a day")
	ErrStateUnreadable = errors.New("the state of a repair could not be read")
	ErrConcurrentRun   = errors.New(`another "parallax repair next" is working on this cluster`)
)

// A PersistedState is the saved state of a repair that is in progress. It
// contains no keys or values.
type PersistedState struct {
	Schema    string     `json:"schema"`
	ClusterID cluster.ID `json:"cluster_id"`
	StartedAt time.Time  `json:"started_at"`
	// Endpoints lists the endpoints with which the repair began. Together with
	// the members' client URLs, they identify the repair while no member is
	// reachable.
	Endpoints []string `json:"endpoints"`
	// HighestCommitIndex is the highest commit index seen during the repair. Every
	// later leader of the same cluster has the log up to that index, so a leader
	// with a lower one suggests that the cluster was rebuilt with the same IDs.
	HighestCommitIndex uint64          `json:"raft_index"`
	Progress           repair.Progress `json:"progress"`
	// EtcdInstallation describes how etcd is installed on the local host. It is
	// saved because it may not be detected once a step has stopped etcd.
	EtcdInstallation config.LocalInstallation `json:"installation"`
	// Platform is the most recent value of --platform, if any.
	Platform Platform `json:"platform,omitempty"`

	// savedContent is the content of the state file when it was last read or
	// written, or nil if the repair has not been saved yet. It is used to detect
	// that another process has changed the file.
	savedContent []byte
}

// setProgress sets s.Progress to the part of p that is saved. The planner
// expects the other fields, such as whether a member was reachable, to be unset
// in its next call, even if that happens in the same process.
func (s *PersistedState) setProgress(p repair.Progress) error {
	content, err := json.Marshal(p)
	if err != nil {
		return err
	}
	s.Progress = repair.Progress{}
	return json.Unmarshal(content, &s.Progress)
}

// mentionsEndpoint reports whether e is an endpoint with which the repair
// began, or the client URL of one of its members.
func (s *PersistedState) mentionsEndpoint(e endpoint.Endpoint) bool {
	url := e.String()
	return slices.Contains(s.Endpoints, url) ||
		slices.ContainsFunc(s.Progress.KnownMembers, func(m repair.Member) bool { return m.ClientURL == url })
}

// A StateStore is a state directory. It has a subdirectory for each cluster,
// which is named after the cluster ID and holds the state file and the
// snapshots. Call [StateStore.AddFlags], parse the flags, and call
// [StateStore.ResolveDir] before using it.
type StateStore struct {
	// Dir is the path of the state directory.
	Dir string

	// unreadableSuperuserStateDir is root's default state directory if it exists
	// but the current user cannot read it, and no directory was chosen explicitly.
	unreadableSuperuserStateDir string
	// lockedDir is the open subdirectory on which the lock is held, or nil.
	lockedDir *os.File
}

// AddFlags adds --state-dir to fs.
func (st *StateStore) AddFlags(fs *pflag.FlagSet) {
	fs.StringVar(&st.Dir, "state-dir", "",
		"`directory` for the progress and the snapshot of a repair (default $"+config.StateDirEnvVar+", or "+
			rootStateDir+" for root and $XDG_STATE_HOME/parallax/repair for other users)")
}

// ResolveDir sets st.Dir to an absolute path, using the environment or the
// default if the flag was not given. It creates nothing.
func (st *StateStore) ResolveDir(system etcdclient.System) error {
	return st.resolveDir(system, os.Geteuid() == 0)
}

func (st *StateStore) resolveDir(system etcdclient.System, isRoot bool) (err error) {
	if st.Dir == "" {
		st.Dir, _ = config.LookupEnv(system.Environ, config.StateDirEnvVar)
	}
	if st.Dir != "" {
		st.Dir, err = filepath.Abs(st.Dir)
		return err
	}

	dirOfRoot := filepath.Join(system.RootDir, rootStateDir)
	stateHome, _ := config.LookupEnv(system.Environ, "XDG_STATE_HOME")
	home, _ := config.LookupEnv(system.Environ, "HOME")
	switch {
	case isRoot:
		st.Dir = dirOfRoot
		return nil
	case filepath.IsAbs(stateHome):
		st.Dir = filepath.Join(stateHome, "parallax", "repair")
	case filepath.IsAbs(home):
		st.Dir = filepath.Join(home, ".local", "state", "parallax", "repair")
	default:
		// A container may have no home directory. Fall back to root's directory
		// instead of failing, so that diagnose still works there.
		st.Dir = dirOfRoot
	}
	if mayExist(dirOfRoot) && st.Dir != dirOfRoot {
		st.unreadableSuperuserStateDir = dirOfRoot
	}
	return nil
}

// CheckNoRootOwnedRepair returns an error if root may have begun a repair that
// the current user's state directory does not show.
func (st *StateStore) CheckNoRootOwnedRepair() error {
	if st.unreadableSuperuserStateDir == "" {
		return nil
	}
	return fmt.Errorf("%w: root may have a repair in progress in %s; run this command with sudo, or pass "+
		"--state-dir if you know that there is none", ErrStateUnreadable, st.unreadableSuperuserStateDir)
}

// ClusterDir returns the path of a cluster's subdirectory.
func (st *StateStore) ClusterDir(id cluster.ID) string { return filepath.Join(st.Dir, id.String()) }

func (st *StateStore) statePath(id cluster.ID) string {
	return filepath.Join(st.ClusterDir(id), stateFileName)
}

// clusterIDs returns the IDs of the clusters that may have a repair in progress.
func (st *StateStore) clusterIDs() ([]cluster.ID, error) {
	entries, err := os.ReadDir(st.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, unreadableError(st.Dir, err)
	}
	var ids []cluster.ID
	for _, entry := range entries {
		var id cluster.ID
		if id.UnmarshalText([]byte(entry.Name())) != nil {
			continue
		}
		if path := st.statePath(id); mayExist(path) || mayExist(path+backupSuffix) {
			ids = append(ids, id)
		}
	}
	return ids, nil
}

// mayExist reports false only if it is certain that nothing exists at path.
func mayExist(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

func unreadableError(path string, err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	}
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w: %s: %w; run this command as the user that began the repair, for example with sudo",
			ErrStateUnreadable, path, err)
	}
	return fmt.Errorf("%w: %s: %w", ErrStateUnreadable, path, err)
}

// readStateFile returns the content of a state file and the time of its last
// update. The content is nil if there is no such file.
func readStateFile(path string) (content []byte, updatedAt time.Time, err error) {
	const maxSize = 16 << 20
	content, info, err := smallfile.Read(path, maxSize)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, time.Time{}, nil
	case err != nil:
		return nil, time.Time{}, unreadableError(path, err)
	case !isPrivate(info):
		return nil, time.Time{}, fmt.Errorf("%w: %s belongs to another user or is writable by other users; run this "+
			"command as the user that began the repair", ErrStateUnreadable, path)
	}
	return content, info.ModTime(), nil
}

// isPrivate reports whether only the current user can write to a file. The state
// decides which members are removed and which endpoints receive credentials, so
// no other user may have had a chance to write it.
func isPrivate(info fs.FileInfo) bool {
	stat, ok := info.Sys().(*syscall.Stat_t)
	return (!ok || int(stat.Uid) == os.Geteuid()) && info.Mode().Perm()&0o022 == 0
}

func parseState(content []byte) (*PersistedState, error) {
	state := &PersistedState{savedContent: content}
	if err := json.Unmarshal(content, state); err != nil {
		return nil, err
	}
	if state.Schema != stateSchema {
		return nil, fmt.Errorf("unknown schema %q", state.Schema)
	}
	if err := state.Progress.Validate(); err != nil {
		return nil, err
	}
	return state, nil
}

// readStateIfValid returns the state in the file at path, or nil if that is not
// a valid state of the given cluster.
func readStateIfValid(path string, id cluster.ID) *PersistedState {
	content, _, _ := readStateFile(path) // Without content, parsing fails.
	state, err := parseState(content)
	if err != nil || state.ClusterID != id {
		return nil
	}
	return state
}

const adviceStartOver = "to start a new repair, move the files " + stateFileName + " and " + stateFileName +
	backupSuffix + ` to another directory, and check that no member is missing from the cluster ` +
	`(see "parallax runbook repair-resume")`

// unusableStateAdvice says how to continue without a usable state file.
func (st *StateStore) unusableStateAdvice(id cluster.ID) string {
	path := st.statePath(id)
	if readStateIfValid(path+backupSuffix, id) == nil {
		return adviceStartOver
	}
	return fmt.Sprintf("to continue the repair from the intact copy of that file, run: cp -p %s %s",
		cli.ShellQuote(path+backupSuffix), cli.ShellQuote(path))
}

// Load returns the repair that is in progress for a cluster, or nil if there is
// none. It changes nothing. If the error is [ErrStateOutdated], the state is
// returned too.
func (st *StateStore) Load(id cluster.ID) (*PersistedState, error) {
	path := st.statePath(id)
	content, updatedAt, err := readStateFile(path)
	switch {
	case err != nil:
		return nil, err
	case content == nil && mayExist(path+backupSuffix):
		return nil, fmt.Errorf("%w: %s; %s", ErrStateMissing, path, st.unusableStateAdvice(id))
	case content == nil:
		return nil, nil
	}

	state, err := parseState(content)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%w: %s: %w; %s", ErrStateDamaged, path, err, st.unusableStateAdvice(id))
	case state.ClusterID != id:
		return nil, fmt.Errorf("%w: %s is for cluster %s; %s",
			ErrStateForeign, path, state.ClusterID, st.unusableStateAdvice(id))
	case time.Since(updatedAt) > maxStateAge:
		return state, fmt.Errorf(`%w: to resume the repair that started on %s, run "touch %s"; %s`,
			ErrStateOutdated, state.StartedAt.Format(time.DateOnly), cli.ShellQuote(path), adviceStartOver)
	}
	return state, nil
}

// LastRepairSnapshotPath returns the path of the snapshot that the most recent
// finished repair of a cluster saved, or "" if there is none or it was deleted.
func (st *StateStore) LastRepairSnapshotPath(id cluster.ID) string {
	entries, _ := os.ReadDir(st.ClusterDir(id)) // The names sort by time.
	for _, entry := range slices.Backward(entries) {
		if _, err := time.Parse(finishedFileLayout, entry.Name()); err != nil {
			continue
		}
		state := readStateIfValid(filepath.Join(st.ClusterDir(id), entry.Name()), id)
		if state == nil || !mayExist(state.Progress.SnapshotDir) {
			return ""
		}
		return state.Progress.SnapshotDir
	}
	return ""
}

// lock creates the cluster's subdirectory of the state directory, and locks it
// until unlock is called. It fails if another process holds the lock, or has
// changed the state file since expectedState was loaded. If st already holds
// the lock, it does nothing.
func (st *StateStore) lock(expectedState *PersistedState) error {
	if st.lockedDir != nil {
		return nil
	}
	path := st.ClusterDir(expectedState.ClusterID)
	if err := os.MkdirAll(path, 0o700); err != nil {
		return st.wrapSaveError(err)
	}
	dir, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return st.wrapSaveError(err)
	}
	if err := st.lockAndVerifyState(dir, expectedState); err != nil {
		dir.Close()
		return err
	}
	st.lockedDir = dir
	return nil
}

func (st *StateStore) lockAndVerifyState(dir *os.File, state *PersistedState) error {
	info, err := dir.Stat()
	if err != nil {
		return st.wrapSaveError(err)
	}
	if !isPrivate(info) {
		return fmt.Errorf("%s belongs to another user or is writable by other users; run this command as its owner "+
			"after making it private with chmod 700, or pass another --state-dir", dir.Name())
	}

	// Flock errors other than EWOULDBLOCK are ignored, because some file systems
	// do not support locks.
	if errors.Is(syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return fmt.Errorf("%w; wait for it to finish, and run this command again", ErrConcurrentRun)
	}
	content, _, err := readStateFile(st.statePath(state.ClusterID))
	if err != nil {
		return err
	}
	if !bytes.Equal(content, state.savedContent) {
		return fmt.Errorf("%w, and has changed the plan; run this command again", ErrConcurrentRun)
	}
	return nil
}

func (st *StateStore) unlock() {
	if st.lockedDir != nil {
		st.lockedDir.Close()
		st.lockedDir = nil
	}
}

// save replaces the state file and then its backup copy, each atomically. No
// step is performed or printed unless both writes succeed, so it is always safe
// to resume a repair from the copy.
func (st *StateStore) save(state *PersistedState) error {
	if err := st.lock(state); err != nil {
		return err
	}
	content, err := json.MarshalIndent(state, "", "  ")
	if err != nil {
		return err
	}
	content = append(content, '\n')
	if err := smallfile.WriteAtomic(st.statePath(state.ClusterID), content); err != nil {
		return st.wrapSaveError(err)
	}
	state.savedContent = content
	if err := smallfile.WriteAtomic(st.statePath(state.ClusterID)+backupSuffix, content); err != nil {
		return st.wrapSaveError(err)
	}
	return nil
}

// archiveState saves the state under another name, so that it remains available
// as a record but has no effect on a later repair.
func (st *StateStore) archiveState(state *PersistedState) error {
	if err := st.save(state); err != nil {
		return err
	}
	// Remove the backup copy first, because Load takes a copy without a state file
	// to mean that the state of an unfinished repair was lost.
	if err := os.Remove(st.statePath(state.ClusterID) + backupSuffix); err != nil {
		return st.wrapSaveError(err)
	}
	finishedPath := filepath.Join(st.ClusterDir(state.ClusterID), state.StartedAt.Format(finishedFileLayout))
	if err := os.Rename(st.statePath(state.ClusterID), finishedPath); err != nil {
		return st.wrapSaveError(err)
	}
	state.savedContent = nil
	return nil
}

func (st *StateStore) wrapSaveError(err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("failed to save the progress of the repair: %w; free up space on the disk of %s, and run "+
			"this command again", err, st.Dir)
	}
	return fmt.Errorf("failed to save the progress of the repair: %w; make %s writable, or pass another --state-dir",
		err, st.Dir)
}
