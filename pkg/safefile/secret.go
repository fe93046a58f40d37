package safefile

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"unicode/utf8"

	"golang.org/x/sys/unix"
)

// ReadSecret returns the content of a regular file of at most maxSize bytes, following symbolic
// links. kind describes the file in errors, as in "password file".
//
// ReadSecret rejects a file that is accessible to all users, or to a group that this process does
// not belong to, except that root's group may read it. The process's own groups are accepted
// because, in a Pod with an fsGroup, the kubelet changes the files that Parallax created on a
// volume to mode 0660.
//
// Errors include the path but never the content (the confidentiality guarantee in
// docs/design/guarantees.md).
func ReadSecret(kind, path string, maxSize int) ([]byte, error) {
	return readChecked(kind, path, maxSize, Read, fileAccess.isPrivateToGroup)
}

// ReadSecretLine returns the content of a one-line file, such as a password, without the line
// ending. The file must be text (see [ReadText]), and must not be empty or larger than 4 KiB.
//
// ReadSecretLine is stricter than [ReadSecret], because the file was created by a person whose
// groups may have other members: if the process owns the file, the group must have no access. Files
// on a read-only mount are exempt, since the kubelet sets a Secret to mode 0440 when the Pod has an
// fsGroup.
func ReadSecretLine(kind, path string) (string, error) {
	const maxSize = 4 << 10
	content, err := readChecked(kind, path, maxSize, ReadText, fileAccess.isPrivate)
	line := strings.TrimRight(string(content), "\r\n")
	switch {
	case err != nil:
		return "", err
	case line == "":
		return "", fmt.Errorf("%s %s is empty", kind, path)
	case !utf8.ValidString(line) || strings.Contains(line, "\x00"):
		return "", fmt.Errorf("%s %s is not UTF-8 text; save it as UTF-8", kind, path)
	}
	return line, nil
}

// readChecked uses read to read a regular file whose permissions satisfy isAcceptable.
func readChecked(
	kind, path string, maxSize int,
	read func(string, int) ([]byte, fs.FileInfo, error), isAcceptable func(fileAccess) bool,
) ([]byte, error) {
	content, info, err := read(path, maxSize)

	// info can be set even if the read failed, as for a directory. Check it before err, because it
	// gives the more useful message.
	switch {
	case info != nil && !info.Mode().IsRegular():
		return nil, fmt.Errorf("%s %s is not a regular file; check the path", kind, path)
	case info != nil && !isAcceptable(accessOf(path, info)):
		// Another service may depend on the file's owner and mode, so do not advise changing them.
		return nil, fmt.Errorf("%s %s is accessible to other users (%s); use a private file, such as a copy made "+
			"with \"install -m 600\", or a Kubernetes Secret mounted with defaultMode 0400 (and with fsGroup, "+
			"unless the container runs as root)", kind, path, info.Mode().Perm())
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("cannot read %s %s: %w; use a private file of the user that runs Parallax (UID %d)",
			kind, path, err, os.Geteuid())
	case err != nil:
		return nil, fmt.Errorf("cannot read %s %s: %w", kind, path, err)
	}
	return content, nil
}

// Masks for the permission bits of a file.
const (
	groupRead   fs.FileMode = 0o040
	groupAccess fs.FileMode = 0o070
	otherAccess fs.FileMode = 0o007
)

// fileAccess describes a file's permissions in relation to this process.
type fileAccess struct {
	perm          fs.FileMode
	isOwner       bool // the process's user owns the file
	inGroup       bool // the process belongs to the file's group
	groupIsRoot   bool
	readOnlyMount bool
}

func accessOf(path string, info fs.FileInfo) fileAccess {
	stat := info.Sys().(*syscall.Stat_t)
	groups, _ := os.Getgroups() // on an error, only the effective group is trusted
	return fileAccess{
		perm:          info.Mode().Perm(),
		isOwner:       int(stat.Uid) == os.Geteuid(),
		inGroup:       int(stat.Gid) == os.Getegid() || slices.Contains(groups, int(stat.Gid)),
		groupIsRoot:   stat.Gid == 0,
		readOnlyMount: errors.Is(unix.Access(path, unix.W_OK), unix.EROFS),
	}
}

// isPrivateToGroup reports whether only the file's owner and a trusted group
// have access to it.
func (a fileAccess) isPrivateToGroup() bool {
	if a.perm&otherAccess != 0 {
		return false
	}

	// systemd grants a service access to a root:root credential with an ACL,
	// and stat reports the ACL's mask as the group's read permission.
	isCredential := a.groupIsRoot && a.perm&groupAccess == groupRead
	return a.perm&groupAccess == 0 || a.inGroup || isCredential
}

// isPrivate is like isPrivateToGroup, but rejects all group access if the process owns the file and
// the mount is writable. The owner does not need the group's permissions, and can remove them.
func (a fileAccess) isPrivate() bool {
	if a.perm&groupAccess != 0 && a.isOwner && !a.readOnlyMount {
		return false
	}
	return a.isPrivateToGroup()
}
