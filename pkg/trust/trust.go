// Package trust decides whether an ordinary user of this host controls a file or a local port.
// Parallax often runs as root, so a user who could edit its configuration or pose as its admin API
// could steal a password or have root run a command.
//
// The trusted users are root, the system accounts, the user of Parallax's container image, the user
// of this process, and the user who started the process with sudo. Everyone else is an ordinary
// user, as is the ID that a user namespace shows for unmapped users. The checks look only at owners
// and mode bits, and ignore ACLs.
//
// See docs/design/security.md for the threat model and the remaining risks.
package trust

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

const (
	// firstRegularID is UID_MIN in login.defs. Lower IDs are system accounts.
	firstRegularID = 1000
	// imageID is the UID and GID of Parallax's container image; see USER in the Dockerfile.
	imageID = 65532
	// usersGroupID is the group "users", to which many distributions add every ordinary user.
	usersGroupID = 100
)

// ErrUntrusted is wrapped by the error for a path or listener that an ordinary user controls.
var ErrUntrusted = errors.New("not trusted")

func isTrustedUser(uid uint32) bool {
	return isTrusted(uid, os.Geteuid(), "SUDO_UID") && int(uid) != overflowID("uid")
}

func isTrustedGroup(gid uint32) bool {
	return gid != usersGroupID && isTrusted(gid, os.Getegid(), "SUDO_GID") && int(gid) != overflowID("gid")
}

// isTrusted reports whether a UID or GID is trusted. ownID is this process's ID of the same kind,
// and sudoVariable names the environment variable in which sudo passes the invoking user's ID.
func isTrusted(id uint32, ownID int, sudoVariable string) bool {
	return id < firstRegularID || id == imageID || int(id) == ownID || strconv.Itoa(int(id)) == os.Getenv(sudoVariable)
}

// CheckPathIfRoot is like [CheckPath], but accepts any path unless this process runs as root. An
// unprivileged process often keeps its files on a container volume that is world-writable, although
// no other user can reach it.
func CheckPathIfRoot(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	return CheckPath(path)
}

// MkdirAll creates dir and any missing parents with mode 0700. It returns an error if dir does not
// pass [CheckPathIfRoot].
func MkdirAll(dir string) error {
	// Check first, so that root creates nothing under an untrusted path. Other errors, usually that
	// dir does not exist yet, are left to the calls below.
	if err := CheckPathIfRoot(dir); errors.Is(err, ErrUntrusted) {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	// Check again, because another user may have created the directory since the first check.
	return CheckPathIfRoot(dir)
}

// CheckPath returns an error that wraps [ErrUntrusted] if an ordinary user can modify the file or
// directory at path, or can replace any directory or link that leads to it. If the path does not
// exist, but its existing part is trusted, the error wraps [fs.ErrNotExist].
func CheckPath(path string) error {
	_, err := walk(path, checkEntry)
	return err
}

// CheckInstallerFile checks a file that was opened at an installer's fixed path. It accepts any
// owner, because installers create accounts with ordinary UIDs, and the owner of such a file
// already controls etcd. It returns an error if all users can modify or replace the file.
func CheckInstallerFile(path string, opened fs.FileInfo) error {
	return checkOpened(path, opened, checkInstallerEntry)
}

// CheckFile is like [CheckPath] for a file that is already open. opened is the result of Stat on
// the open file. CheckFile also verifies that path still leads to the same file. Otherwise, a user
// could have Parallax open a forged file, and put a trusted file back before the check.
func CheckFile(path string, opened fs.FileInfo) error {
	return checkOpened(path, opened, checkEntry)
}

// CheckFileIfRoot is like [CheckFile], but accepts any file unless this process runs as root.
func CheckFileIfRoot(path string, opened fs.FileInfo) error {
	if os.Geteuid() != 0 {
		return nil
	}
	return CheckFile(path, opened)
}

// checkOpened applies check to every element of path, and verifies that path leads to opened.
func checkOpened(path string, opened fs.FileInfo, check entryCheck) error {
	current, err := walk(path, check)
	if err != nil || current == nil { // current is nil for an inherited file descriptor
		return err
	}
	if !os.SameFile(opened, current) {
		return fmt.Errorf("%s is %w, because it was replaced after Parallax opened it; try again", path, ErrUntrusted)
	}

	// SameFile compares inode numbers, and a new file can reuse the number of a deleted file. So
	// check the owner and mode of the opened file too.
	return check(path, opened, false)
}

// An entryCheck checks one element of a path. isParent is false for the last element.
type entryCheck func(path string, info fs.FileInfo, isParent bool) error

// walk resolves path as the kernel does, and checks every directory, link and file on the way.
// It returns the last element, or nil if path names a file descriptor of this process.
func walk(path string, check entryCheck) (last fs.FileInfo, _ error) {
	const maxLinks = 40 // as in Linux
	if !filepath.IsAbs(path) {
		// Don't use filepath.Abs. It simplifies "link/.." lexically, whereas the kernel follows the
		// link first.
		dir, err := os.Getwd()
		if err != nil {
			return nil, err
		}
		path = dir + "/" + path
	}

	// resolved is the directory reached so far, and remaining holds the elements still to visit.
	resolved := "/"
	remaining := splitPath(path)
	for numLinks := 0; len(remaining) > 0; {
		next := filepath.Join(resolved, remaining[0])
		remaining = remaining[1:]
		if next == "/proc/self" || next == "/dev/fd" {
			// The parent process has opened the file for us, as in --config <(command), so there is
			// no path to check.
			return nil, nil
		}

		info, err := os.Lstat(next)
		if err != nil {
			return nil, err
		}
		if err := check(next, info, len(remaining) > 0); err != nil {
			return nil, err
		}

		// Treat /proc/PID/root as a directory. Its target, usually "/", is a path in that process's
		// mount namespace, so resolving it here would check the wrong files.
		isProcessRoot, _ := filepath.Match("/proc/*/root", next)
		if info.Mode().Type() != fs.ModeSymlink || isProcessRoot {
			resolved, last = next, info
			continue
		}

		// Follow the link by putting its target in front of the remaining elements.
		if numLinks++; numLinks > maxLinks {
			return nil, &fs.PathError{Op: "open", Path: path, Err: syscall.ELOOP}
		}
		target, err := os.Readlink(next)
		if err != nil {
			return nil, err
		}
		if filepath.IsAbs(target) {
			resolved = "/"
		}
		remaining = append(splitPath(target), remaining...)
	}
	return last, nil
}

// splitPath returns the elements of path. It drops "." and empty elements, so that the last element
// of "/tmp/." is "tmp", which must not be checked as if it were a parent.
func splitPath(path string) []string {
	return slices.DeleteFunc(strings.Split(path, "/"), func(name string) bool { return name == "" || name == "." })
}

// checkEntry refuses an entry that any ordinary user can modify.
func checkEntry(path string, info fs.FileInfo, isParent bool) error {
	if uid := info.Sys().(*syscall.Stat_t).Uid; !isTrustedUser(uid) {
		return refusal(path, fmt.Sprintf("it belongs to UID %d", uid))
	}
	return checkMode(path, info, isParent)
}

// checkMode refuses an entry that an ordinary user other than its owner can modify.
func checkMode(path string, info fs.FileInfo, isParent bool) error {
	switch gid := info.Sys().(*syscall.Stat_t).Gid; {
	case isModeHarmless(info, isParent):
	case info.Mode()&0o002 != 0:
		return refusal(path, "everyone can write to it")
	case info.Mode()&0o020 != 0 && !isTrustedGroup(gid):
		return refusal(path, fmt.Sprintf("the group with GID %d can write to it", gid))
	}
	return nil
}

// refusal returns the error for a path that an ordinary user can modify. The message must never
// advise changing an owner or a mode, because the path may belong to etcd or to another service
// that would fail if it lost access.
func refusal(path, reason string) error {
	return fmt.Errorf("%s is %w, because an ordinary user can modify it (%s); use another path, such as one "+
		"below /etc, /run or /var/lib", path, ErrUntrusted, reason)
}

// checkInstallerEntry refuses an entry that all users can modify, or could have created.
func checkInstallerEntry(path string, info fs.FileInfo, isParent bool) error {
	if isWritableByAll(info) && !isModeHarmless(info, isParent) {
		return fmt.Errorf("%s is %w, because all users can write to it", path, ErrUntrusted)
	}
	if isTrustedUser(info.Sys().(*syscall.Stat_t).Uid) {
		return nil
	}

	// The owner has an ordinary UID, which is fine for an account that the installer created. In a
	// sticky directory such as /tmp, however, any user could have added the entry.
	parent, err := os.Stat(filepath.Dir(path))
	if err == nil && isWritableByAll(parent) {
		return fmt.Errorf("%s is %w, because any user could have created it", path, ErrUntrusted)
	}
	return err
}

// isWritableByAll reports whether the entry is writable by everyone or by the group "users".
func isWritableByAll(info fs.FileInfo) bool {
	return info.Mode()&0o002 != 0 || (info.Mode()&0o020 != 0 && info.Sys().(*syscall.Stat_t).Gid == usersGroupID)
}

// isModeHarmless reports whether an entry's write permissions can be ignored. Writing to a symbolic
// link, a socket or a character device such as /dev/null does not alter the entry itself. A sticky
// directory such as /tmp is safe as a parent, because users cannot replace each other's entries in
// it. It is not safe as the last element, because anyone can add files to it.
func isModeHarmless(info fs.FileInfo, isParent bool) bool {
	storesNothing := info.Mode()&(fs.ModeSymlink|fs.ModeSocket|fs.ModeCharDevice) != 0
	return storesNothing || (isParent && info.Mode()&fs.ModeSticky != 0)
}
