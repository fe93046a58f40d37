package host

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// commandTimeout limits each external command. It exceeds the 90 seconds that
// systemd allows a unit for stopping.
const commandTimeout = 3 * time.Minute

// LocalOS implements [OS] for this machine. The zero value is ready to use.
type LocalOS struct {
	// RootDir is prepended to all paths. It is empty except in tests.
	RootDir string
}

func (l LocalOS) pathUnderRoot(path string) string { return filepath.Join(l.RootDir, path) }

// Run implements [OS].
func (LocalOS) Run(ctx context.Context, program string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.WaitDelay = time.Second // don't hang if a child process keeps the output pipes open
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()

	if err != nil {
		if message := strings.Join(strings.Fields(stderr.String()), " "); message != "" {
			err = fmt.Errorf("%w: %s", err, escape.Text(message))
		}
		return "", fmt.Errorf("failed to run \"%s %s\": %w", program, strings.Join(args, " "), err)
	}
	return string(stdout), nil
}

// MountPointsIn implements [OS]. It reads the kernel's table of mounts, because a bind mount from
// the same disk cannot be recognized by its device number.
func (l LocalOS) MountPointsIn(dir string) (mountPoints []string, err error) {
	// The table holds paths without symbolic links.
	resolved, err := filepath.EvalSymlinks(l.pathUnderRoot(dir))
	if err != nil {
		return nil, err
	}
	mounts, err := procfs.GetMounts()
	if err != nil {
		// Don't wrap err, or a missing /proc would look like a missing dir.
		return nil, errors.New("cannot read the mounts of this host: " + err.Error())
	}

	unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)
	for _, mount := range mounts {
		if rest, ok := strings.CutPrefix(unescape.Replace(mount.MountPoint)+"/", resolved+"/"); ok {
			mountPoints = append(mountPoints, filepath.Join(dir, rest))
		}
	}
	return mountPoints, nil
}

// Get implements [OS]. Like the kubelet's probes, it sends no credentials and does not verify the
// server's certificate. Instead, [trust.DialLocal] checks who owns a loopback listener. Get follows
// no redirects, times out after 10 seconds, and returns at most 16 MiB.
func (LocalOS) Get(ctx context.Context, url string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}

	transport := &http.Transport{
		DialContext:       trust.DialLocal,
		TLSClientConfig:   &tls.Config{InsecureSkipVerify: true},
		DisableKeepAlives: true,
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	// Status 403 does not count. A starting kube-apiserver returns it until it has loaded its roles.
	if response.StatusCode == http.StatusUnauthorized {
		return nil, fmt.Errorf("%s %w", url, ErrNeedsCredentials)
	}
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s returned HTTP status %d", url, response.StatusCode)
	}
	const maxBodySize = 16 << 20
	return io.ReadAll(io.LimitReader(response.Body, maxBodySize))
}

// Stat implements [OS].
func (l LocalOS) Stat(path string) (fs.FileInfo, error) { return os.Stat(l.pathUnderRoot(path)) }

// ReadDir implements [OS].
func (l LocalOS) ReadDir(path string) ([]fs.DirEntry, error) {
	return os.ReadDir(l.pathUnderRoot(path))
}

// Open implements [OS].
func (l LocalOS) Open(path string) (*os.File, error) { return os.Open(l.pathUnderRoot(path)) }

// WriteFile implements [OS].
func (l LocalOS) WriteFile(path string, content io.Reader, like fs.FileInfo) error {
	// Remove an existing file instead of truncating it. If the file is a link,
	// truncating it would destroy the content of the link's target.
	if err := os.Remove(l.pathUnderRoot(path)); ignoreNotExist(err) != nil {
		return err
	}

	// Keep the file private until it has its final owner and mode.
	f, err := os.OpenFile(l.pathUnderRoot(path), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := io.Copy(f, content); err != nil {
		return err
	}
	return errors.Join(setAttributes(f, like), f.Sync(), l.syncParent(path))
}

// Mkdir implements [OS]. The umask does not apply.
func (l LocalOS) Mkdir(path string) error {
	const mode = 0o755
	if err := os.Mkdir(l.pathUnderRoot(path), mode); errors.Is(err, fs.ErrExist) {
		return nil
	} else if err != nil {
		return err
	}
	return errors.Join(os.Chmod(l.pathUnderRoot(path), mode), l.syncParent(path))
}

// Rename implements [OS].
func (l LocalOS) Rename(from, to string) error {
	if err := os.Rename(l.pathUnderRoot(from), l.pathUnderRoot(to)); err != nil {
		return err
	}
	return errors.Join(l.syncParent(to), l.syncParent(from))
}

// Remove implements [OS].
func (l LocalOS) Remove(path string) error {
	if err := os.Remove(l.pathUnderRoot(path)); err != nil {
		return ignoreNotExist(err)
	}
	return l.syncParent(path)
}

// syncParent syncs the directory that contains path, which makes a creation, rename or removal
// durable.
func (l LocalOS) syncParent(path string) error {
	dir, err := l.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Sync()
}

// setAttributes gives f the mode and owner of like, or mode 0644 if like is
// nil. The umask does not apply.
func setAttributes(f *os.File, like fs.FileInfo) error {
	if like == nil {
		return f.Chmod(0o644)
	}
	owner := like.Sys().(*syscall.Stat_t)
	return errors.Join(f.Chown(int(owner.Uid), int(owner.Gid)), f.Chmod(like.Mode().Perm()))
}
