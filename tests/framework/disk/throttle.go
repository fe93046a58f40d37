package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// blkioRoot is the mount point of the cgroup v1 block I/O controller. It does
// not exist on hosts that use cgroup v2, so ThrottleWrites is unsupported
// there.
const blkioRoot = "/sys/fs/cgroup/blkio"

// ThrottleWrites limits a process to writesPerSecond write operations on the
// block device that stores path, until release is called. This delays each
// fdatasync call without otherwise slowing the process down.
//
// It requires root privileges and cgroup v1. If the limit cannot be configured,
// the error matches [ErrUnsupported].
func ThrottleWrites(pid int, path string, writesPerSecond int) (release func() error, err error) {
	device, err := blockDeviceNumber(path)
	if err != nil {
		return nil, errors.Join(ErrUnsupported, err)
	}
	originalCgroup, err := blkioCgroupDir(pid)
	if err != nil {
		return nil, errors.Join(ErrUnsupported, err)
	}
	cgroup := filepath.Join(blkioRoot, fmt.Sprintf("parallax-slow-disk-%d", pid))
	if err := os.Mkdir(cgroup, 0o755); err != nil {
		return nil, errors.Join(ErrUnsupported, err)
	}

	setLimit := func(iops int) error {
		return writeCgroupFile(cgroup, "blkio.throttle.write_iops_device", fmt.Sprintf("%s %d", device, iops))
	}
	if err := setLimit(writesPerSecond); err != nil {
		// This fails if the file system is not backed by a single block device.
		return nil, errors.Join(ErrUnsupported, err, os.Remove(cgroup))
	}

	release = func() error {
		// Zero removes the limit, which also lets queued writes proceed.
		limitErr := setLimit(0)
		err := writeCgroupFile(originalCgroup, "cgroup.procs", fmt.Sprint(pid))
		if err != nil && !errors.Is(err, syscall.ESRCH) {
			return err
		}
		return errors.Join(limitErr, os.Remove(cgroup))
	}
	if err := writeCgroupFile(cgroup, "cgroup.procs", fmt.Sprint(pid)); err != nil {
		return nil, errors.Join(err, release())
	}
	return release, nil
}

// blkioCgroupDir returns the directory of the blkio cgroup that contains pid.
func blkioCgroupDir(pid int) (string, error) {
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid))
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(content)) {
		if _, cgroup, ok := strings.Cut(strings.TrimSpace(line), ":blkio:"); ok {
			return filepath.Join(blkioRoot, cgroup), nil
		}
	}
	return "", errors.New("the cgroup v1 blkio controller is not available")
}

// blockDeviceNumber returns the "major:minor" number of the block device that
// stores path. If path is on a partition, it returns the number of the whole
// disk.
func blockDeviceNumber(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return "", err
	}
	dev := info.Sys().(*syscall.Stat_t).Dev
	device := fmt.Sprintf("%d:%d", unix.Major(dev), unix.Minor(dev))
	if _, err := os.Stat("/sys/dev/block/" + device + "/partition"); errors.Is(err, fs.ErrNotExist) {
		return device, nil
	}

	// In sysfs, a partition is a subdirectory of its disk.
	partitionDir, err := filepath.EvalSymlinks("/sys/dev/block/" + device)
	if err != nil {
		return "", err
	}
	content, err := os.ReadFile(filepath.Join(filepath.Dir(partitionDir), "dev"))
	return strings.TrimSpace(string(content)), err
}

// writeCgroupFile writes value to a control file of a cgroup. Unlike
// os.WriteFile, it does not try to create the file.
func writeCgroupFile(cgroupDir, name, value string) error {
	f, err := os.OpenFile(filepath.Join(cgroupDir, name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(value)
	return errors.Join(err, f.Close())
}
