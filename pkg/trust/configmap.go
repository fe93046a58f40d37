package trust

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// CheckConfigIfRoot is like [CheckFileIfRoot], but also accepts a file in a ConfigMap volume.
// The kubelet gives the top directory of that volume mode 0777, although no user can write to it.
func CheckConfigIfRoot(path string, opened fs.FileInfo) error {
	err := CheckFileIfRoot(path, opened)
	// If the path does not qualify as a ConfigMap either, return the first error, which has the
	// reason.
	if err != nil && checkOpened(path, opened, checkConfigMapEntry) == nil {
		return nil
	}
	return err
}

// checkConfigMapEntry is the entryCheck for a path into a ConfigMap volume. It ignores the mode of
// the volume's top directory, but in exchange requires root to own every element of the path.
func checkConfigMapEntry(path string, info fs.FileInfo, isParent bool) error {
	switch {
	case !isOwnedByRoot(info):
		return ErrUntrusted
	case info.IsDir() && isKubeletVolume(path):
		return nil
	}
	return checkEntry(path, info, isParent)
}

// isKubeletVolume reports whether dir is read-only and has the link "..data", through which the
// kubelet updates a volume. A read-only mount alone proves nothing, because systemd's
// ProtectSystem=strict makes every directory look read-only while other users can still write.
func isKubeletVolume(dir string) bool {
	link, err := os.Lstat(filepath.Join(dir, "..data"))
	hasLayout := err == nil && link.Mode().Type() == fs.ModeSymlink && isOwnedByRoot(link)
	return hasLayout && errors.Is(unix.Access(dir, unix.W_OK), unix.EROFS)
}

func isOwnedByRoot(info fs.FileInfo) bool { return info.Sys().(*syscall.Stat_t).Uid == 0 }
