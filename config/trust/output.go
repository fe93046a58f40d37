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

// CreatePrivateDir creates and opens a directory that only the user of this process can access.
// The parent may belong to anyone. Its owner can rename the directory at any time, so the caller
// must use only the returned handle, and never the path.
func CreatePrivateDir(path string) (*os.Root, error) {
	if err := os.Mkdir(path, 0o700); err != nil {
		return nil, err
	}
	return openPrivateDir(strings.TrimRight(path, "/"))
}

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

// checkNewDir detects a directory that was swapped between its creation and its opening.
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

	// A link to /root, or the directory of an earlier run, has the right owner and mode too.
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

func checkLink(path string, info fs.FileInfo, isParent bool) error {
	if info.Mode().Type() != fs.ModeSymlink {
		return nil
	}
	return checkEntry(path, info, isParent)
}
