package safefile

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func TestReadSecretLine_RejectsOwnFileThatGroupCanRead(t *testing.T) {
	for mode, wantErr := range map[os.FileMode]bool{0o600: false, 0o400: false, 0o640: true, 0o440: true, 0o660: true} {
		path := filepath.Join(t.TempDir(), "password")
		require.NoError(t, errors.Join(os.WriteFile(path, []byte("hunter2"), 0o600), os.Chmod(path, mode)))
		if _, err := ReadSecretLine("password file", path); (err != nil) != wantErr {
			t.Errorf("mode %s: error = %v, want error: %t", mode, err, wantErr)
		}
	}
}

func TestFileAccess_PermissionRules(t *testing.T) {
	for _, tt := range []struct {
		name string
		fileAccess
		wantRead, wantLine bool
	}{
		{"private file", fileAccess{perm: 0o600, isOwner: true, inGroup: true}, true, true},
		{"own file, readable by a foreign group", fileAccess{perm: 0o640, isOwner: true}, false, false},
		{"foreign file, read as root", fileAccess{perm: 0o640}, false, false},
		{"root:parallax, read through the group", fileAccess{perm: 0o640, inGroup: true}, true, true},
		{"Secret with fsGroup", fileAccess{perm: 0o440, inGroup: true, readOnlyMount: true}, true, true},
		{"Secret with fsGroup, as root",
			fileAccess{perm: 0o440, isOwner: true, inGroup: true, readOnlyMount: true}, true, true},
		{"Secret with the default mode", fileAccess{perm: 0o644, inGroup: true, readOnlyMount: true}, false, false},
		{"own file on a volume with fsGroup", fileAccess{perm: 0o660, isOwner: true, inGroup: true}, true, false},
		{"systemd credential", fileAccess{perm: 0o440, groupIsRoot: true, readOnlyMount: true}, true, true},
	} {
		if got := tt.isPrivateToGroup(); got != tt.wantRead {
			t.Errorf("%s: isPrivateToGroup() = %t, want %t", tt.name, got, tt.wantRead)
		}
		if got := tt.isPrivate(); got != tt.wantLine {
			t.Errorf("%s: isPrivate() = %t, want %t", tt.name, got, tt.wantLine)
		}
	}
}

func TestReadSecret_RejectsUnsafeOrInvalidFiles(t *testing.T) {
	dir := t.TempDir()
	createFile := func(name string, mode os.FileMode) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte("hunter2"), 0o600))
		require.NoError(t, os.Chmod(path, mode)) // Chmod is not subject to the umask
		return path
	}
	link := filepath.Join(dir, "link")
	require.NoError(t, os.Symlink(createFile("public", 0o644), link))
	fifo := filepath.Join(dir, "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	for _, tt := range []struct{ path, want string }{
		{createFile("own", 0o600), ""},
		{createFile("kubernetes", 0o440), ""},
		{createFile("fsgroup-volume", 0o660), ""}, // the file has the process's group
		{createFile("writable", 0o602), "is accessible to other users"},
		{createFile("readable", 0o664), "is accessible to other users"},
		{link, "is accessible to other users (-rw-r--r--)"},
		{fifo, "is not a regular file"},
		{dir, "is not a regular file"},
		{filepath.Join(dir, "none"), "no such file"},
	} {
		got, err := ReadSecret("password file", tt.path, 7)
		if tt.want == "" {
			require.NoError(t, err, tt.path)
			assert.Equal(t, "hunter2", string(got), tt.path)
			continue
		}
		require.Error(t, err, tt.path)
		assert.Contains(t, err.Error(), tt.want, tt.path)
		assert.Contains(t, err.Error(), "password file "+tt.path)
		assert.NotContains(t, err.Error(), "hunter2", tt.path)
	}
	t.Run("writable by another group", func(t *testing.T) {
		foreign := createFile("other-group", 0o660)
		if err := os.Chown(foreign, -1, 54321); err != nil {
			testutil.MissingPrerequisite(t, "changing the group of a file requires root: %v", err)
		}
		if _, err := ReadSecret("token file", foreign, 7); err == nil ||
			!strings.Contains(err.Error(), "is accessible to other users") {
			t.Errorf("a file that another group can write was not rejected: %v", err)
		}
	})
	if _, err := ReadSecret("token file", createFile("large", 0o600), 6); err == nil ||
		!strings.Contains(err.Error(), "the file is larger than the limit of 6 bytes") {
		t.Errorf("oversized file: error = %v, want one about the size", err)
	}
}

func TestReadSecretLine_DecodesByteOrderMark(t *testing.T) {
	for content, want := range map[string]string{
		"pé\n":                        "pé",
		"\ufeffpé\r\n":                "pé",
		"\xff\xfep\x00\xe9\x00\n\x00": "pé",
		"\xfe\xff\x00p\x00\xe9":       "pé",
		"'p' \n":                      "'p' ", // etcd allows spaces and quotes in a password
	} {
		got, err := ReadSecretLine("password file", testutil.WriteFile(t, "password", content))
		require.NoError(t, err, "%q", content)
		assert.Equal(t, want, got)
	}
}

func TestReadSecretLine_RejectsOtherEncodings(t *testing.T) {
	for _, content := range []string{"p\xe9\n", "p\x00w\x00"} {
		_, err := ReadSecretLine("password file", testutil.WriteFile(t, "password", content))
		assert.ErrorContains(t, err, "is not UTF-8 text", "%q", content)
	}
}

func TestReadSecret_KeepsRandomBytesThatResembleByteOrderMark(t *testing.T) {
	const key = "\xff\xfe\x01\x02"
	got, err := ReadSecret("hash key", testutil.WriteFile(t, "key", key), len(key))
	require.NoError(t, err)
	assert.Equal(t, key, string(got))
}
