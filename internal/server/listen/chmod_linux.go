package listen

import (
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// chmodSocket sets the mode of the socket at path. It refuses symbolic and hard links. Otherwise
// the owner of the directory could swap the socket for a link between bind and chmod, and trick
// root into making any file writable.
func chmodSocket(path string, mode fs.FileMode) error {
	// Use one descriptor for both the check and the change, so that the file cannot be swapped in
	// between. A socket file can be opened only with O_PATH.
	fd, err := unix.Open(path, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()

	var stat unix.Stat_t
	if err := unix.Fstat(fd, &stat); err != nil {
		return err
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFSOCK || stat.Nlink != 1 {
		return fmt.Errorf("another process has replaced %s; choose a directory that other users cannot modify", path)
	}

	// fchmod rejects an O_PATH descriptor, and fchmodat2 needs Linux 6.6. The
	// entry in /proc refers to the open file, whatever happens to its path.
	return os.Chmod(fmt.Sprintf("/proc/self/fd/%d", fd), mode)
}
