package safefile_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/safefile"
)

func expectFiles(t *testing.T, dir string, want ...string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	var got []string
	for _, entry := range entries {
		got = append(got, entry.Name())
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("%s contains %v (error: %v), want %v", dir, got, err, want)
	}
}

func TestReplace_NeverExposesPartialContent(t *testing.T) {
	dir := t.TempDir()
	path, long := filepath.Join(dir, "state"), strings.Repeat("x", 100_000)
	replace := func(text string) error { return safefile.Replace(path, safefile.Bytes([]byte(text))) }
	require.NoError(t, replace(long))
	writerDone := make(chan error, 1)
	go func() {
		var err error
		for range 100 {
			err = errors.Join(err, replace(""), replace(long))
		}
		writerDone <- err
	}()
	for len(writerDone) == 0 {
		if text, err := os.ReadFile(path); err != nil || (len(text) != 0 && string(text) != long) {
			t.Errorf("read %d bytes with error %v, want an empty or a complete file", len(text), err)
			break
		}
	}
	if err := <-writerDone; err != nil {
		t.Error(err)
	}
	expectFiles(t, dir, "state")
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("got file info %v and error %v, want mode 0600", info, err)
	}
}

func TestReplace_KeepsOldContentAfterError(t *testing.T) {
	dir := t.TempDir()
	path, errFull := filepath.Join(dir, "state"), errors.New("the disk is full")
	require.NoError(t, os.WriteFile(path, []byte("old"), 0o600))
	err := safefile.Replace(path, func(file *os.File) error {
		_, err := file.WriteString("half")
		return errors.Join(err, errFull)
	})
	if text, _ := os.ReadFile(path); !errors.Is(err, errFull) || string(text) != "old" {
		t.Errorf("got error %v and content %q, want %v and the old content", err, text, errFull)
	}
	expectFiles(t, dir, "state")
}

func TestReplace_RemovesOnlyAbandonedTemporaryFiles(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "incident[1]") // not a valid pattern for itself
	path := filepath.Join(dir, "state")
	abandoned := filepath.Join(dir, "partial-state.tmp-7")
	err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(abandoned, []byte("x"), 0o600))
	require.NoError(t, err)
	// A second write happens while the first is in progress, as during a handoff.
	err = safefile.Replace(path, func(file *os.File) error {
		_, err := file.WriteString("first")
		return errors.Join(err, safefile.Replace(path, safefile.Bytes([]byte("second"))))
	})
	if text, _ := os.ReadFile(path); err != nil || string(text) != "first" {
		t.Errorf("got error %v and content %q, want the content that was finished last", err, text)
	}
	expectFiles(t, dir, "state")
}

func TestCreate_NeverFollowsSymbolicLink(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "values")
	err := safefile.Create(path, func(*os.File) error { return os.Symlink(filepath.Join(dir, "target"), path) })
	if !errors.Is(err, fs.ErrExist) {
		t.Errorf("Create() = %v, want %v", err, fs.ErrExist)
	}
	expectFiles(t, dir, "values")
}
