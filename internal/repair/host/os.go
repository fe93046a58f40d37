package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/internal/escape"
)

// OS is the access that a [Host] has to its machine. All paths are absolute.
// Except for SetModTime and RemoveAll, a modification is durable when the method
// returns.
type OS interface {
	// Run runs a program and returns its standard output.
	Run(ctx context.Context, program string, args ...string) (string, error)

	Stat(path string) (fs.FileInfo, error)
	ReadDir(path string) ([]fs.DirEntry, error)
	Open(path string) (*os.File, error)
	// FreeSpace returns the number of bytes available on the disk of path.
	FreeSpace(path string) (int64, error)

	// WriteFile creates or replaces a file, and gives it the mode and owner of
	// the file that like describes. If like is nil, the file is readable by all
	// users.
	WriteFile(path string, content io.Reader, like fs.FileInfo) error
	// Mkdir creates a directory unless it exists. like determines its mode and
	// owner, as for WriteFile.
	Mkdir(path string, like fs.FileInfo) error
	// SetModTime sets the modification time of a file.
	SetModTime(path string, t time.Time) error
	Rename(from, to string) error
	// Remove removes a file or an empty directory, if it exists.
	Remove(path string) error
	RemoveAll(path string) error
}

// commandTimeout limits each external command. It exceeds the 90 seconds that
// systemd allows a unit for stopping.
const commandTimeout = 3 * time.Minute

// LocalOS implements [OS] for this machine.
type LocalOS struct {
	// RootDir is prepended to all paths. It is empty except in tests.
	RootDir string
}

func (l LocalOS) pathUnderRoot(path string) string { return filepath.Join(l.RootDir, path) }

// openConfined opens the outermost directory above path that belongs to another
// user, and returns path relative to it. If there is none, it opens the parent
// of path. The caller must close the result.
//
// etcd's user owns the data directory, and can replace anything in it with a
// symbolic link at any time. An [os.Root] keeps such a link from redirecting a
// write by root to the rest of the host.
func (l LocalOS) openConfined(path string) (root *os.Root, name string, err error) {
	dir, name := "/", strings.TrimPrefix(filepath.Clean(path), "/")
	for {
		first, rest, isDir := strings.Cut(name, "/")
		if !isDir {
			break
		}
		dir, name = filepath.Join(dir, first), rest
		info, err := l.Stat(dir)
		if err != nil {
			return nil, "", err
		}
		if uid := int(info.Sys().(*syscall.Stat_t).Uid); uid != 0 && uid != os.Geteuid() {
			break
		}
	}
	root, err = os.OpenRoot(l.pathUnderRoot(dir))
	return root, name, err
}

// Run implements [OS].
func (LocalOS) Run(ctx context.Context, program string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.WaitDelay = time.Second
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	if err != nil {
		if message := strings.Join(strings.Fields(stderr.String()), " "); message != "" {
			err = fmt.Errorf("%w: %s", err, escape.Text(message))
		}
		return "", fmt.Errorf("failed to run \"%s %s\": %w", program, strings.Join(args, " "), err)
	}
	return string(stdout), nil
}

// Stat implements [OS].
func (l LocalOS) Stat(path string) (fs.FileInfo, error) { return os.Stat(l.pathUnderRoot(path)) }

// ReadDir implements [OS].
func (l LocalOS) ReadDir(path string) ([]fs.DirEntry, error) {
	return os.ReadDir(l.pathUnderRoot(path))
}

// Open implements [OS].
func (l LocalOS) Open(path string) (*os.File, error) { return os.Open(l.pathUnderRoot(path)) }

// FreeSpace implements [OS].
func (l LocalOS) FreeSpace(path string) (int64, error) {
	var stat syscall.Statfs_t
	if err := syscall.Statfs(l.pathUnderRoot(path), &stat); err != nil {
		return 0, &fs.PathError{Op: "statfs", Path: path, Err: err}
	}
	return int64(stat.Bavail * uint64(stat.Bsize)), nil
}

// WriteFile implements [OS].
func (l LocalOS) WriteFile(path string, content io.Reader, like fs.FileInfo) error {
	root, name, err := l.openConfined(path)
	if err != nil {
		return err
	}
	defer root.Close()
	// Remove an existing file instead of truncating it. If the file is a link,
	// truncating it would destroy the content of the link's target.
	if err := root.Remove(name); ignoreNotExist(err) != nil {
		return err
	}
	f, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := io.Copy(f, content); err != nil {
		return err
	}
	return errors.Join(setAttributes(f, like, 0o644), f.Sync(), l.syncParent(path))
}

// Mkdir implements [OS]. It creates the directory unless it exists, and gives
// it the permissions and owner of the file that like describes, or mode 0755 if
// like is nil.
func (l LocalOS) Mkdir(path string, like fs.FileInfo) error {
	root, name, err := l.openConfined(path)
	if err != nil {
		return err
	}
	defer root.Close()
	if err := root.Mkdir(name, 0o700); errors.Is(err, fs.ErrExist) {
		return nil
	} else if err != nil {
		return err
	}
	dir, err := root.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()
	return errors.Join(setAttributes(dir, like, 0o755), l.syncParent(path))
}

// SetModTime implements [OS].
func (l LocalOS) SetModTime(path string, t time.Time) error {
	root, name, err := l.openConfined(path)
	if err != nil {
		return err
	}
	defer root.Close()
	return root.Chtimes(name, t, t)
}

// Rename implements [OS].
func (l LocalOS) Rename(from, to string) error {
	if err := os.Rename(l.pathUnderRoot(from), l.pathUnderRoot(to)); err != nil {
		return err
	}
	return errors.Join(l.syncParent(to), l.syncParent(from))
}

// Remove implements [OS].
func (l LocalOS) Remove(path string) error {
	if err := os.Remove(l.pathUnderRoot(path)); err != nil {
		return ignoreNotExist(err)
	}
	return l.syncParent(path)
}

// RemoveAll implements [OS].
func (l LocalOS) RemoveAll(path string) error { return os.RemoveAll(l.pathUnderRoot(path)) }

func (l LocalOS) syncParent(path string) error {
	dir, err := l.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Sync()
}

// setAttributes gives f the mode and owner of like, or defaultMode if like is
// nil. The umask does not apply.
func setAttributes(f *os.File, like fs.FileInfo, defaultMode fs.FileMode) error {
	if like == nil {
		return f.Chmod(defaultMode)
	}
	owner := like.Sys().(*syscall.Stat_t)
	return errors.Join(f.Chown(int(owner.Uid), int(owner.Gid)), f.Chmod(like.Mode().Perm()))
}

func hasSameOwner(a, b fs.FileInfo) bool {
	return a.Sys().(*syscall.Stat_t).Uid == b.Sys().(*syscall.Stat_t).Uid
}

func ignoreNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func exists(sys OS, path string) (bool, error) {
	_, err := sys.Stat(path)
	return err == nil, ignoreNotExist(err)
}

// listDir returns the entries of a directory, or none if it does not exist.
func listDir(sys OS, path string) ([]fs.DirEntry, error) {
	entries, err := sys.ReadDir(path)
	return entries, ignoreNotExist(err)
}

// maxFileSize limits how much of a file readFile returns.
const maxFileSize = 1 << 20

// readFile returns up to maxFileSize bytes from the start of a file.
func readFile(sys OS, path string) ([]byte, error) {
	f, err := sys.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxFileSize))
}

// replaceFile atomically creates or replaces the file at path. The content is
// first written to tempPath, which must be on the same file system.
func replaceFile(sys OS, path, tempPath, content string, like fs.FileInfo) error {
	if err := sys.WriteFile(tempPath, strings.NewReader(content), like); err != nil {
		return err
	}
	return sys.Rename(tempPath, path)
}

// removeFilesAndEmptyDir removes the given files, and then dir if it is empty.
func removeFilesAndEmptyDir(sys OS, dir string, files ...string) error {
	for _, file := range files {
		if err := sys.Remove(file); err != nil {
			return err
		}
	}
	entries, err := listDir(sys, dir)
	if err != nil || len(entries) > 0 {
		return err
	}
	return sys.Remove(dir)
}

const (
	lockShared    = syscall.LOCK_SH
	lockExclusive = syscall.LOCK_EX
)

var errLocked = errors.New("the file is locked by another process")

// tryLock locks a file with flock(2), or returns errLocked.
func tryLock(sys OS, path string, mode int) (unlock func(), err error) {
	f, err := sys.Open(path)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), mode|syscall.LOCK_NB); err != nil {
		f.Close()
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, errLocked
		}
		return nil, &fs.PathError{Op: "flock", Path: path, Err: err}
	}
	return func() { f.Close() }, nil
}
