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
	const maxLinks = 40 // as in Linux
	if !filepath.IsAbs(path) {
		// Abs would remove ".." before links are resolved.
		dir, err := os.Getwd()
		if err != nil {
			return err
		}
		path = dir + "/" + path
	}
	resolved := "/"
	remaining := splitPath(path)
	for numLinks := 0; len(remaining) > 0; {
		next := filepath.Join(resolved, remaining[0])
		remaining = remaining[1:]
		if next == "/proc/self" || next == "/dev/fd" {
			return nil // a file that was opened for this process, as in --config <(command)
		}
		info, err := os.Lstat(next)
		if err != nil {
			return err
		}
		if err := checkEntry(next, info, len(remaining) > 0); err != nil {
			return err
		}
		// The text of a link such as /proc/1/root names a directory in another mount namespace.
		isProcessRoot, _ := filepath.Match("/proc/*/root", next)
		if info.Mode().Type() != fs.ModeSymlink || isProcessRoot {
			resolved = next
			continue
		}
		if numLinks++; numLinks > maxLinks {
			return &fs.PathError{Op: "open", Path: path, Err: syscall.ELOOP}
		}
		target, err := os.Readlink(next)
		if err != nil {
			return err
		}
		if filepath.IsAbs(target) {
			resolved = "/"
		}
		remaining = append(splitPath(target), remaining...)
	}
	return nil
}

func splitPath(path string) []string {
	return slices.DeleteFunc(strings.Split(path, "/"), func(name string) bool { return name == "" || name == "." })
}

// checkEntry checks one element of a path. isParent is false for the last one.
func checkEntry(path string, info fs.FileInfo, isParent bool) error {
	stat := info.Sys().(*syscall.Stat_t)
	mode := info.Mode()
	isWritable := mode&0o002 != 0 || (mode&0o020 != 0 && !isTrustedGroup(stat.Gid))
	// Nobody modifies a link, a socket or a device by writing to it. In a directory such as
	// /tmp, only the owner of an entry can replace that entry.
	storesNothing := mode&(fs.ModeSymlink|fs.ModeSocket|fs.ModeCharDevice) != 0
	isModeHarmless := storesNothing || (isParent && mode&fs.ModeSticky != 0)
	if isTrustedUser(stat.Uid) && (!isWritable || isModeHarmless) {
		return nil
	}
	return fmt.Errorf("%s is %w, because an ordinary user can modify it (owner UID %d, mode %s); "+
		"make root its owner and only writer, or use another path", path, ErrUntrusted, stat.Uid, mode.Perm())
}
