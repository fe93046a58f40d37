package listen

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// The owner of the directory can replace the socket between bind and chmod.
func TestChmodSocket_FollowsNoLink(t *testing.T) {
	for linkName, link := range map[string]func(string, string) error{"symbolic": os.Symlink, "hard": os.Link} {
		for targetName, fileType := range map[string]uint32{"file": syscall.S_IFREG, "socket": syscall.S_IFSOCK} {
			t.Run(linkName+" link to a "+targetName, func(t *testing.T) {
				path, target := tempSocketPath(t), tempSocketPath(t)
				require.NoError(t, errors.Join(syscall.Mknod(target, fileType|0o600, 0), link(target, path)))

				err := chmodSocket(path, 0o666)
				if got := fileMode(t, target).Perm(); got != 0o600 {
					t.Errorf("the target's mode has changed to %o", got)
				}
				checkErrorContains(t, "chmodSocket", err, "choose a directory")
			})
		}
	}
}
