package process

import (
	"fmt"
	"os"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// CPU returns the total user and system CPU time that the given processes have
// used.
//
// It reads each process's CPU-time clock (see clock_getcpuclockid(3)), which
// exposes the scheduler's own counter. The alternatives are less accurate:
// /proc/PID/stat has a resolution of 10 ms, and /proc/PID/schedstat covers only
// one thread, so the time of exited threads would be lost.
func CPU(pids ...int) (total time.Duration, err error) {
	for _, pid := range pids {
		// This is MAKE_PROCESS_CPUCLOCK(pid, CPUCLOCK_SCHED) from the kernel's
		// posix-timers_types.h.
		clockID := int32(^uint32(pid))<<3 | 2
		var cpuTime unix.Timespec
		if err := unix.ClockGettime(clockID, &cpuTime); err != nil {
			return 0, fmt.Errorf("read CPU time of process %d: %w", pid, err)
		}
		total += time.Duration(cpuTime.Nano())
	}
	return total, nil
}

// Memory describes the resident memory of a process.
type Memory struct {
	RSS  int64 // the current resident set size, in bytes
	Peak int64 // the largest resident set size so far, in bytes
}

// ResetPeakMemory lowers the peak that [ReadMemory] reports to the current resident memory.
func ResetPeakMemory(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0) // see proc_pid_clear_refs(5)
}

// ReadMemory returns the current and peak resident memory of a process.
func ReadMemory(pid int) (Memory, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return Memory{}, err
	}
	status, err := proc.NewStatus()
	return Memory{RSS: int64(status.VmRSS), Peak: int64(status.VmHWM)}, err
}
