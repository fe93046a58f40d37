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

	"github.com/etcd-parallax/parallax/cluster/quorum"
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

// A savedDataDir identifies a directory in which a repair step has saved a
// member's data, by moving it aside or by copying it. The directory's name ends
// in ".ID" the first time that the member's data is saved, and in ".ID.N"
// afterwards, where N is the sequence number. The ID is zero for the files of
// an etcd that never became a member.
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
// suffix of a [savedDataDir], in ascending order of sequence number. If id is
// not zero, it returns only those of that member.
func listSavedDataDirs(sys OS, base string, id quorum.MemberID) ([]savedDataDir, error) {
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
		if (id == 0 || g.memberID == id) && entry.Name() == filepath.Base(base)+g.dirSuffix() {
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
	liveWALIdentity walIdentity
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
	if inv.liveWALIdentity, err = readWALIdentity(sys, live.walDir()); err != nil {
		return nil, err
	}
	if inv.movedAsideMemberDirs, err = listSavedDataDirs(sys, live.memberDir, 0); err != nil {
		return nil, err
	}
	if live.separateWALDir != "" {
		if inv.movedAsideWALDirs, err = listSavedDataDirs(sys, live.separateWALDir, 0); err != nil {
			return nil, err
		}
	}
	if inv.liveWALIdentity.memberID != 0 {
		return inv, nil
	}

	// No WAL identifies the data. Accept that only if the database is missing, or
	// is small and lists no members, which is what etcd leaves after it fails to
	// join (tested with 3.4 to 3.7). Any other database belongs to a member whose
	// WAL is elsewhere or lost.
	database, err := readFile(sys, live.databasePath())
	if len(database) == maxFileSize || bytes.Contains(database, []byte(`"peerURLs"`)) {
		return nil, fmt.Errorf("%s belongs to a member, but there is no WAL in %s to identify it. If the WAL is "+
			"elsewhere, pass --wal-dir. If it is lost, stop etcd and rename %s yourself",
			live.databasePath(), live.walDir(), live.memberDir)
	}
	return inv, ignoreNotExist(err)
}

// isInUse reports whether a process has the database at inv.livePaths open.
// etcd holds an exclusive lock on that file for as long as it runs.
func (inv *dataDirInventory) isInUse() (bool, error) {
	unlock, err := tryLock(inv.sys, inv.livePaths.databasePath(), lockShared)
	if err == nil {
		unlock()
	}
	if errors.Is(err, errLocked) {
		return true, nil
	}
	return false, ignoreNotExist(err)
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

// lastMovedAsideDir returns the directory to which the member's data was last
// moved.
func (inv *dataDirInventory) lastMovedAsideDir(id quorum.MemberID) string {
	if number := lastSequenceNumber(inv.movedAsideMemberDirs, id); number > 0 {
		return inv.livePaths.memberDir + savedDataDir{id, number}.dirSuffix()
	}
	return inv.livePaths.separateWALDir + savedDataDir{id, lastSequenceNumber(inv.movedAsideWALDirs, id)}.dirSuffix()
}

// wrongHostError returns an error that says that the data of member id is not
// on this host, and names the member whose data is here instead, if any.
func (inv *dataDirInventory) wrongHostError(id quorum.MemberID, status *ClusterStatus) error {
	found := fmt.Sprintf("there is no etcd data in %s. If this is the right host, the data has been lost, and the "+
		"member must be replaced", filepath.Dir(inv.livePaths.memberDir))
	if owner := inv.liveWALIdentity.memberID; owner != 0 {
		found = fmt.Sprintf("%s belongs to member %s", inv.livePaths.memberDir, status.describeMember(owner))
	} else if len(inv.movedAsideMemberDirs) > 0 {
		last := inv.movedAsideMemberDirs[len(inv.movedAsideMemberDirs)-1].memberID
		found = fmt.Sprintf("%s belongs to member %s", inv.lastMovedAsideDir(last), status.describeMember(last))
	}
	return fmt.Errorf("the data of member %s is not on this host: %s\nCheck that this is the member's host. "+
		"If it has more than one etcd, pass --unit or --data-dir", status.describeMember(id), found)
}

// planMoveAside returns the changes that rename etcd's current data to a new
// [savedDataDir], where etcd does not find it, and the first path that they
// create.
//
// A separate WAL directory stays on its own disk, because a move to another
// disk is a copy that can be interrupted. It is renamed last, because it
// identifies the member to which the data belongs.
func (inv *dataDirInventory) planMoveAside() (changes []plannedChange, destination string) {
	id := inv.liveWALIdentity.memberID
	lastDir, lastWAL := lastSequenceNumber(inv.movedAsideMemberDirs, id), lastSequenceNumber(inv.movedAsideWALDirs, id)
	g := savedDataDir{id, max(lastDir, lastWAL) + 1}
	if !inv.hasMemberDir && lastDir > lastWAL {
		// An earlier run moved the member directory, but was interrupted before it
		// moved the WAL. Give the WAL the same sequence number.
		g.sequenceNumber = lastDir
	}

	destination = inv.livePaths.memberDir + g.dirSuffix()
	if inv.hasMemberDir {
		changes = append(changes, inv.planMove(inv.livePaths.memberDir, destination))
	} else if g.sequenceNumber != lastDir {
		destination = inv.livePaths.separateWALDir + g.dirSuffix()
	}
	if inv.livePaths.separateWALDir != "" && id != 0 {
		changes = append(changes,
			inv.planMove(inv.livePaths.separateWALDir, inv.livePaths.separateWALDir+g.dirSuffix()))
	}
	return changes, destination
}

// locateStartableData returns where the data of member id is, provided that
// etcd can be started with it: the data is either where etcd looks for it, or
// has been moved aside exactly once and no other data has taken its place.
// status only supplies member names for errors, and may be nil.
func (inv *dataDirInventory) locateStartableData(id quorum.MemberID, status *ClusterStatus) (dataPaths, error) {
	owner := inv.liveWALIdentity.memberID
	switch last := lastSequenceNumber(inv.movedAsideMemberDirs, id); {
	case owner == id && inv.hasMemberDir:
		return inv.livePaths, nil
	case owner == id && last == 0:
		return dataPaths{}, fmt.Errorf("the WAL of member %s is here, but %s is missing; the member must be replaced",
			status.describeMember(id), inv.livePaths.memberDir)
	case last == 0:
		return dataPaths{}, inv.wrongHostError(id, status)
	case owner != id && owner != 0:
		return dataPaths{}, fmt.Errorf("member %s has been replaced on this host by member %s; its data remains in %s",
			status.describeMember(id), status.describeMember(owner), inv.lastMovedAsideDir(id))
	case inv.hasMemberDir:
		return dataPaths{}, fmt.Errorf("%s has no WAL, and is in the way of %s; rename it, and run the command again",
			inv.livePaths.memberDir, inv.lastMovedAsideDir(id))
	case last > 1:
		// Leave the choice between the moved directories to the operator, because
		// neither is always safe. With older data, the member would forget votes
		// that it has cast. Newer data may belong to a cluster that the member
		// bootstrapped by accident.
		return dataPaths{}, fmt.Errorf("the data of member %s was moved aside more than once, most recently to %s. "+
			"Rename the directory with which it last ran in this cluster to %s, with its WAL in %s, and run the "+
			"command again", status.describeMember(id), inv.lastMovedAsideDir(id),
			inv.livePaths.memberDir, inv.livePaths.walDir())
	}

	paths := dataPaths{inv.lastMovedAsideDir(id), inv.livePaths.separateWALDir}
	if paths.separateWALDir != "" && owner != id {
		paths.separateWALDir += savedDataDir{id, 1}.dirSuffix()
	}
	moved, err := readWALIdentity(inv.sys, paths.walDir())
	if err == nil && moved.memberID != id {
		err = fmt.Errorf("the WAL of member %s is not in %s; if it is elsewhere, pass --wal-dir",
			status.describeMember(id), paths.walDir())
	}
	return paths, err
}

// planMoveBack returns the changes that move the data at paths back to where
// etcd looks for it. They reverse the order of planMoveAside, so a separate WAL
// directory moves first.
func (inv *dataDirInventory) planMoveBack(paths dataPaths) (changes []plannedChange) {
	if paths.separateWALDir != inv.livePaths.separateWALDir {
		changes = append(changes, inv.planMove(paths.separateWALDir, inv.livePaths.separateWALDir))
	}
	if paths.memberDir != inv.livePaths.memberDir {
		changes = append(changes, inv.planMove(paths.memberDir, inv.livePaths.memberDir))
	}
	return changes
}

func (inv *dataDirInventory) planMove(from, to string) plannedChange {
	return plannedChange{fmt.Sprintf("Move %s to %s.", from, to), func(context.Context) error {
		return inv.sys.Rename(from, to)
	}}
}

// MovedAsideData locates the data that [Host.StopMember] has moved aside.
type MovedAsideData struct {
	MemberID quorum.MemberID
	// DatabasePath is the path of the database file.
	DatabasePath string
	// WALDir is the path of the WAL directory.
	WALDir string
}

// FindMovedData returns the data of the given member that [Host.StopMember] has
// moved aside on this host, oldest first. If id is zero, it returns that of all
// members. rootDir is prepended to all paths, and is empty except in tests.
func FindMovedData(ctx context.Context, rootDir string, id quorum.MemberID, o Overrides) ([]MovedAsideData, error) {
	h := &Host{OS: LocalOS{RootDir: rootDir}, Overrides: o}
	config := &etcdConfig{}
	if o.DataDir == "" {
		svc, err := h.loadService(ctx)
		if errors.Is(err, errNoEtcd) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		config = svc.config()
	}
	live, err := h.resolvePaths(config)
	if err != nil {
		return nil, err
	}
	generations, err := listSavedDataDirs(h.OS, live.memberDir, id)
	var found []MovedAsideData
	for _, g := range generations {
		if g.memberID == 0 {
			continue
		}
		paths := dataPaths{memberDir: live.memberDir + g.dirSuffix()}
		if live.separateWALDir != "" {
			paths.separateWALDir = live.separateWALDir + g.dirSuffix()
		}
		found = append(found, MovedAsideData{
			g.memberID, filepath.Join(rootDir, paths.databasePath()), filepath.Join(rootDir, paths.walDir()),
		})
	}
	return found, err
}
