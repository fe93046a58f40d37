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

	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/config"
)

const manifestDir = "/etc/kubernetes/manifests"

// A staticPod is a control-plane component that the kubelet runs from a
// kubeadm manifest. The kubelet restarts a process that merely ends, so the Pod
// is stopped by moving its manifest to [config.RepairDir].
type staticPod struct {
	sys OS
	// component is a name such as "etcd" or "kube-apiserver". It is the base name
	// of the manifest file, the Pod's name in the manifest, and the value of the
	// Pod's "component" label.
	component          string
	repairModification configModification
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

func loadStaticPod(sys OS, component string) (*staticPod, error) {
	p := &staticPod{sys: sys, component: component}
	active, activeErr := readFile(sys, p.kubeletManifestPath())
	held, heldErr := readFile(sys, p.movedAsideManifestPath())
	if err := errors.Join(ignoreNotExist(activeErr), ignoreNotExist(heldErr)); err != nil {
		return nil, err
	}
	switch {
	case activeErr != nil && heldErr != nil:
		return nil, fmt.Errorf("%w for %s on this host (%s)", errNoManifest, component, p.kubeletManifestPath())
	case activeErr != nil:
		p.repairModification = configHeld
		p.originalManifest = held
	case heldErr != nil || bytes.Equal(active, held):
		p.repairModification = configOriginal
		p.originalManifest = active
	case isTemporaryManifest(active):
		p.repairModification = configTemporary
		p.originalManifest = held
	default:
		return nil, fmt.Errorf("%w: %s was written or edited after Parallax had moved the original to %s. "+
			"Delete the one that you do not want, and run the command again",
			errConflictingManifest, p.kubeletManifestPath(), p.movedAsideManifestPath())
	}
	return p, nil
}

// podManifestChecksumComment returns the first line of a manifest that Parallax
// writes to run etcd with changed settings. The line holds a checksum of body,
// the rest of the file, which shows whether the file has since been edited. An
// edited manifest must not be discarded.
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

// checkManifestMovable returns an error unless moving the manifest will stop
// the Pod, and Parallax can observe that.
func (p *staticPod) checkManifestMovable(ctx context.Context) error {
	entries, err := listDir(p.sys, manifestDir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		path := filepath.Join(manifestDir, entry.Name())
		if path == p.kubeletManifestPath() && entry.Type()&fs.ModeSymlink != 0 {
			return fmt.Errorf("%s is a symbolic link; replace it with the file that it points to", path)
		}
		// Look for a second manifest of the same Pod, such as a backup copy. The
		// kubelet reads every file that is not hidden, whatever its extension.
		if path == p.kubeletManifestPath() || entry.IsDir() || strings.HasPrefix(entry.Name(), ".") {
			continue
		}
		content, err := readFile(p.sys, path)
		if ignoreNotExist(err) != nil {
			return err
		}
		var other struct{ Metadata struct{ Name string } }
		if yaml.Unmarshal(content, &other) == nil && other.Metadata.Name == p.component {
			return fmt.Errorf("%w: the kubelet would also run %s from %s. Move that file out of %s",
				errConflictingManifest, p.component, path, manifestDir)
		}
	}

	// Require the label "component", by which sandboxIDs finds the Pod. Without
	// it, the Pod would appear to have stopped while it is still running.
	var manifest struct {
		Metadata struct{ Labels map[string]string }
	}
	if yaml.Unmarshal(p.originalManifest, &manifest) != nil || manifest.Metadata.Labels["component"] != p.component {
		return fmt.Errorf("the manifest of %s lacks the label \"component: %[1]s\", which Parallax needs to see "+
			"whether the Pod has stopped. Add the label, which restarts the Pod, or stop it yourself", p.component)
	}
	_, err = p.sandboxIDs(ctx)
	return err
}

// sandboxIDs returns the IDs of the component's Pod sandboxes, one per line.
// Until they are gone, the kubelet may restart the container. They are found by
// the label "component", which kubeadm sets.
func (p *staticPod) sandboxIDs(ctx context.Context) (string, error) {
	ids, err := p.sys.Run(ctx, "crictl", "pods", "-q", "--state", "ready", "--namespace", "kube-system",
		"--label", "component="+p.component)
	if err != nil {
		return "", fmt.Errorf("a working crictl is needed to see whether %s runs: %w", p.component, err)
	}
	return strings.TrimSpace(ids), nil
}

func (p *staticPod) isStopped(ctx context.Context) (bool, error) {
	if p.repairModification != configHeld {
		return false, nil
	}
	ids, err := p.sandboxIDs(ctx)
	return ids == "", err
}

// moveManifestAside removes the manifest from the kubelet's directory.
func (p *staticPod) moveManifestAside() error {
	switch p.repairModification {
	case configHeld:
		return nil
	case configTemporary:
		return p.sys.Remove(p.kubeletManifestPath())
	}
	if err := p.sys.Mkdir(config.RepairDir); err != nil {
		return err
	}
	return p.sys.Rename(p.kubeletManifestPath(), p.movedAsideManifestPath())
}

// restoreManifest puts the original manifest back, in place of any temporary
// one.
func (p *staticPod) restoreManifest() error {
	return p.sys.Rename(p.movedAsideManifestPath(), p.kubeletManifestPath())
}

// awaitEnd waits until the sandboxes of a manifest that has been removed or
// replaced are gone. isOld recognizes their IDs.
//
// A kubelet that has not reached kube-apiserver since it started, as after a
// power loss with a damaged member, neither stops such a Pod nor starts its
// successor. awaitEnd then restarts the kubelet, which forgets the Pod, and
// stops the Pod itself.
func (p *staticPod) awaitEnd(ctx context.Context, isOld func(id string) bool) error {
	var old []string
	var listErr error
	hasEnded := func() (bool, error) {
		// Keep polling after an error, because the state of the Pod is then unknown.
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
		return errors.Join(listErr, fmt.Errorf("the kubelet did not stop %s: %w. Check that it is running: "+
			"systemctl status kubelet", p.component, err))
	}
	return nil
}

func (p *staticPod) forceStop(ctx context.Context, sandboxes []string) error {
	if _, err := p.sys.Run(ctx, "systemctl", "try-restart", "kubelet"); err != nil {
		return err
	}
	for _, sandbox := range sandboxes {
		// Stopping only the sandbox would kill etcd before it has saved its last writes.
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
