package lostwrites

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRequireNewFile_RefusesDanglingSymbolicLink(t *testing.T) {
	path := filepath.Join(t.TempDir(), "values")
	require.NoError(t, os.Symlink(path+".target", path))
	if err := requireNewFile(path); !errors.Is(err, fs.ErrExist) {
		t.Errorf("requireNewFile() = %v, want %v", err, fs.ErrExist)
	}
}
