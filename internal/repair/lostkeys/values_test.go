package lostkeys

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

func TestRequireNewFile_RefusesDanglingSymbolicLink(t *testing.T) {
	path := filepath.Join(t.TempDir(), "values")
	if err := os.Symlink(path+".target", path); err != nil {
		t.Fatal(err)
	}
	if err := requireNewFile(path); !errors.Is(err, fs.ErrExist) {
		t.Errorf("requireNewFile() = %v, want %v", err, fs.ErrExist)
	}
}
