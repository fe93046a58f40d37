//go:build !linux

package listen

import (
	"io/fs"

	"golang.org/x/sys/unix"
)

// chmodSocket sets the mode of the socket at path without following a symbolic link.
func chmodSocket(path string, mode fs.FileMode) error {
	return unix.Fchmodat(unix.AT_FDCWD, path, uint32(mode), unix.AT_SYMLINK_NOFOLLOW)
}
