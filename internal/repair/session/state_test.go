package session

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

func TestStore_ResolvesDirectoryIndependentlyOfWorkingDirectory(t *testing.T) {
	root := t.TempDir()
	for _, tt := range []struct {
		flag    string
		environ []string
		isRoot  bool
		want    string
	}{
		{"/flag", []string{"PARALLAX_STATE_DIR=/env"}, true, "/flag"},
		{"", []string{"PARALLAX_STATE_DIR=/env"}, true, "/env"},
		{"", []string{"XDG_STATE_HOME=/xdg", "HOME=/home/u"}, true, root + "/var/lib/parallax-repair"},
		{"", []string{"XDG_STATE_HOME=/xdg", "HOME=/home/u"}, false, "/xdg/parallax/repair"},
		{"", []string{"XDG_STATE_HOME=relative", "HOME=/home/u"}, false, "/home/u/.local/state/parallax/repair"},
	} {
		store := StateStore{Dir: tt.flag}
		err := store.resolveDir(etcdclient.System{Environ: tt.environ, RootDir: root}, tt.isRoot)
		if err != nil || store.Dir != tt.want || store.CheckNoRootOwnedRepair() != nil {
			t.Errorf("%+v: got %s, %v", tt, store.Dir, err)
		}
	}
}

func TestStore_ReportsStateOfRootToOtherUsers(t *testing.T) {
	system := etcdclient.System{Environ: []string{"HOME=/home/u"}, RootDir: t.TempDir()}
	if err := os.MkdirAll(filepath.Join(system.RootDir, rootStateDir), 0o700); err != nil {
		t.Fatal(err)
	}
	for flag, want := range map[string]error{"": ErrStateUnreadable, "/chosen": nil} {
		store := StateStore{Dir: flag}
		if err := errors.Join(store.resolveDir(system, false), store.CheckNoRootOwnedRepair()); !errors.Is(err, want) {
			t.Errorf("--state-dir=%q: got %v, want %v", flag, err, want)
		}
	}
}
