// Package disk simulates full and slow disks for tests.
//
// A [Disk] is a small tmpfs file system that a test can fill. [ThrottleWrites]
// limits how often a process can write to a real disk.
package disk

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// A Disk is a tmpfs file system in a private mount namespace. An idle helper
// process keeps the namespace alive, and other processes access the file system
// through the helper's /proc/PID/root.
type Disk struct {
	// Path is the root of the file system, as seen from outside the namespace.
	Path string

	mountPoint      string
	namespaceHolder *process.Process
}

// ErrUnsupported indicates that a disk fault could not be set up, typically
// because the host does not provide the required privileges or kernel features.
var ErrUnsupported = errors.New("disk fault is not supported on this host")

// New mounts a tmpfs with the given mount options, such as "size=256k" or "ro".
// It requires root privileges or unprivileged user namespaces. If the mount
// fails, the error matches [ErrUnsupported].
func New(mountOptions string) (*Disk, error) {
	dir, err := os.MkdirTemp("", "parallax-disk-")
	if err != nil {
		return nil, err
	}
	unshareFlags := []string{"--mount"}
	if os.Geteuid() != 0 {
		unshareFlags = []string{"--user", "--map-root-user", "--mount"}
	}

	const script = `mount -t tmpfs -o "mode=0755,$1" none "$2" 2>&1; echo mounted; exec sleep infinity >/dev/null 2>&1`
	outputReader, outputWriter := io.Pipe()
	holder, err := process.Start(process.Spec{
		Path:   "unshare",
		Args:   append(unshareFlags, "sh", "-ec", script, "sh", mountOptions, dir),
		Stdout: outputWriter,
		Stderr: outputWriter,
	})
	if err != nil {
		return nil, errors.Join(ErrUnsupported, err, os.Remove(dir))
	}
	// If the mount fails, the helper exits. Close the pipe then, so that the
	// read below cannot block forever.
	go func() {
		<-holder.Done()
		_ = outputWriter.Close()
	}()

	line, err := bufio.NewReader(outputReader).ReadString('\n')
	// Discard any further output. Otherwise copying it to the pipe would block,
	// and waiting for the helper to exit would deadlock.
	_ = outputReader.Close()
	if line != "mounted\n" {
		mountErr := fmt.Errorf("mount printed %q", line)
		return nil, errors.Join(ErrUnsupported, mountErr, err, holder.Kill(), os.Remove(dir))
	}

	return &Disk{
		Path:            filepath.Join("/proc", fmt.Sprint(holder.PID()), "root", dir),
		mountPoint:      dir,
		namespaceHolder: holder,
	}, nil
}

func (d *Disk) fillerPath() string { return filepath.Join(d.Path, "filler") }

// Fill uses up all free space on the disk by writing a filler file.
func (d *Disk) Fill() error {
	f, err := os.Create(d.fillerPath())
	if err != nil {
		return err
	}
	defer f.Close()

	// Halve the write size on every ENOSPC, until not even one byte fits.
	block := make([]byte, 1<<20)
	for len(block) > 0 {
		_, err := f.Write(block)
		if errors.Is(err, syscall.ENOSPC) {
			block = block[:len(block)/2]
		} else if err != nil {
			return err
		}
	}
	return nil
}

// Free releases the space that [Disk.Fill] used.
func (d *Disk) Free() error { return os.Remove(d.fillerPath()) }

// Close unmounts the disk, which must no longer be in use.
func (d *Disk) Close() error { return errors.Join(d.namespaceHolder.Kill(), os.Remove(d.mountPoint)) }
