package lostkeys

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

func expectFileCount(t *testing.T, dir string, want int) {
	t.Helper()
	if entries, err := os.ReadDir(dir); err != nil || len(entries) != want {
		t.Errorf("%s contains %v (error: %v), want %d files", dir, entries, err, want)
	}
}

func TestValuesFile_NeverFollowsSymbolicLink(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "values")
	f, err := createValuesFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(filepath.Join(dir, "target"), path); err != nil {
		t.Fatal(err)
	}
	if err := f.commit(); !errors.Is(err, fs.ErrExist) {
		t.Errorf("commit() = %v, want %v", err, fs.ErrExist)
	}
	f.close()
	if _, err := createValuesFile(path); !errors.Is(err, fs.ErrExist) {
		t.Errorf("createValuesFile() = %v, want %v", err, fs.ErrExist)
	}
	expectFileCount(t, dir, 1)
}

func TestValuesFile_LeavesNothingAfterWriteError(t *testing.T) {
	dir := t.TempDir()
	f, err := createValuesFile(filepath.Join(dir, "values"))
	if err != nil {
		t.Fatal(err)
	}
	f.add(LostWriteExportRecord{Key: []byte("k")})
	_ = f.temp.Close()
	if err := f.commit(); err == nil {
		t.Error("commit() succeeded, although the file could not be written")
	}
	f.close()
	expectFileCount(t, dir, 0)
}
