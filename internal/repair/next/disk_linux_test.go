package next_test

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// The test runs itself again in a mount namespace, where it can put the state
// directory on a small file system.
func TestNext_LosesNothingIfDiskIsFull(t *testing.T) {
	t.Parallel()
	const childEnvVar = "REPAIR_TEST_IN_NAMESPACE"
	if os.Getenv(childEnvVar) == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v")
		cmd.Env = append(os.Environ(), childEnvVar+"=1")
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNS,
			UidMappings: []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}},
			GidMappings: []syscall.SysProcIDMap{{HostID: os.Getegid(), Size: 1}},
		}
		out, err := cmd.CombinedOutput()
		if cmd.ProcessState == nil || bytes.Contains(out, []byte("--- SKIP")) {
			testkit.MissingPrerequisite(t, "user namespaces are not available: %v\n%s", err, out)
		}
		if err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}

	withDivergentMember(t, func(t *testing.T, f *fixture) {
		if err := syscall.Mount("tmpfs", f.StateDir, "tmpfs", 0, "size=256k"); err != nil {
			testkit.MissingPrerequisite(t, "failed to mount a tmpfs: %v", err)
		}
		defer func() { _ = syscall.Unmount(f.StateDir, syscall.MNT_DETACH) }()
		filler := filepath.Join(f.StateDir, "filler")

		actions := []report.RepairAction{report.ActionSaveSnapshot, report.ActionStop, report.ActionRemove}
		for _, action := range actions {
			f.advanceTo(action)
			saved := f.savedState()
			if err := os.WriteFile(filler, make([]byte, 1<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
				t.Fatalf("failed to fill the disk: %v", err)
			}
			f.expect(f.next("--yes"), 3, syscall.ENOSPC)
			if !bytes.Equal(f.savedState(), saved) || f.Changes() != nil {
				t.Errorf("%s: the state or the cluster has changed", action)
			}
			if err := os.Remove(filler); err != nil {
				t.Fatal(err)
			}
		}
		f.finishRepair()
	})
}
