package host

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/launch"
)

const manifestDir = "/etc/kubernetes/manifests"

// A staticPod is a control-plane component that the kubelet runs from a kubeadm manifest. The
// kubelet would restart a process that we killed, so the Pod is stopped by moving its manifest to
// [config.RepairDir].
type staticPod struct {
	sys OS
	// component is a name such as "etcd" or "kube-apiserver". It is the base name
	// of the manifest file, the Pod's name in the manifest, and the value of the
	// Pod's "component" label.
	component   string
	configState configState
	// originalManifest is the content of the unmodified manifest, whether that
	// file is at kubeletManifestPath or at movedAsideManifestPath.
	originalManifest []byte
}

var (
	errNoManifest          = errors.New("there is no kubeadm manifest")
	errConflictingManifest = errors.New("found two manifests for the same Pod")
)

// kubeletManifestPath is where the kubelet reads the manifest.
func (p *staticPod) kubeletManifestPath() string {
	return filepath.Join(manifestDir, p.component+".yaml")
}

// movedAsideManifestPath is where the original manifest is kept, outside the
// kubelet's directory, while the Pod is stopped or runs from a temporary
// manifest.
func (p *staticPod) movedAsideManifestPath() string {
	return filepath.Join(config.RepairDir, p.component+".yaml")
}

// loadStaticPod reads the component's manifest from the kubelet's directory and from
// [config.RepairDir], and infers from the two files how far a repair has come. The error wraps
// errNoManifest if neither file exists.
func loadStaticPod(sys OS, component string) (*staticPod, error) {
	p := &staticPod{sys: sys, component: component}
	active, activeErr := readFile(sys, p.kubeletManifestPath())
	held, heldErr := readFile(sys, p.movedAsideManifestPath())
	if err := errors.Join(ignoreNotExist(activeErr), ignoreNotExist(heldErr)); err != nil {
		return nil, err
	}

	// From here on, an error means that the file does not exist.
	switch {
	case activeErr != nil && heldErr != nil:
		return nil, fmt.Errorf("%w for %s on this host (%s)", errNoManifest, component, p.kubeletManifestPath())
	case activeErr != nil:
		p.configState = configHeld
		p.originalManifest = held
	case heldErr != nil || bytes.Equal(active, held):
		// Two identical files are no conflict, because nothing is lost if one replaces the other.
		p.configState = configOriginal
		p.originalManifest = active
	case isTemporaryManifest(active):
		p.configState = configTemporary
		p.originalManifest = held
	default:
		// An operator or "kubeadm upgrade" wrote the manifest during the repair. Restoring the
		// original would silently discard that change.
		return nil, fmt.Errorf("%w: %s was written or edited after Parallax had moved the original to %s. "+
			"Delete the one that you do not want, and run the command again",
			errConflictingManifest, p.kubeletManifestPath(), p.movedAsideManifestPath())
	}
	return p, nil
}

// podManifestChecksumComment returns the first line of a temporary manifest whose remaining content
// is body. The checksum in the line shows whether someone has edited the file since, in which case
// Parallax must not discard it.
func podManifestChecksumComment(body []byte) string {
	return fmt.Sprintf(`# Temporary copy; "parallax repair rejoin" restores the original. %.8x`,
		sha256.Sum256(body))
}

// isTemporaryManifest reports whether content is a manifest that Parallax wrote
// to run etcd with changed settings, and that has not been edited since.
func isTemporaryManifest(content []byte) bool {
	header, body, _ := bytes.Cut(content, []byte("\n"))
	return string(header) == podManifestChecksumComment(body)
}

// checkManifestMovable checks that moving the manifest will stop the Pod, and that Parallax will be
// able to see when the Pod has stopped.
func (p *staticPod) checkManifestMovable(ctx context.Context) error {
	entries, err := listDir(p.sys, manifestDir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		path := filepath.Join(manifestDir, entry.Name())

		// A relative link could dangle once it has been moved to another directory.
		if path == p.kubeletManifestPath() && entry.Type()&fs.ModeSymlink != 0 {
			return fmt.Errorf("%s is a symbolic link; replace it with the file that it points to", path)
		}

		// Look for a second manifest of the same Pod, such as etcd.yaml.bak, which would keep the
		// Pod running. The kubelet reads every file that is not hidden, whatever its extension.
		if path == p.kubeletManifestPath() || entry.IsDir() || strings.HasPrefix(entry.Name(), ".") {
			continue
		}
		content, err := readFile(p.sys, path)
		if ignoreNotExist(err) != nil {
			return err
		}
		other, _ := launch.ParsePod(content) // an error elsewhere in the file leaves the metadata intact
		if other.Metadata.Name == p.component {
			return fmt.Errorf("%w: the kubelet would also run %s from %s. Move that file out of %s",
				errConflictingManifest, p.component, path, manifestDir)
		}
		// sandboxIDs could not tell the two Pods apart, and would have both stopped.
		if other.Metadata.Labels["component"] == p.component {
			return fmt.Errorf("%w: %s also has the label \"component: %s\", by which Parallax finds the Pod to stop",
				ErrUnsupported, path, p.component)
		}
	}

	// Require the label "component", by which sandboxIDs finds the Pod. Without
	// it, the Pod would appear to have stopped while it is still running.
	manifest, err := launch.ParsePod(p.originalManifest)
	if err != nil || manifest.Metadata.Labels["component"] != p.component {
		return fmt.Errorf("the manifest of %s lacks the label \"component: %[1]s\", which Parallax needs to "+
			"see whether the Pod has stopped. Add the label, which restarts the Pod, or stop the "+
			"Pod yourself", p.component)
	}

	// Find out whether crictl works before anything has been changed.
	_, err = p.sandboxIDs(ctx)
	return err
}

// sandboxIDs returns the IDs of the component's running Pod sandboxes, one per line. Looking at
// containers would not be enough, because the kubelet may restart a container until its sandbox has
// stopped.
func (p *staticPod) sandboxIDs(ctx context.Context) (string, error) {
	ids, err := p.sys.Run(ctx, "crictl", "pods", "-q", "--state", "ready", "--namespace", "kube-system",
		"--label", "component="+p.component)
	if err != nil {
		return "", fmt.Errorf("a working crictl is needed to see whether %s runs: %w", p.component, err)
	}
	return strings.TrimSpace(ids), nil
}

func (p *staticPod) isHeldAndDown(ctx context.Context) (bool, error) {
	if p.configState != configHeld {
		return false, nil
	}
	ids, err := p.sandboxIDs(ctx)
	return ids == "", err
}

// moveManifestAside removes the manifest from the kubelet's directory.
func (p *staticPod) moveManifestAside() error {
	switch p.configState {
	case configHeld:
		return nil
	case configTemporary:
		// The original is already in RepairDir, and a rename would overwrite it.
		return p.sys.Remove(p.kubeletManifestPath())
	}

	if err := p.sys.Mkdir(config.RepairDir); err != nil {
		return err
	}
	return p.sys.Rename(p.kubeletManifestPath(), p.movedAsideManifestPath())
}

// restoreManifest moves the original manifest back, atomically replacing any temporary manifest.
func (p *staticPod) restoreManifest() error {
	return p.sys.Rename(p.movedAsideManifestPath(), p.kubeletManifestPath())
}

// awaitEnd waits for the Pod to stop after its manifest has been removed or replaced. isOld reports
// whether a sandbox ID belongs to that Pod rather than to its successor.
//
// A kubelet that has not reached kube-apiserver since it started neither stops the old Pod nor
// starts the new one. This happens, for example, after a power loss that damaged the member.
// awaitEnd therefore falls back to forceStop after stopTimeout.
func (p *staticPod) awaitEnd(ctx context.Context, isOld func(id string) bool) error {
	var old []string
	var listErr error
	hasEnded := func() (bool, error) {
		// A failure of crictl does not show that the Pod has stopped, so keep polling.
		var ids string
		ids, listErr = p.sandboxIDs(ctx)
		old = slices.DeleteFunc(strings.Fields(ids), func(id string) bool { return !isOld(id) })
		return listErr == nil && len(old) == 0, nil
	}

	err := poll(ctx, stopTimeout, hasEnded)
	if errors.Is(err, errTimeout) && listErr == nil {
		if err = p.forceStop(ctx, old); err == nil {
			err = poll(ctx, stopTimeout, hasEnded)
		}
	}
	if err != nil {
		return errors.Join(listErr, fmt.Errorf("the kubelet did not stop %s: %w. Check that the kubelet is "+
			"running: systemctl status kubelet", p.component, err))
	}
	return nil
}

// forceStop restarts the kubelet so that it forgets the Pod, and then stops the given sandboxes
// directly through the container runtime.
func (p *staticPod) forceStop(ctx context.Context, sandboxes []string) error {
	if _, err := p.sys.Run(ctx, "systemctl", "try-restart", "kubelet"); err != nil {
		return err
	}
	for _, sandbox := range sandboxes {
		// Stop the containers gracefully first. Stopping the sandbox ("stopp") would kill etcd
		// before it has committed its last writes to the database.
		containers, err := p.sys.Run(ctx, "crictl", "ps", "-q", "--pod", sandbox)
		if err != nil {
			return err
		}
		for container := range strings.FieldsSeq(containers) {
			if _, err := p.sys.Run(ctx, "crictl", "stop", "--timeout", "30", container); err != nil {
				return err
			}
		}
		if _, err := p.sys.Run(ctx, "crictl", "stopp", sandbox); err != nil {
			return err
		}
	}
	return nil
}

func (p *staticPod) stop(ctx context.Context) error {
	if err := p.moveManifestAside(); err != nil {
		return err
	}
	return p.awaitEnd(ctx, func(string) bool { return true })
}

func (p *staticPod) logCommand() string {
	return fmt.Sprintf("tail /var/log/pods/kube-system_%s-*/*/*.log; journalctl -u kubelet -n 20", p.component)
}
