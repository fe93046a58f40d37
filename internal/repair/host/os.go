package host

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
)

// OS is the interface through which a [Host] reaches its machine, so that tests can simulate the
// machine and inject faults. All paths are absolute. A method that changes a file syncs the change
// to disk before it returns, so changes survive a power loss in the order in which they were made.
type OS interface {
	// Run runs a program and returns its standard output. A nonzero exit status is an error.
	Run(ctx context.Context, program string, args ...string) (string, error)

	// Stat, ReadDir and Open behave like the functions of package os.
	Stat(path string) (fs.FileInfo, error)
	ReadDir(path string) ([]fs.DirEntry, error)
	Open(path string) (*os.File, error)
	// MountPointsIn returns the mount points at or below dir, including bind mounts. If dir does not
	// exist, the error wraps [fs.ErrNotExist].
	MountPointsIn(dir string) ([]string, error)
	// Get returns the body of a response from an HTTP server on this host. It
	// fails unless the status is 200 OK.
	Get(ctx context.Context, url string) ([]byte, error)

	// WriteFile creates or replaces a file, and copies its mode and owner from like. If like is
	// nil, the mode is 0644. The write is not atomic.
	WriteFile(path string, content io.Reader, like fs.FileInfo) error
	// Mkdir creates a directory with mode 0755. It does nothing if the path exists.
	Mkdir(path string) error
	// Rename atomically renames a file or directory within one file system.
	Rename(from, to string) error
	// Remove removes a file or an empty directory, if it exists.
	Remove(path string) error
}

// ErrNeedsCredentials means that a server has responded, but refuses anonymous requests.
var ErrNeedsCredentials = errors.New("requires credentials")
