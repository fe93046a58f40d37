// Package trust decides whether an ordinary user of this host controls a file or a local
// port, in which case Parallax takes no instructions from it. See docs/design/security.md.
//
// The trusted users are root, the system accounts, the user of Parallax's image, the user of
// this process, and the user that has started it with sudo.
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
	imageID        = 65532
	// usersGroupID is the group "users", to which many distributions add every ordinary user.
	usersGroupID = 100
)

// ErrUntrusted is wrapped by the errors about something that an ordinary user controls.
var ErrUntrusted = errors.New("not trusted")

func isTrustedUser(uid uint32) bool { return isTrusted(uid, os.Geteuid(), "SUDO_UID") }

func isTrustedGroup(gid uint32) bool {
	return gid != usersGroupID && isTrusted(gid, os.Getegid(), "SUDO_GID")
}

func isTrusted(id uint32, ownID int, sudoVariable string) bool {
	return id < firstRegularID || id == imageID || int(id) == ownID || strconv.Itoa(int(id)) == os.Getenv(sudoVariable)
}

// CheckPathIfRoot is like [CheckPath], but accepts any path unless this process runs as root.
// Other users often get their files from a volume that is private, but open to all IDs.
func CheckPathIfRoot(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	return CheckPath(path)
}

// MkdirAll creates a private directory unless it exists, and applies [CheckPathIfRoot] to it.
func MkdirAll(dir string) error {
	if err := CheckPathIfRoot(dir); errors.Is(err, ErrUntrusted) {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return CheckPathIfRoot(dir) // another user may have been faster to create it
}

// CheckPath returns an error if an ordinary user can modify the file or directory at path,
// or can replace any directory or link that leads to it. If the path does not exist, but
// its existing part is trusted, the error wraps [fs.ErrNotExist].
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

// CheckFile is like [CheckPath] for a file that has already been opened. It also verifies that
// path still leads to that file. Otherwise, a user could supply a file, and remove it again
// before the check.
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

func checkOpened(path string, opened fs.FileInfo, check entryCheck) error {
	current, err := walk(path, check)
	if err != nil || current == nil {
		return err
	}
	if !os.SameFile(opened, current) {
		return fmt.Errorf("%s is %w, because it was replaced after Parallax opened it; try again", path, ErrUntrusted)
	}
	return check(path, opened, false) // a new file can reuse the inode number of a deleted file
}

// An entryCheck checks one element of a path. isParent is false for the last element.
type entryCheck func(path string, info fs.FileInfo, isParent bool) error

// walk resolves path as the kernel does, and checks every directory, link and file on the way.
// It returns the last element, or nil if path names a file descriptor of this process.
func walk(path string, check entryCheck) (last fs.FileInfo, _ error) {
	const maxLinks = 40 // as in Linux
	if !filepath.IsAbs(path) {
		// Abs would remove ".." before links are resolved.
		dir, err := os.Getwd()
		if err != nil {
			return nil, err
		}
		path = dir + "/" + path
	}
	resolved := "/"
	remaining := splitPath(path)
	for numLinks := 0; len(remaining) > 0; {
		next := filepath.Join(resolved, remaining[0])
		remaining = remaining[1:]
		if next == "/proc/self" || next == "/dev/fd" {
			return nil, nil //nolint:nilnil // the caller has opened the file for us, as in --config <(command)
		}
		info, err := os.Lstat(next)
		if err != nil {
			return nil, err
		}
		if err := check(next, info, len(remaining) > 0); err != nil {
			return nil, err
		}
		// The text of a link such as /proc/1/root names a directory in another mount namespace.
		isProcessRoot, _ := filepath.Match("/proc/*/root", next)
		if info.Mode().Type() != fs.ModeSymlink || isProcessRoot {
			resolved, last = next, info
			continue
		}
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

// refusal must never advise changing an owner or a mode. The path may belong to etcd or to
// another service, which would fail if it lost access.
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

	// The sticky bit protects root's entries in a shared directory, but anyone can add an entry.
	parent, err := os.Stat(filepath.Dir(path))
	if err == nil && isWritableByAll(parent) {
		return fmt.Errorf("%s is %w, because any user could have created it", path, ErrUntrusted)
	}
	return err
}

func isWritableByAll(info fs.FileInfo) bool {
	return info.Mode()&0o002 != 0 || (info.Mode()&0o020 != 0 && info.Sys().(*syscall.Stat_t).Gid == usersGroupID)
}

// isModeHarmless reports whether write permission gives no control over a path. Nobody modifies
// a link, a socket or a device by writing to it. In a sticky directory such as /tmp, only the
// owner of an entry can replace that entry.
func isModeHarmless(info fs.FileInfo, isParent bool) bool {
	storesNothing := info.Mode()&(fs.ModeSymlink|fs.ModeSocket|fs.ModeCharDevice) != 0
	return storesNothing || (isParent && info.Mode()&fs.ModeSticky != 0)
}
