package trust_test

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

func TestCheckPath_FollowsEveryElement(t *testing.T) {
	testutil.RequireRoot(t)
	t.Setenv("SUDO_UID", "4000")
	for script, want := range map[string]error{
		"true":                               nil,
		"chown 999 d d/f":                    nil,
		"chown 4000 d d/f":                   nil,
		"chmod 1777 d":                       nil,
		"mv d e; ln -s e d":                  nil,
		"rm d/f; ln -s /dev/null d/f":        nil,
		"rm d/f":                             fs.ErrNotExist,
		"chown 4321 d/f":                     trust.ErrUntrusted,
		"chmod 666 d/f":                      trust.ErrUntrusted,
		"chgrp 4321 d/f; chmod 660 d/f":      trust.ErrUntrusted,
		"chown 4321 .":                       trust.ErrUntrusted,
		"chmod 777 d; rm d/f":                trust.ErrUntrusted,
		"mv d e; ln -s e d; chown -h 4321 d": trust.ErrUntrusted,
		"mkdir -m 777 u; mv d u; ln -s u/d":  trust.ErrUntrusted,
		"rm -r d; mkdir -m 1777 t; ln -s t d; rm -f d/f; touch d/f; chown 4321 d/f": trust.ErrUntrusted,
	} {
		t.Chdir(t.TempDir())
		out, err := exec.Command("sh", "-ec", "umask 22; mkdir d; touch d/f; "+script).CombinedOutput()
		require.NoError(t, err, "%s: %s", script, out)
		if err := trust.CheckPath("d/f"); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", script, err, want)
		}
	}
}

// Any user can add a file to a sticky directory.
func TestCheckPath_RejectsSharedDirectory(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.Chmod(dir, 0o777|fs.ModeSticky))
	for _, path := range []string{dir, dir + "/", dir + "/."} {
		if err := trust.CheckPath(path); !errors.Is(err, trust.ErrUntrusted) {
			t.Errorf("%s: got %v", path, err)
		}
	}
}
