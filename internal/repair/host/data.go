package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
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

// A savedDataDir identifies a directory to which a repair has moved a member's
// data. The directory's name ends in ".ID" the first time that the data is
// moved, and in ".ID.N" afterwards, where N is the sequence number. The ID is
// zero for the files of an etcd that never became a member.
type savedDataDir struct {
	memberID       quorum.MemberID
	sequenceNumber int
}

func (g savedDataDir) dirSuffix() string {
	if g.sequenceNumber == 1 {
		return "." + g.memberID.String()
	}
	return fmt.Sprintf(".%s.%d", g.memberID, g.sequenceNumber)
}

// listSavedDataDirs returns the directories whose path is base followed by the
// suffix of a [savedDataDir], in ascending order of sequence number.
func listSavedDataDirs(sys OS, base string) ([]savedDataDir, error) {
	entries, err := listDir(sys, filepath.Dir(base))
	pattern := regexp.MustCompile(`^` + regexp.QuoteMeta(filepath.Base(base)) + `\.([0-9a-f]{1,16})(?:\.(\d{1,6}))?$`)
	var generations []savedDataDir
	for _, entry := range entries {
		match := pattern.FindStringSubmatch(entry.Name())
		if match == nil {
			continue
		}
		// Parsing cannot fail, because the regular expression admits only a valid
		// member ID in match[1], and only digits or nothing for the sequence number
		// in match[2].
		var g savedDataDir
		_ = g.memberID.UnmarshalText([]byte(match[1]))
		g.sequenceNumber, _ = strconv.Atoi(cmp.Or(match[2], "1"))
		if entry.Name() == filepath.Base(base)+g.dirSuffix() {
			generations = append(generations, g)
		}
	}
	slices.SortStableFunc(generations, func(a, b savedDataDir) int { return a.sequenceNumber - b.sequenceNumber })
	return generations, err
}

// lastSequenceNumber returns the highest sequence number among the given
// directories that hold the data of member id, or zero if there are none.
func lastSequenceNumber(generations []savedDataDir, id quorum.MemberID) (number int) {
	for _, g := range generations {
		if g.memberID == id {
			number = max(number, g.sequenceNumber)
		}
	}
	return number
}

// A dataDirInventory describes the etcd data on this host at one time.
type dataDirInventory struct {
	sys OS

	// livePaths is where etcd looks for its data, as opposed to where data has
	// been moved aside. liveWALIdentity identifies the member whose WAL is there,
	// and hasMemberDir is true if livePaths.memberDir exists.
	livePaths       dataPaths
	liveWALIdentity database.WALIdentity
	hasMemberDir    bool

	// movedAsideMemberDirs and movedAsideWALDirs list the member directories and
	// separate WAL directories that a repair has moved aside, that is, renamed so
	// that etcd no longer finds them.
	movedAsideMemberDirs, movedAsideWALDirs []savedDataDir
}

func takeInventory(sys OS, live dataPaths) (*dataDirInventory, error) {
	inv := &dataDirInventory{sys: sys, livePaths: live}
	var err error
	if inv.hasMemberDir, err = exists(sys, live.memberDir); err != nil {
		return nil, err
	}
	// A starting etcd creates its WAL before it stores any members. Reading in the opposite
	// order ensures that a member which starts meanwhile does not seem to have lost its WAL.
	databaseHead, databaseErr := readFile(sys, live.databasePath())
	if inv.liveWALIdentity, err = readWALIdentity(sys, live.walDir()); err != nil {
		return nil, err
	}
	if inv.movedAsideMemberDirs, err = listSavedDataDirs(sys, live.memberDir); err != nil {
		return nil, err
	}
	if live.separateWALDir != "" {
		if inv.movedAsideWALDirs, err = listSavedDataDirs(sys, live.separateWALDir); err != nil {
			return nil, err
		}
	}
	if inv.liveWALIdentity.MemberID != 0 {
		return inv, nil
	}

	// No WAL identifies the data. A database that has been used then belongs to a member
	// whose WAL is elsewhere or lost, and must not be moved.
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
	return len(used) <= maxUsedBytes && !bytes.Contains(used, []byte(`"peerURLs"`))
}

func (inv *dataDirInventory) isInUse() (bool, error) {
	return IsDatabaseInUse(inv.sys, inv.livePaths.databasePath())
}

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

// newestMovedAsideID returns the member whose moved database was written last,
// or zero if there is none.
func (inv *dataDirInventory) newestMovedAsideID() (id quorum.MemberID) {
	var newest time.Time
	for _, dir := range inv.movedAsideMemberDirs {
		info, err := inv.sys.Stat(inv.lastMovedAside(dir.memberID).databasePath())
		if err == nil && dir.memberID != 0 && info.ModTime().After(newest) {
			id = dir.memberID
			newest = info.ModTime()
		}
	}
	return id
}

// lastMovedAside returns where the member's data was last moved.
func (inv *dataDirInventory) lastMovedAside(id quorum.MemberID) dataPaths {
	last := max(lastSequenceNumber(inv.movedAsideMemberDirs, id), lastSequenceNumber(inv.movedAsideWALDirs, id))
	suffix := savedDataDir{id, last}.dirSuffix()
	paths := dataPaths{memberDir: inv.livePaths.memberDir + suffix}
	if inv.livePaths.separateWALDir != "" {
		paths.separateWALDir = inv.livePaths.separateWALDir + suffix
	}
	return paths
}

// moveAside renames etcd's current data to a new [savedDataDir], where etcd
// does not find it.
//
// A separate WAL directory stays on its own disk, because a move to another
// disk is a copy that can be interrupted. It is renamed last, because it
// identifies the member to which the data belongs.
func (inv *dataDirInventory) moveAside() error {
	id := inv.liveWALIdentity.MemberID
	lastDir, lastWAL := lastSequenceNumber(inv.movedAsideMemberDirs, id), lastSequenceNumber(inv.movedAsideWALDirs, id)
	g := savedDataDir{id, max(lastDir, lastWAL) + 1}
	if !inv.hasMemberDir && lastDir > lastWAL {
		// An earlier run moved the member directory, but was interrupted before it
		// moved the WAL. Give the WAL the same sequence number.
		g.sequenceNumber = lastDir
	}

	live := inv.livePaths
	if inv.hasMemberDir {
		if err := inv.sys.Rename(live.memberDir, live.memberDir+g.dirSuffix()); err != nil {
			return err
		}
	}
	if live.separateWALDir == "" || id == 0 {
		return nil
	}
	return inv.sys.Rename(live.separateWALDir, live.separateWALDir+g.dirSuffix())
}

// moveBack undoes the last moveAside of the member's data, in reverse order. If
// it returns nil, etcd finds that member's database and WAL.
func (inv *dataDirInventory) moveBack(id quorum.MemberID) error {
	live := inv.livePaths
	old := inv.lastMovedAside(id)
	owner := inv.liveWALIdentity.MemberID
	if owner == id && inv.hasMemberDir {
		return nil
	}
	if inv.hasMemberDir || (owner != 0 && owner != id) {
		return fmt.Errorf("other data in %s is in the way of %s", live.memberDir, old.memberDir)
	}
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
