package trust

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"
)

// CreatePrivateDir creates and opens a directory that only the user of this process can access. It
// fails if path already exists.
//
// The parent directory may belong to anyone. The parent's owner can rename the new directory at any
// time, so the caller must use only the returned handle, and never the path.
func CreatePrivateDir(path string) (*os.Root, error) {
	if err := os.Mkdir(path, 0o700); err != nil {
		return nil, err
	}

	// A trailing slash would make the Lstat in checkNewDir follow a symbolic link.
	return openPrivateDir(strings.TrimRight(path, "/"))
}

// openPrivateDir opens the directory that was just created at path, and verifies the handle.
func openPrivateDir(path string) (*os.Root, error) {
	root, err := os.OpenRoot(path + "/") // with the slash, a FIFO fails instead of blocking
	if err != nil {
		return nil, err
	}
	if err := checkNewDir(root, path); err != nil {
		_ = root.Close()
		return nil, err
	}
	return root, nil
}

// checkNewDir returns an error unless root is a private, empty directory that is located directly
// at path. Another user may have replaced the directory between Mkdir and OpenRoot.
func checkNewDir(root *os.Root, path string) error {
	dir, err := root.Open(".")
	if err != nil {
		return err
	}
	defer dir.Close()

	opened, err := dir.Stat()
	if err != nil {
		return err
	}
	if uid := opened.Sys().(*syscall.Stat_t).Uid; int(uid) != os.Geteuid() || opened.Mode()&0o077 != 0 {
		return fmt.Errorf("%s is %w, because another user can access it (UID %d, %s); use another path, on a "+
			"local file system", path, ErrUntrusted, uid, opened.Mode().Perm())
	}

	// The owner and mode are not enough: a link to /root, or the directory of an earlier run, would
	// pass too. SameFile rules out a link, and io.EOF shows that the directory is empty.
	entry, err := os.Lstat(path)
	if err != nil {
		return err
	}
	if _, err := dir.Readdirnames(1); !errors.Is(err, io.EOF) || !os.SameFile(opened, entry) {
		return fmt.Errorf("%s is %w, because it was replaced after Parallax created it; use another path",
			path, ErrUntrusted)
	}
	return nil
}

// OpenOutputDir opens a directory that may belong to anyone, for output that is not secret. As
// root, it refuses to follow an ordinary user's link, which could lead to any directory.
func OpenOutputDir(path string) (*os.Root, error) {
	root, err := os.OpenRoot(path + "/") // with the slash, a FIFO fails instead of blocking
	if err != nil || os.Geteuid() != 0 {
		return root, err
	}

	opened, err := root.Stat(".")
	if err == nil {
		err = checkOpened(path, opened, checkLink)
	}
	if err != nil {
		_ = root.Close()
		return nil, err
	}
	return root, nil
}

// checkLink is an entryCheck that refuses only symbolic links that an ordinary user owns.
func checkLink(path string, info fs.FileInfo, isParent bool) error {
	if info.Mode().Type() != fs.ModeSymlink {
		return nil
	}
	return checkEntry(path, info, isParent)
}
