// Package bundle stores diagnostic bundles on disk.
//
// A bundle is a directory with each member's status and snapshot, and a
// manifest that lists these files with their checksums. "parallax collect"
// writes bundles, and "parallax check-snapshot" reads them.
package bundle

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A Bundle is a diagnostic bundle directory that is open for writing. A file
// that has been collected is not collected again unless it has been deleted, so
// running the same command again resumes an interrupted collection.
//
// A bundle contains every value in the cluster, including secrets. Its files
// and directories are therefore accessible only to their owner, and symbolic
// links that lead out of the directory are never followed (the confidentiality
// guarantee in docs/design/guarantees.md).
type Bundle struct {
	Manifest
	// Path is the path of the bundle directory.
	Path string

	root *os.Root
	// lockedDir is the open directory, on which an exclusive flock is held.
	lockedDir *os.File
}

const (
	// SnapshotFileName is the name of the snapshot in a member's subdirectory.
	SnapshotFileName = "snapshot.db"
	// CheckResultFileName is the name of the file with the result of comparing
	// all keys on the live members.
	CheckResultFileName = "check.json"

	manifestFileName = "manifest.json"
	manifestSchema   = "parallax.bundle/v1"

	// partialFileSuffix is appended to a file's name while it is being written.
	partialFileSuffix = ".part"
)

// A Manifest lists the files of a bundle, including any missing files.
type Manifest struct {
	Schema    string    `json:"schema"`
	ClusterID string    `json:"cluster_id"`
	CreatedAt time.Time `json:"created_at"`
	Files     []*Entry  `json:"files"`
}

// An Entry describes one file of a bundle.
type Entry struct {
	// Path is relative to the bundle directory.
	Path string `json:"path"`
	// MemberName is the member that the file came from, if any.
	MemberName  string    `json:"member_name,omitempty"`
	CollectedAt time.Time `json:"collected_at,omitzero"`
	Size        int64     `json:"size_bytes"`
	SHA256      string    `json:"sha256,omitempty"`
	// MissingReason explains why the file is not in the bundle. It is empty if
	// the file has been collected.
	MissingReason string `json:"missing_reason,omitempty"`
	LogPosition

	// WriteContent fetches the content of the file and writes it to the writer.
	WriteContent func(context.Context, io.Writer) error `json:"-"`
}

func (e *Entry) isCollected() bool { return e.MissingReason == "" }

// LogPosition records where in the raft log a snapshot was taken, so that it
// can be compared with the snapshots of other members.
type LogPosition struct {
	// AppliedIndex is the member's applied index just before the snapshot.
	AppliedIndex uint64 `json:"applied_index,omitempty"`
	// SnapshotBatchID is shared by the snapshots of one run whose members still
	// responded on the same connection after the last snapshot. The cluster
	// cannot have been restored between them. It is 0 for any other snapshot.
	SnapshotBatchID int `json:"capture_id,omitempty"`
}

// ReadManifest reads and validates the manifest of the bundle at root. The
// bundle does not have to come from a trusted source.
func ReadManifest(root *os.Root) (Manifest, error) {
	const maxManifestSize = 16 << 20
	var manifest Manifest
	file, err := OpenRegular(root, manifestFileName)
	if err != nil {
		return manifest, err
	}
	defer file.Close()

	manifestPath := filepath.Join(root.Name(), manifestFileName)
	if err := json.NewDecoder(io.LimitReader(file, maxManifestSize)).Decode(&manifest); err != nil {
		return manifest, fmt.Errorf("failed to parse the bundle manifest %s: %w", manifestPath, err)
	}
	isInvalid := func(entry *Entry) bool { return entry == nil || !filepath.IsLocal(entry.Path) }
	if manifest.Schema != manifestSchema || slices.ContainsFunc(manifest.Files, isInvalid) {
		return manifest, fmt.Errorf("%s is not a valid bundle manifest, or was written by a newer version of Parallax",
			manifestPath)
	}
	return manifest, nil
}

// OpenRegular opens a regular file for reading. It rejects named pipes, which
// could block forever, and devices, which could return data forever.
func OpenRegular(root *os.Root, name string) (*os.File, error) {
	file, err := root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	if info, err := file.Stat(); err != nil || !info.Mode().IsRegular() {
		notRegular := fmt.Errorf("%s is not a regular file", filepath.Join(root.Name(), name))
		return nil, errors.Join(notRegular, err, file.Close())
	}
	return file, nil
}

// Open creates a bundle for a cluster in dir, or reopens an incomplete one. The
// caller must close it.
//
// A complete bundle belongs to an earlier incident and is left unchanged. In
// that case Open tries dir-2, dir-3 and so on, and [Bundle.Path] reports which
// directory it chose.
func Open(dir, clusterID string) (*Bundle, error) {
	dir = filepath.Clean(dir)
	candidate := dir
	for suffix := 2; ; suffix++ {
		b, err := openDir(candidate, clusterID)
		if err != nil {
			return nil, err
		}
		if !b.isComplete() {
			return b, nil
		}
		b.Close()
		candidate = fmt.Sprintf("%s-%d", dir, suffix)
	}
}

// openDir opens or creates the bundle in dir, whether or not it is complete.
func openDir(dir, clusterID string) (*Bundle, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}

	b := &Bundle{Path: dir, root: root}
	b.lockedDir, err = root.Open(".")
	if err == nil {
		err = b.lockAndLoad(clusterID)
	}
	if err != nil {
		b.Close()
		return nil, err
	}
	return b, nil
}

// lockAndLoad locks the directory, loads or initializes its manifest, and makes
// the directory private. It fails if the directory is not safe for secrets.
func (b *Bundle) lockAndLoad(clusterID string) error {
	// Other errors are ignored, because some file systems do not support locks.
	if errors.Is(syscall.Flock(int(b.lockedDir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return fmt.Errorf(`another "parallax collect" process is writing to %s; wait for it to finish`, b.Path)
	}
	wasWritableByOthers, err := b.checkOwner()
	if err != nil {
		return err
	}

	names, err := b.listDir()
	if err != nil {
		return err
	}
	b.Manifest, err = ReadManifest(b.root)
	switch {
	case errors.Is(err, fs.ErrNotExist) && len(names) > 0:
		return fmt.Errorf("%s is not empty and is not a diagnostic bundle; choose a new or empty directory", b.Path)
	case errors.Is(err, fs.ErrNotExist):
		b.Manifest = Manifest{Schema: manifestSchema, ClusterID: clusterID, CreatedAt: time.Now().UTC()}
	case err != nil:
		return err
	case b.ClusterID != clusterID:
		return fmt.Errorf("%s holds a bundle from cluster %s, not from cluster %s; choose a new directory",
			b.Path, b.ClusterID, clusterID)
	}

	if err := b.lockedDir.Chmod(0o700); err != nil {
		return fmt.Errorf("failed to make %s private: %w; choose a directory on a file system that supports "+
			"permissions", b.Path, err)
	}
	// Other users could have added files until the chmod, so list them again.
	names, err = b.listDir()
	if wasWritableByOthers && (err != nil || len(names) > 0) {
		return fmt.Errorf("%s was writable by other users, so the files in it cannot be trusted; choose a new "+
			"directory", b.Path)
	}
	return nil
}

// checkOwner returns an error if the directory belongs to another user or its
// path is a symbolic link, because either could expose the secrets in it. It
// also reports whether other users can write to the directory.
func (b *Bundle) checkOwner() (writableByOthers bool, err error) {
	dirInfo, err := b.lockedDir.Stat()
	if err != nil {
		return false, err
	}
	pathInfo, err := os.Lstat(b.Path)
	if err != nil {
		return false, err
	}
	if !os.SameFile(dirInfo, pathInfo) {
		return false, fmt.Errorf("%s is a symbolic link; pass the directory that it points to, or a new one", b.Path)
	}
	if stat, ok := dirInfo.Sys().(*syscall.Stat_t); ok && int(stat.Uid) != os.Geteuid() {
		return false, fmt.Errorf("%s belongs to another user, so the secrets in the bundle would not be private; "+
			"choose a new directory", b.Path)
	}
	return dirInfo.Mode().Perm()&0o022 != 0, nil
}

// listDir returns the names in the bundle directory, except for partially
// written files.
func (b *Bundle) listDir() ([]string, error) {
	if _, err := b.lockedDir.Seek(0, io.SeekStart); err != nil {
		return nil, err
	}
	names, err := b.lockedDir.Readdirnames(-1)
	return slices.DeleteFunc(names, func(name string) bool { return strings.HasSuffix(name, partialFileSuffix) }), err
}

// Close closes the bundle directory and releases its lock.
func (b *Bundle) Close() {
	if b.lockedDir != nil {
		b.lockedDir.Close()
	}
	b.root.Close()
}

// isComplete reports whether the manifest lists at least one file, and all of
// its files have been collected and still exist.
func (b *Bundle) isComplete() bool {
	return len(b.Files) > 0 && !slices.ContainsFunc(b.Files, func(entry *Entry) bool {
		_, err := b.root.Stat(entry.Path)
		return !entry.isCollected() || err != nil
	})
}

// Collect adds the entries to the manifest and writes, in order, each file that
// is not in the bundle yet. A failure to fetch or write one file is recorded in
// its MissingReason. Collect returns an error only if it cannot create a
// subdirectory or save the manifest.
func (b *Bundle) Collect(ctx context.Context, entries []*Entry) error {
	// List all files first, so that the manifest of an interrupted run shows
	// what is missing.
	for i, entry := range entries {
		entries[i] = b.addToManifest(entry)
	}
	if err := b.SaveManifest(); err != nil {
		return err
	}

	for _, entry := range entries {
		if entry.isCollected() || ctx.Err() != nil {
			continue
		}
		if err := b.collectFile(ctx, entry); err != nil {
			return err
		}
	}
	return nil
}

// addToManifest returns the manifest's entry for the wanted file. It updates an
// existing entry to match what is on disk, or adds wanted as a missing file.
func (b *Bundle) addToManifest(wanted *Entry) *Entry {
	for _, entry := range b.Files {
		// A member has no name until it first starts, and then its directory
		// changes from ID to NAME-ID. See MemberDir.
		gainedName := !entry.isCollected() && strings.HasSuffix(wanted.Path, "-"+entry.Path)
		if entry.Path != wanted.Path && !gainedName {
			continue
		}
		entry.Path = wanted.Path
		entry.MemberName = wanted.MemberName
		entry.WriteContent = wanted.WriteContent

		switch info, err := b.root.Stat(entry.Path); {
		case errors.Is(err, fs.ErrNotExist) && entry.isCollected():
			entry.MissingReason = "an earlier run saved this file, but it is no longer in the bundle directory"
			// The position does not apply to the file that will replace this one.
			entry.LogPosition = LogPosition{}
		case err == nil && !entry.isCollected():
			// A file gets its final name only when it is complete, so the last
			// run ended between the rename and saving the manifest.
			if checksum, err := Checksum(b.root, entry.Path); err == nil {
				entry.markCollected(info.ModTime().UTC(), info.Size(), checksum)
			}
		}
		return entry
	}

	wanted.MissingReason = "the collect command stopped before it saved this file"
	b.Files = append(b.Files, wanted)
	return wanted
}

func (e *Entry) markCollected(at time.Time, size int64, checksum string) {
	e.CollectedAt = at
	e.Size = size
	e.SHA256 = checksum
	e.MissingReason = ""
}

// collectFile writes one file, and records the outcome in the manifest.
func (b *Bundle) collectFile(ctx context.Context, entry *Entry) error {
	if err := b.root.MkdirAll(filepath.Dir(entry.Path), 0o700); err != nil {
		return err
	}

	startedAt := time.Now().UTC()
	hash := sha256.New()
	var size int64
	err := b.writeAtomically(entry.Path, func(file *os.File) (err error) {
		if err := entry.WriteContent(ctx, io.MultiWriter(file, hash)); err != nil {
			return err
		}
		size, err = file.Seek(0, io.SeekCurrent)
		return err
	})

	switch {
	case err == nil:
		entry.markCollected(startedAt, size, hex.EncodeToString(hash.Sum(nil)))
	case ctx.Err() != nil:
		entry.MissingReason = "the collection was interrupted"
	default:
		entry.MissingReason = err.Error()
	}
	return b.SaveManifest()
}

// SaveManifest atomically writes the manifest to disk.
func (b *Bundle) SaveManifest() error {
	return b.writeAtomically(manifestFileName, func(file *os.File) error {
		return cli.NewJSONEncoder(file, "  ").Encode(b.Manifest)
	})
}

// writeAtomically writes and syncs a temporary file, and then renames it to
// name. If that fails, typically because the disk is full, any existing file is
// left unchanged.
func (b *Bundle) writeAtomically(name string, write func(*os.File) error) error {
	tempName := name + partialFileSuffix
	// Remove and recreate any leftover file, because it could be a symbolic link.
	_ = b.root.Remove(tempName)
	file, err := b.root.OpenFile(tempName, os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()

	err = write(file)
	if err == nil {
		err = file.Sync()
	}
	if err != nil {
		return errors.Join(err, b.root.Remove(tempName))
	}
	return b.root.Rename(tempName, name)
}

// Checksum returns the hex-encoded SHA-256 hash of a regular file under root.
func Checksum(root *os.Root, name string) (string, error) {
	file, err := OpenRegular(root, name)
	if err != nil {
		return "", err
	}
	defer file.Close()
	hash := sha256.New()
	_, err = io.Copy(hash, file)
	return hex.EncodeToString(hash.Sum(nil)), err
}

// ReadCheckResult returns the report that is saved as [CheckResultFileName].
func (b *Bundle) ReadCheckResult() (*report.Report, error) {
	const maxSize = 256 << 20
	file, err := OpenRegular(b.root, CheckResultFileName)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	var saved report.Report
	if err := json.NewDecoder(io.LimitReader(file, maxSize)).Decode(&saved); err != nil {
		return nil, err
	}
	if saved.SchemaVersion != report.Schema {
		return nil, fmt.Errorf("%s has the unknown schema %q", CheckResultFileName, saved.SchemaVersion)
	}
	return &saved, nil
}

// HasFileFromMember reports whether any file of the named member was collected.
func (b *Bundle) HasFileFromMember(memberName string) bool {
	return slices.ContainsFunc(b.Files, func(entry *Entry) bool {
		return entry.MemberName == memberName && entry.isCollected()
	})
}

// MemberDir returns the name of a member's subdirectory in a bundle: NAME-ID,
// or just the ID if the member has no name yet. The name is truncated, and
// characters that are unsafe in a file name are replaced.
func MemberDir(m *pb.Member) string {
	const maxNameLen = 100
	name := regexp.MustCompile(`[^a-zA-Z0-9_-]`).ReplaceAllString(m.GetName(), "_")
	name = name[:min(len(name), maxNameLen)]
	return strings.TrimPrefix(name+"-", "-") + cluster.FormatID(m.GetID())
}
