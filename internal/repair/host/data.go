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
	// member is the directory that contains snap/db.
	member string
	// separateWAL is the WAL directory, or empty if the WAL is inside member.
	separateWAL string
}

func (p dataPaths) database() string { return filepath.Join(p.member, "snap", "db") }

func (p dataPaths) wal() string { return cmp.Or(p.separateWAL, filepath.Join(p.member, "wal")) }

// A generation is a directory that a step has created for a member's data. Its
// name ends in ".ID" for the first generation, and in ".ID.N" for later ones.
// The ID is zero for the files of an etcd that never became a member.
type generation struct {
	id     quorum.MemberID
	number int
}

func (g generation) suffix() string {
	if g.number == 1 {
		return "." + g.id.String()
	}
	return fmt.Sprintf(".%s.%d", g.id, g.number)
}

// listGenerations returns the generations of the directory base in ascending
// order. If id is not zero, it returns only those of that member.
func listGenerations(sys OS, base string, id quorum.MemberID) ([]generation, error) {
	entries, err := listDir(sys, filepath.Dir(base))
	pattern := regexp.MustCompile(`^` + regexp.QuoteMeta(filepath.Base(base)) + `\.([0-9a-f]{1,16})(?:\.(\d{1,6}))?$`)
	var generations []generation
	for _, entry := range entries {
		match := pattern.FindStringSubmatch(entry.Name())
		if match == nil {
			continue
		}
		// The pattern ensures that both numbers are valid.
		var g generation
		_ = g.id.UnmarshalText([]byte(match[1]))
		g.number, _ = strconv.Atoi(cmp.Or(match[2], "1"))
		if (id == 0 || g.id == id) && entry.Name() == filepath.Base(base)+g.suffix() {
			generations = append(generations, g)
		}
	}
	slices.SortStableFunc(generations, func(a, b generation) int { return a.number - b.number })
	return generations, err
}

// lastNumber returns the highest generation number of a member, or zero.
func lastNumber(generations []generation, id quorum.MemberID) (number int) {
	for _, g := range generations {
		if g.id == id {
			number = max(number, g.number)
		}
	}
	return number
}

// An inventory describes the etcd data on this host at one time.
type inventory struct {
	sys OS

	// live is where etcd looks for its data, and owner is the member whose WAL
	// is there.
	live         dataPaths
	owner        identity
	hasMemberDir bool

	// movedDirs and movedWALs list the member directories and separate WAL
	// directories that have been moved aside.
	movedDirs, movedWALs []generation
}

func takeInventory(sys OS, live dataPaths) (*inventory, error) {
	inv := &inventory{sys: sys, live: live}
	var err error
	if inv.hasMemberDir, err = exists(sys, live.member); err != nil {
		return nil, err
	}
	if inv.owner, err = readIdentity(sys, live.wal()); err != nil {
		return nil, err
	}
	if inv.movedDirs, err = listGenerations(sys, live.member, 0); err != nil {
		return nil, err
	}
	if live.separateWAL != "" {
		if inv.movedWALs, err = listGenerations(sys, live.separateWAL, 0); err != nil {
			return nil, err
		}
	}
	if inv.owner.memberID != 0 {
		return inv, nil
	}

	// An etcd that failed to join leaves no WAL, and a small database without
	// members (tried with 3.4 to 3.7). Any other database has a WAL somewhere.
	database, err := readFile(sys, live.database())
	if len(database) == maxFileSize || bytes.Contains(database, []byte(`"peerURLs"`)) {
		return nil, fmt.Errorf("%s belongs to a member, but there is no WAL in %s to identify it. If the WAL is "+
			"elsewhere, pass --wal-dir. If it is lost, stop etcd and rename %s yourself",
			live.database(), live.wal(), live.member)
	}
	return inv, ignoreNotExist(err)
}

// isInUse reports whether a process has the live database open. etcd holds an
// exclusive lock on that file for as long as it runs.
func (inv *inventory) isInUse() (bool, error) {
	unlock, err := tryLock(inv.sys, inv.live.database(), lockShared)
	if err == nil {
		unlock()
	}
	if errors.Is(err, errLocked) {
		return true, nil
	}
	return false, ignoreNotExist(err)
}

// awaitUnused waits for etcd to end, and returns errTimeout if the live
// database remains in use.
func (inv *inventory) awaitUnused(ctx context.Context) error {
	err := poll(ctx, unlockTimeout, func() (bool, error) {
		inUse, err := inv.isInUse()
		return !inUse, err
	})
	if errors.Is(err, errTimeout) {
		return fmt.Errorf("a process still has %s open: %w", inv.live.database(), err)
	}
	return err
}

// hasMoved reports whether any data of the member has been moved aside.
func (inv *inventory) hasMoved(id quorum.MemberID) bool {
	return lastNumber(inv.movedDirs, id) > 0 || lastNumber(inv.movedWALs, id) > 0
}

// movedPath returns the directory to which the member's data was last moved.
func (inv *inventory) movedPath(id quorum.MemberID) string {
	if number := lastNumber(inv.movedDirs, id); number > 0 {
		return inv.live.member + generation{id, number}.suffix()
	}
	return inv.live.separateWAL + generation{id, lastNumber(inv.movedWALs, id)}.suffix()
}

// wrongHostError explains that the member's data is not here, and what is.
func (inv *inventory) wrongHostError(id quorum.MemberID, status *ClusterStatus) error {
	found := fmt.Sprintf("there is no etcd data in %s. If this is the right host, the data has been lost, and the "+
		"member must be replaced", filepath.Dir(inv.live.member))
	if owner := inv.owner.memberID; owner != 0 {
		found = fmt.Sprintf("%s belongs to member %s", inv.live.member, status.describe(owner))
	} else if len(inv.movedDirs) > 0 {
		last := inv.movedDirs[len(inv.movedDirs)-1].id
		found = fmt.Sprintf("%s belongs to member %s", inv.movedPath(last), status.describe(last))
	}
	return fmt.Errorf("the data of member %s is not on this host: %s\nCheck that this is the member's host. "+
		"If it has more than one etcd, pass --unit or --data-dir", status.describe(id), found)
}

// moveAside returns the changes that rename the live data, and the first path
// that they create.
//
// A separate WAL stays on its own disk, because a move to another disk is a
// copy that can be interrupted. It moves last, because it identifies the data.
func (inv *inventory) moveAside() (changes []change, destination string) {
	id := inv.owner.memberID
	lastDir, lastWAL := lastNumber(inv.movedDirs, id), lastNumber(inv.movedWALs, id)
	g := generation{id, max(lastDir, lastWAL) + 1}
	if !inv.hasMemberDir && lastDir > lastWAL {
		g.number = lastDir // an earlier run was interrupted between the two moves
	}

	destination = inv.live.member + g.suffix()
	if inv.hasMemberDir {
		changes = append(changes, inv.move(inv.live.member, destination))
	} else if g.number != lastDir {
		destination = inv.live.separateWAL + g.suffix()
	}
	if inv.live.separateWAL != "" && id != 0 {
		changes = append(changes, inv.move(inv.live.separateWAL, inv.live.separateWAL+g.suffix()))
	}
	return changes, destination
}

// locate returns where the member's data is, provided that etcd can be started
// with it: it is either live, or has been moved aside and not been replaced.
func (inv *inventory) locate(id quorum.MemberID, status *ClusterStatus) (dataPaths, error) {
	owner := inv.owner.memberID
	switch last := lastNumber(inv.movedDirs, id); {
	case owner == id && inv.hasMemberDir:
		return inv.live, nil
	case owner == id && last == 0:
		return dataPaths{}, fmt.Errorf("the WAL of member %s is here, but %s is missing; the member must be replaced",
			status.describe(id), inv.live.member)
	case last == 0:
		return dataPaths{}, inv.wrongHostError(id, status)
	case owner != id && owner != 0:
		return dataPaths{}, fmt.Errorf("member %s has been replaced on this host by member %s; its data remains in %s",
			status.describe(id), status.describe(owner), inv.movedPath(id))
	case inv.hasMemberDir:
		return dataPaths{}, fmt.Errorf("%s has no WAL, and is in the way of %s; rename it, and run the command again",
			inv.live.member, inv.movedPath(id))
	case last > 1:
		// With older data, the member would forget votes that it has cast. Newer
		// data can be that of a cluster that it bootstrapped by accident.
		return dataPaths{}, fmt.Errorf("the data of member %s was moved aside more than once, most recently to %s. "+
			"Rename the directory with which it last ran in this cluster to %s, with its WAL in %s, and run the "+
			"command again", status.describe(id), inv.movedPath(id), inv.live.member, inv.live.wal())
	}

	paths := dataPaths{inv.movedPath(id), inv.live.separateWAL}
	if paths.separateWAL != "" && owner != id {
		paths.separateWAL += generation{id, 1}.suffix()
	}
	moved, err := readIdentity(inv.sys, paths.wal())
	if err == nil && moved.memberID != id {
		err = fmt.Errorf("the WAL of member %s is not in %s; if it is elsewhere, pass --wal-dir",
			status.describe(id), paths.wal())
	}
	return paths, err
}

// moveBack returns the changes that make the data at paths live. They reverse
// the order of moveAside.
func (inv *inventory) moveBack(paths dataPaths) (changes []change) {
	if paths.separateWAL != inv.live.separateWAL {
		changes = append(changes, inv.move(paths.separateWAL, inv.live.separateWAL))
	}
	if paths.member != inv.live.member {
		changes = append(changes, inv.move(paths.member, inv.live.member))
	}
	return changes
}

func (inv *inventory) move(from, to string) change {
	return change{fmt.Sprintf("Move %s to %s.", from, to), func(context.Context) error {
		return inv.sys.Rename(from, to)
	}}
}

// MovedData locates the data that [Host.StopMember] has moved aside.
type MovedData struct {
	MemberID quorum.MemberID
	// Database is the path of the database file.
	Database string
	// WALDir is the path of the WAL directory.
	WALDir string
}

// FindMovedData returns the moved data of the given member, oldest first. If id
// is zero, it returns that of all members. rootDir is prepended to all paths,
// and is empty except in tests.
func FindMovedData(ctx context.Context, rootDir string, id quorum.MemberID, o Overrides) ([]MovedData, error) {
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
	generations, err := listGenerations(h.OS, live.member, id)
	var found []MovedData
	for _, g := range generations {
		if g.id == 0 {
			continue
		}
		paths := dataPaths{member: live.member + g.suffix()}
		if live.separateWAL != "" {
			paths.separateWAL = live.separateWAL + g.suffix()
		}
		found = append(found, MovedData{
			g.id, filepath.Join(rootDir, paths.database()), filepath.Join(rootDir, paths.wal()),
		})
	}
	return found, err
}
