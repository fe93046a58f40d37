package bundle

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// A member that was added but not started has no name. Once it has started, its
// files must replace the missing entries that were recorded under its ID.
func TestCollect_ReplacesEntriesOfUnstartedMember(t *testing.T) {
	b, err := Open(t.TempDir(), "1")
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()

	for _, m := range []*pb.Member{{ID: 3}, {ID: 0x13}, {ID: 3, Name: "c"}, {ID: 0x13, Name: "d-3"}} {
		entry := &Entry{
			Path: MemberDir(m) + "/status.json",
			WriteContent: func(_ context.Context, w io.Writer) error {
				if m.GetName() == "" {
					return errors.New("never started")
				}
				_, err := io.WriteString(w, "{}")
				return err
			},
		}
		if err := b.Collect(t.Context(), []*Entry{entry}); err != nil {
			t.Fatal(err)
		}
	}

	if len(b.Files) != 2 || b.Files[0].Path != "c-3/status.json" || b.Files[1].Path != "d-3-13/status.json" ||
		!b.Files[0].isCollected() || !b.Files[1].isCollected() {
		t.Errorf("got %d entries, starting with %+v and %+v, want one collected file for each named member",
			len(b.Files), b.Files[0], b.Files[1])
	}
}

// A snapshot that is taken again was not taken together with the others, so it
// must not inherit the log position of the file that it replaces.
func TestCollect_ClearsLogPositionOfRemovedFile(t *testing.T) {
	b, err := Open(t.TempDir(), "1")
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	collect := func() {
		entry := &Entry{Path: SnapshotFileName, WriteContent: func(context.Context, io.Writer) error { return nil }}
		if err := b.Collect(t.Context(), []*Entry{entry}); err != nil {
			t.Fatal(err)
		}
	}

	collect()
	position := LogPosition{AppliedIndex: 7, SnapshotBatchID: 1}
	b.Files[0].LogPosition = position
	collect()
	if got := b.Files[0].LogPosition; got != position {
		t.Errorf("log position of the unchanged file = %+v, want %+v", got, position)
	}

	if err := os.Remove(filepath.Join(b.Path, SnapshotFileName)); err != nil {
		t.Fatal(err)
	}
	collect()
	if got := b.Files[0]; !got.isCollected() || got.LogPosition != (LogPosition{}) {
		t.Errorf("entry = %+v, want a collected file without a log position", got)
	}
}

// The command often runs as root, in a directory that an attacker may have
// prepared. It must not write through a symbolic link or block on a named pipe.
func TestBundle_RejectsPlantedSymlinksAndSpecialFiles(t *testing.T) {
	collectSecret := func(b *Bundle) error {
		return b.Collect(t.Context(), []*Entry{{
			Path:       "m-1/" + SnapshotFileName,
			MemberName: "m",
			WriteContent: func(_ context.Context, w io.Writer) error {
				_, err := io.WriteString(w, "secret")
				return err
			},
		}})
	}
	writeManifest := func(dir, files string) error {
		manifest := `{"schema":"` + manifestSchema + `","cluster_id":"1","files":[` + files + `]}`
		return os.WriteFile(filepath.Join(dir, manifestFileName), []byte(manifest), 0o600)
	}

	for name, tc := range map[string]struct {
		// tamper modifies the bundle directory before it is opened.
		tamper func(dir, attackerDir string) error
		// wantErr is empty if the snapshot must be written to the bundle.
		wantErr string
	}{
		"temporary manifest is a symlink": {
			tamper: func(dir, attackerDir string) error {
				return os.Symlink(attackerDir+"/passwd", filepath.Join(dir, manifestFileName+partialFileSuffix))
			},
		},
		"bundle directory is a symlink": {
			tamper: func(dir, attackerDir string) error {
				return errors.Join(os.Remove(dir), os.Symlink(attackerDir, dir))
			},
			wantErr: "is a symbolic link",
		},
		"member directory is a symlink": {
			tamper:  func(dir, attackerDir string) error { return os.Symlink(attackerDir, filepath.Join(dir, "m-1")) },
			wantErr: "is not empty",
		},
		"member directory is a symlink and a manifest exists": {
			tamper: func(dir, attackerDir string) error {
				return errors.Join(os.Symlink(attackerDir, filepath.Join(dir, "m-1")), writeManifest(dir, ""))
			},
			wantErr: "path escapes",
		},
		"manifest in a world-writable directory": {
			tamper: func(dir, _ string) error {
				return errors.Join(writeManifest(dir, `{"path":"m-1/snapshot.db"}`), os.Chmod(dir, 0o777))
			},
			wantErr: "was writable by other users",
		},
		"manifest is a named pipe": {
			tamper:  func(dir, _ string) error { return syscall.Mkfifo(filepath.Join(dir, manifestFileName), 0o600) },
			wantErr: "is not a regular file",
		},
		"manifest is a symlink to a device": {
			tamper:  func(dir, _ string) error { return os.Symlink("/dev/zero", filepath.Join(dir, manifestFileName)) },
			wantErr: "path escapes",
		},
		"no tampering": {
			tamper: func(string, string) error { return nil },
		},
	} {
		dir, attackerDir := filepath.Join(t.TempDir(), "evidence"), t.TempDir()
		if err := errors.Join(os.Mkdir(dir, 0o755), tc.tamper(dir, attackerDir)); err != nil {
			t.Fatal(err)
		}

		b, err := Open(dir, "1")
		if err == nil {
			err = collectSecret(b)
			b.Close()
		}

		if tc.wantErr == "" && err != nil {
			t.Errorf("%s: unexpected error: %v", name, err)
		}
		if tc.wantErr != "" && (err == nil || !strings.Contains(err.Error(), tc.wantErr)) {
			t.Errorf("%s: error = %v, want %q", name, err, tc.wantErr)
		}
		if leaked, err := os.ReadDir(attackerDir); err != nil || len(leaked) > 0 {
			t.Errorf("%s: the attacker's directory contains %v (error %v), want it empty", name, leaked, err)
		}
		if snapshots := clitest.ReadSnapshots(t, dir); tc.wantErr == "" && len(snapshots) != 1 {
			t.Errorf("%s: the bundle has %d snapshots, want 1", name, len(snapshots))
		}
	}
}

// The owner of a directory could read or replace the secrets in it.
func TestOpen_RejectsDirectoryOfAnotherUser(t *testing.T) {
	if os.Geteuid() != 0 {
		testkit.MissingPrerequisite(t, "changing the owner of a directory requires root")
	}
	dir := t.TempDir()
	if err := os.Chown(dir, 65534, 65534); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(dir, "1"); err == nil || !strings.Contains(err.Error(), "belongs to another user") {
		t.Errorf("error = %v, want one about the directory's owner", err)
	}
}

// Repeating the command resumes an incomplete bundle. A complete bundle is
// preserved, and the snapshots of the next incident go to a new directory.
func TestOpen_ResumesIncompleteBundleAndPreservesCompleteOne(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "evidence")
	// collect stores content as the snapshot of members a and b. Member b is
	// unreachable in the first run.
	collect := func(content string) (path string, complete bool) {
		t.Helper()
		b, err := Open(dir, "1")
		if err != nil {
			t.Fatal(err)
		}
		defer b.Close()

		var entries []*Entry
		for _, name := range []string{"a", "b"} {
			entries = append(entries, &Entry{
				Path:       name + "-1/" + SnapshotFileName,
				MemberName: name,
				WriteContent: func(_ context.Context, w io.Writer) error {
					if name == "b" && content == "monday" {
						return errors.New("unreachable")
					}
					_, err := io.WriteString(w, content)
					return err
				},
			})
		}
		if err := b.Collect(t.Context(), entries); err != nil {
			t.Fatal(err)
		}
		return b.Path, b.isComplete()
	}

	if path, complete := collect("monday"); path != dir || complete {
		t.Errorf("first run wrote to %s (complete: %t), want an incomplete bundle in %s", path, complete, dir)
	}
	if path, complete := collect("monday, later"); path != dir || !complete {
		t.Errorf("second run wrote to %s (complete: %t), want a complete bundle in %s", path, complete, dir)
	}
	for _, suffix := range []string{"-2", "-3"} {
		path, _ := collect("tuesday")
		if path != dir+suffix || !slices.Equal(clitest.ReadSnapshots(t, path), []string{"tuesday", "tuesday"}) {
			t.Errorf("later run wrote to %s, want new snapshots in %s", path, dir+suffix)
		}
	}
	if got := clitest.ReadSnapshots(t, dir); !slices.Equal(got, []string{"monday", "monday, later"}) {
		t.Errorf("the snapshots of the first bundle changed to %q", got)
	}
}

// A bundle without a valid manifest cannot be resumed, so a failed write must
// leave the previous manifest intact.
func TestWriteAtomically_KeepsManifestWhenDiskIsFull(t *testing.T) {
	b, err := Open(t.TempDir(), "1")
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if err := b.SaveManifest(); err != nil {
		t.Fatal(err)
	}

	err = b.writeAtomically(manifestFileName, func(*os.File) error { return syscall.ENOSPC })
	if !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("error = %v, want ENOSPC", err)
	}
	if _, err := ReadManifest(b.root); err != nil {
		t.Errorf("the manifest is unreadable after a failed write: %v", err)
	}
}
