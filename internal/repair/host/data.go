package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
)

// dataPaths locates the data of one member.
type dataPaths struct {
	// memberDir is the directory that contains snap/db.
	memberDir string
	// separateWALDir is the WAL directory, or empty if the WAL is in its default
	// place inside memberDir.
	separateWALDir string
}

func (p dataPaths) databasePath() string { return filepath.Join(p.memberDir, "snap", "db") }

func (p dataPaths) walDir() string {
	return cmp.Or(p.separateWALDir, filepath.Join(p.memberDir, "wal"))
}

// A movedAsideDir identifies a directory to which a repair has moved a member's data. The first move
// renames "member" to, say, "member.21ce5b35182b011e". If that name is taken, the next move uses
// "member.21ce5b35182b011e.2", and so on.
type movedAsideDir struct {
	memberID       quorum.MemberID // zero if etcd never got as far as creating a WAL
	sequenceNumber int             // starts at 1, which is omitted from the name
}

func (dir movedAsideDir) dirSuffix() string {
	if dir.sequenceNumber == 1 {
		return "." + dir.memberID.String()
	}
	return fmt.Sprintf(".%s.%d", dir.memberID, dir.sequenceNumber)
}

// listMovedAsideDirs returns the directories whose path is base followed by the
// suffix of a [movedAsideDir], in ascending order of sequence number.
func listMovedAsideDirs(sys OS, base string) ([]movedAsideDir, error) {
	entries, err := listDir(sys, filepath.Dir(base))
	pattern := regexp.MustCompile(`^` + regexp.QuoteMeta(filepath.Base(base)) + `\.([0-9a-f]{1,16})(?:\.(\d{1,6}))?$`)
	var dirs []movedAsideDir
	for _, entry := range entries {
		match := pattern.FindStringSubmatch(entry.Name())
		if match == nil {
			continue
		}

		// Parsing cannot fail, because the pattern limits the digits and the length of both
		// numbers.
		var dir movedAsideDir
		_ = dir.memberID.UnmarshalText([]byte(match[1]))
		dir.sequenceNumber, _ = strconv.Atoi(cmp.Or(match[2], "1"))

		// Callers rebuild the path with dirSuffix, so skip other spellings, such as "member.ab.1".
		if entry.Name() == filepath.Base(base)+dir.dirSuffix() {
			dirs = append(dirs, dir)
		}
	}

	slices.SortStableFunc(dirs, func(a, b movedAsideDir) int { return a.sequenceNumber - b.sequenceNumber })
	return dirs, err
}

// lastSequenceNumber returns the highest sequence number that member id has in dirs, or zero
// if the member has no directory there.
func lastSequenceNumber(dirs []movedAsideDir, id quorum.MemberID) (number int) {
	for _, dir := range dirs {
		if dir.memberID == id {
			number = max(number, dir.sequenceNumber)
		}
	}
	return number
}

// A dataDirInventory lists the etcd data that was on this host when [takeInventory] ran. moveAside
// and moveBack do not update it, so take a new inventory after calling either.
type dataDirInventory struct {
	sys OS

	// livePaths is where etcd looks for its data.
	livePaths       dataPaths
	liveWALIdentity database.WALIdentity // zero if there is no WAL at livePaths
	hasMemberDir    bool                 // whether livePaths.memberDir exists

	// These list the directories that this repair or earlier ones have moved aside.
	// movedAsideWALDirs is empty unless etcd has a separate WAL directory.
	movedAsideMemberDirs, movedAsideWALDirs []movedAsideDir
}

// takeInventory lists the data at live and the moved-aside directories next to it. It fails if there is
// live data whose owner cannot be identified.
func takeInventory(sys OS, live dataPaths) (*dataDirInventory, error) {
	inv := &dataDirInventory{sys: sys, livePaths: live}
	var err error
	if inv.hasMemberDir, err = exists(sys, live.memberDir); err != nil {
		return nil, err
	}

	// Read the database before the WAL. A starting etcd creates its WAL and then stores the member
	// list in its database. If we looked for the WAL first, etcd could do both between our two
	// reads, and would seem to have lost its WAL.
	databaseHead, databaseErr := readFile(sys, live.databasePath())
	if inv.liveWALIdentity, err = readWALIdentity(sys, live.walDir()); err != nil {
		return nil, err
	}

	if inv.movedAsideMemberDirs, err = listMovedAsideDirs(sys, live.memberDir); err != nil {
		return nil, err
	}
	if live.separateWALDir != "" {
		if inv.movedAsideWALDirs, err = listMovedAsideDirs(sys, live.separateWALDir); err != nil {
			return nil, err
		}
	}
	if inv.liveWALIdentity.MemberID != 0 {
		return inv, nil // the WAL identifies the data, so databaseErr does not matter
	}

	// There is no WAL. That is normal if the database is missing too, or was left by a failed join.
	// Any other database belongs to a member whose WAL is elsewhere or lost, and must not be moved.
	if !isUnusedDatabase(databaseHead) {
		return nil, fmt.Errorf("%s belongs to a member, but there is no WAL in %s to identify it. %s",
			live.databasePath(), live.walDir(), renameAdvice)
	}
	return inv, ignoreNotExist(databaseErr)
}

// isUnusedDatabase reports whether head, which holds the first [maxFileSize] bytes of a
// database file, is what etcd creates before it has joined a cluster: a few pages that list
// no members.
//
// The size of the file proves nothing. With fsync on, bbolt pads even an empty database with
// 16 MiB of zeros.
func isUnusedDatabase(head []byte) bool {
	const maxUsedBytes = 12 * 64 << 10 // a dozen pages of the largest size
	used := bytes.TrimRight(head, "\x00")
	// etcd stores each member as a JSON object with a "peerURLs" field.
	return len(used) <= maxUsedBytes && !bytes.Contains(used, []byte(`"peerURLs"`))
}

func (inv *dataDirInventory) isInUse() (bool, error) {
	return IsDatabaseInUse(inv.sys, inv.livePaths.databasePath())
}

// unlockTimeout is how long to wait, after stopping etcd, for it to release the lock on its
// database file.
const unlockTimeout = 30 * time.Second

// awaitUnused waits for etcd to exit, and returns errTimeout if the database at
// inv.livePaths is still in use after [unlockTimeout].
func (inv *dataDirInventory) awaitUnused(ctx context.Context) error {
	err := poll(ctx, unlockTimeout, func() (bool, error) {
		inUse, err := inv.isInUse()
		return !inUse, err
	})
	if errors.Is(err, errTimeout) {
		return fmt.Errorf("a process still has %s open: %w", inv.livePaths.databasePath(), err)
	}
	return err
}

// hasMovedAsideData reports whether any data of the member has been moved
// aside.
func (inv *dataDirInventory) hasMovedAsideData(id quorum.MemberID) bool {
	return lastSequenceNumber(inv.movedAsideMemberDirs, id) > 0 || lastSequenceNumber(inv.movedAsideWALDirs, id) > 0
}

// newestMovedAsideID returns the member whose moved-aside database has the latest modification time, or
// zero if there is no such database. Sequence numbers cannot answer this, because each member has
// its own sequence.
func (inv *dataDirInventory) newestMovedAsideID() (id quorum.MemberID) {
	var newest time.Time
	for _, dir := range inv.movedAsideMemberDirs {
		// Consider only each member's last directory, which is the one that moveBack and
		// [Host.OldData] use.
		info, err := inv.sys.Stat(inv.lastMovedAside(dir.memberID).databasePath())
		if err == nil && dir.memberID != 0 && info.ModTime().After(newest) {
			id = dir.memberID
			newest = info.ModTime()
		}
	}
	return id
}

// lastMovedAside returns the paths to which the member's data was last moved. It does not check
// that they exist.
func (inv *dataDirInventory) lastMovedAside(id quorum.MemberID) dataPaths {
	last := max(lastSequenceNumber(inv.movedAsideMemberDirs, id), lastSequenceNumber(inv.movedAsideWALDirs, id))
	suffix := movedAsideDir{id, last}.dirSuffix()
	paths := dataPaths{memberDir: inv.livePaths.memberDir + suffix}
	if inv.livePaths.separateWALDir != "" {
		paths.separateWALDir = inv.livePaths.separateWALDir + suffix
	}
	return paths
}

// checkMovable fails if the live data includes a mount point. A mount point cannot be renamed. If
// its parent is renamed instead, the next boot mounts the old data on top of the new member's. A
// whole data directory on its own disk is fine, because only directories inside it are renamed.
func (inv *dataDirInventory) checkMovable() error {
	for _, dir := range []string{inv.livePaths.memberDir, inv.livePaths.walDir()} {
		// Renaming a symbolic link does not touch the directory that it points to.
		entries, err := listDir(inv.sys, filepath.Dir(dir))
		if err != nil {
			return err
		}
		isLink := func(e fs.DirEntry) bool { return e.Name() == filepath.Base(dir) && e.Type()&fs.ModeSymlink != 0 }
		if slices.ContainsFunc(entries, isLink) {
			continue
		}

		mountPoints, err := inv.sys.MountPointsIn(dir)
		if ignoreNotExist(err) != nil {
			return err
		}
		if len(mountPoints) > 0 {
			return fmt.Errorf("%w: %s is a mount point, so the member's data cannot be moved aside by renaming "+
				"it; the runbook says what to do instead", ErrUnsupported, mountPoints[0])
		}
	}
	return nil
}

// moveAside renames the live data to a new [movedAsideDir], where etcd does not find it. etcd must
// be held.
//
// A separate WAL directory is renamed in place, because it may be on another disk, and a move
// across disks is not atomic. The WAL goes last, so that a retry after a crash can still read the
// member's ID from it.
func (inv *dataDirInventory) moveAside() error {
	id := inv.liveWALIdentity.MemberID
	lastDir, lastWAL := lastSequenceNumber(inv.movedAsideMemberDirs, id), lastSequenceNumber(inv.movedAsideWALDirs, id)
	dir := movedAsideDir{id, max(lastDir, lastWAL) + 1}
	if !inv.hasMemberDir && lastDir > lastWAL {
		// An earlier run moved the member directory, but was interrupted before it
		// moved the WAL. Give the WAL the same sequence number.
		dir.sequenceNumber = lastDir
	}

	live := inv.livePaths
	if inv.hasMemberDir {
		if err := inv.sys.Rename(live.memberDir, live.memberDir+dir.dirSuffix()); err != nil {
			return err
		}
	}
	if live.separateWALDir == "" || id == 0 {
		return nil // the WAL moved with the member directory, or there is no WAL
	}
	return inv.sys.Rename(live.separateWALDir, live.separateWALDir+dir.dirSuffix())
}

// moveBack undoes the last moveAside of the member's data, in reverse order. etcd must be held. It
// never overwrites other data.
func (inv *dataDirInventory) moveBack(id quorum.MemberID) error {
	live := inv.livePaths
	old := inv.lastMovedAside(id)
	owner := inv.liveWALIdentity.MemberID
	if owner == id && inv.hasMemberDir {
		return nil // already moved back, or never moved
	}
	if inv.hasMemberDir || (owner != 0 && owner != id) {
		return fmt.Errorf("other data in %s is in the way of %s", live.memberDir, old.memberDir)
	}

	// Check for both the database and the WAL before renaming either, because a voter must not
	// start with part of its data. If owner == id, a move was interrupted halfway, and the separate
	// WAL directory is already in place.
	if _, err := inv.sys.Stat(old.databasePath()); err != nil {
		return fmt.Errorf("the member's database is missing: %w", err)
	}
	if owner != id {
		if moved, err := readWALIdentity(inv.sys, old.walDir()); moved.MemberID != id {
			return errors.Join(fmt.Errorf("the member's WAL is not in %s", old.walDir()), err)
		}
	}

	if owner != id && old.separateWALDir != "" {
		if err := inv.sys.Rename(old.separateWALDir, live.separateWALDir); err != nil {
			return err
		}
	}
	return inv.sys.Rename(old.memberDir, live.memberDir)
}
