package host

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
)

// BackUpMember copies the data of a member that is not running, so that
// [Host.StartMember] does not have to. It does not use h.Cluster.
func (h *Host) BackUpMember(ctx context.Context, id quorum.MemberID) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		etcd, err := h.loadEtcd(ctx)
		if err != nil {
			return nil, err
		}
		source, err := etcd.data.locateStartableData(id, nil)
		if err != nil {
			return nil, err
		}
		if err := etcd.requireNotRunning(ctx); err != nil {
			return nil, err
		}
		changes, copyDir, err := etcd.data.planBackup(id, source)
		return &step{
			title:           fmt.Sprintf("Copy the data of etcd member %s", id),
			changes:         changes,
			riskDescription: "None. The copy takes at most half of the free disk space.",
			rollbackAdvice:  fmt.Sprintf("Delete %s.", copyDir),
			resultMessage:   fmt.Sprintf("%s is a current copy of the member's data.", copyDir),
			nextStepAdvice:  continueRepair,
		}, err
	})
}

// A fileListing maps relative paths to the files and directories there.
type fileListing map[string]fileListingEntry

// A fileListingEntry is a file or directory in a [fileListing], with its
// absolute path.
type fileListingEntry struct {
	fs.FileInfo
	path string
}

// isWALTempFile reports whether f is the file that etcd preallocates for
// its next WAL segment. The file holds no data, but a clean shutdown removes
// it, so its presence tells "parallax repair lost-keys" that the database may
// lack acknowledged writes. A backup therefore has an empty file of the same
// name.
func (f fileListingEntry) isWALTempFile() bool { return !f.IsDir() && filepath.Ext(f.path) == ".tmp" }

// addRecursively adds sourcePath and everything below it to t, at the relative
// path relPath.
func (t fileListing) addRecursively(sys OS, relPath, sourcePath string) error {
	info, err := sys.Stat(sourcePath)
	if err != nil {
		return ignoreNotExist(err)
	}
	if info.IsDir() || info.Mode().IsRegular() {
		t[relPath] = fileListingEntry{info, sourcePath}
	}
	if !info.IsDir() {
		return nil
	}
	entries, err := sys.ReadDir(sourcePath)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		// Skip temporary files, which hold no data, except in the WAL directory. The
		// presence of one there shows that etcd did not shut down cleanly, and the
		// backup has to preserve that evidence.
		if filepath.Ext(entry.Name()) == ".tmp" && relPath != "wal" {
			continue
		}
		// Refuse to copy a symbolic link, because it could expose any file on the
		// host to etcd's user. The WAL directory is exempt, because operators use a
		// link to put it on another disk.
		childRelPath, childPath := filepath.Join(relPath, entry.Name()), filepath.Join(sourcePath, entry.Name())
		if entry.Type()&fs.ModeSymlink != 0 && childRelPath != "wal" {
			return fmt.Errorf("%w: %s is a symbolic link. Copy the data yourself, and pass --skip-copy to "+
				"start-member", errUnsafeSource, escape.Text(childPath))
		}
		if err := t.addRecursively(sys, childRelPath, childPath); err != nil {
			return err
		}
	}
	return nil
}

// readTree lists a member's data as it is laid out in a backup copy, where the
// WAL is always the subdirectory "wal".
func readTree(sys OS, paths dataPaths) (fileListing, error) {
	t := fileListing{}
	if err := t.addRecursively(sys, ".", paths.memberDir); err != nil || paths.separateWALDir == "" {
		return t, err
	}
	// etcd uses the separate WAL directory, and ignores a WAL that is left in the
	// member directory. List the former in place of the latter.
	maps.DeleteFunc(t, func(name string, _ fileListingEntry) bool { return filepath.Dir(name) == "wal" })
	return t, t.addRecursively(sys, "wal", paths.separateWALDir)
}

func (t fileListing) size() (size int64) {
	for _, file := range t {
		if !file.IsDir() && !file.isWALTempFile() {
			size += file.Size()
		}
	}
	return size
}

// equal reports whether both trees have files of the same names, sizes and
// modification times.
func (t fileListing) equal(other fileListing) bool {
	return maps.EqualFunc(t, other, func(a, b fileListingEntry) bool {
		return a.IsDir() && b.IsDir() || a.isWALTempFile() && b.isWALTempFile() ||
			a.Size() == b.Size() && a.ModTime().Equal(b.ModTime())
	})
}

// planBackup returns the change that copies the member's data from source to a
// new backup directory inside etcd's data directory, and the path of that
// backup. If the member's latest backup still matches source, it returns no
// change and the path of the latest backup.
func (inv *dataDirInventory) planBackup(
	id quorum.MemberID, source dataPaths,
) (changes []plannedChange, copyDir string, err error) {
	dataDir := filepath.Dir(inv.livePaths.memberDir)
	base := filepath.Join(dataDir, "copy")
	copies, err := listSavedDataDirs(inv.sys, base, id)
	if err != nil {
		return nil, "", err
	}
	files, err := readTree(inv.sys, source)
	if err != nil {
		return nil, "", err
	}
	last := lastSequenceNumber(copies, id)
	if last > 0 {
		copyDir = base + savedDataDir{id, last}.dirSuffix()
		if copied, err := readTree(inv.sys, dataPaths{memberDir: copyDir}); err != nil || copied.equal(files) {
			return nil, copyDir, err
		}
	}

	copyDir = base + savedDataDir{id, last + 1}.dirSuffix()
	partialDir := copyDir + ".part"
	partial, err := readTree(inv.sys, dataPaths{memberDir: partialDir})
	if err != nil {
		return nil, "", err
	}
	free, err := inv.sys.FreeSpace(dataDir)
	if err != nil {
		return nil, "", err
	}
	// Require twice the size of the data: once for the copy, and once for a
	// snapshot that the leader may send to etcd.
	if needed := 2 * files.size(); needed > free+partial.size() {
		return nil, "", fmt.Errorf("%w: %s has %s free, but needs %s. Free some space, or copy %s to another disk "+
			"yourself and pass --skip-copy to start-member",
			errNoSpace, dataDir, cli.FormatSize(free), cli.FormatSize(needed), source.memberDir)
	}

	what := source.memberDir
	if source.separateWALDir != "" {
		what += " and " + source.separateWALDir
	}
	return []plannedChange{{fmt.Sprintf("Copy %s to %s.", what, copyDir), func(ctx context.Context) error {
		if err := inv.copyData(ctx, source, partialDir); err != nil {
			// An incomplete copy would take up space that etcd needs.
			return errors.Join(err, inv.sys.RemoveAll(partialDir))
		}
		return inv.sys.Rename(partialDir, copyDir)
	}}}, copyDir, nil
}

var (
	errNoSpace      = errors.New("there is not enough disk space for a copy of the data")
	errUnsafeSource = errors.New("the data cannot be copied safely")
)

// copyData replaces dir with a copy of the data at source.
func (inv *dataDirInventory) copyData(ctx context.Context, source dataPaths, dir string) error {
	// Hold a shared lock on the database during the copy. If etcd is restarted in
	// the meantime, it waits for the lock before it changes anything.
	unlock, err := tryLock(inv.sys, source.databasePath(), lockShared)
	if err == nil {
		defer unlock()
	} else if ignoreNotExist(err) != nil {
		return fmt.Errorf("failed to lock %s: %w", source.databasePath(), err)
	}

	files, err := readTree(inv.sys, source)
	if err != nil {
		return err
	}
	if err := inv.sys.RemoveAll(dir); err != nil {
		return err
	}
	if err := inv.sys.Mkdir(dir, files["."].FileInfo); err != nil {
		return err
	}
	// Copy in sorted order, so that each directory is created before its
	// contents.
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := inv.copyFile(files[name], filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return nil
}

func (inv *dataDirInventory) copyFile(source fileListingEntry, path string) error {
	if source.IsDir() {
		return inv.sys.Mkdir(path, source.FileInfo)
	}
	if source.isWALTempFile() {
		return inv.sys.WriteFile(path, strings.NewReader(""), source.FileInfo)
	}
	f, err := inv.sys.Open(source.path)
	if err != nil {
		return err
	}
	defer f.Close()
	// Verify that the opened file is the one that was listed earlier. The copy
	// gets the owner of the listed file, who must not gain access to the content
	// of a different file.
	opened, err := f.Stat()
	if err != nil {
		return err
	}
	if !os.SameFile(opened, source.FileInfo) || !hasSameOwner(opened, source.FileInfo) {
		return fmt.Errorf("%w: %s was replaced during the copy", errUnsafeSource, escape.Text(source.path))
	}
	if err := inv.sys.WriteFile(path, f, source.FileInfo); err != nil {
		return err
	}
	return inv.sys.SetModTime(path, source.ModTime())
}
