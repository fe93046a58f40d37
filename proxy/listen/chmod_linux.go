package listen

import (
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// chmodSocket sets the mode of the socket at path. The owner of the directory
// could have replaced the socket with a link to another file, so chmodSocket
// refuses both symbolic and hard links.
func chmodSocket(path string, mode fs.FileMode) error {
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
