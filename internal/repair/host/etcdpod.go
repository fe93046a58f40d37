package host

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/launch"
)

const (
	// podStartDelay is how long the kubelet may take to start a static Pod. It
	// can take 20 seconds to notice the manifest.
	podStartDelay = 90 * time.Second

	// unlimitedProbeFailures is a failureThreshold high enough to disable the startup probe. A
	// learner never passes the probe, so the kubelet would otherwise kill it every four minutes.
	unlimitedProbeFailures = 1_000_000
)

// An etcdPod is the [service] for kubeadm's static Pod. Both embedded structs have a configState.
// newEtcdPod copies the value from staticPod to etcdConfig, and neither changes afterward.
type etcdPod struct {
	*staticPod
	etcdConfig
	manifest       launch.Pod
	containerIndex int // the index of etcd's container
}

// newEtcdPod reads etcd's settings from the original manifest of pod.
func newEtcdPod(pod *staticPod) (service, error) {
	manifest, err := launch.ParsePod(pod.originalManifest)
	if err != nil {
		return nil, fmt.Errorf("failed to parse etcd's manifest: %w", err)
	}

	p := &etcdPod{staticPod: pod, manifest: manifest}
	p.containerIndex = slices.IndexFunc(manifest.Spec.Containers, func(c launch.Container) bool {
		return c.Name == "etcd"
	})
	if p.containerIndex < 0 {
		return nil, fmt.Errorf("%s has no container named etcd", pod.kubeletManifestPath())
	}

	c := p.manifest.Spec.Containers[p.containerIndex]
	s := c.Process().EtcdSettings()
	p.etcdConfig = etcdConfig{
		configState: pod.configState, settings: s,
		dataDir: p.hostPath(s["data-dir"]), walDir: p.hostPath(s["wal-dir"]),
	}
	if s["wal-dir"] != "" && p.walDir == "" {
		// The WAL is out of reach, so the data can be neither identified nor moved as a whole. An
		// unknown dataDir makes loadEtcd refuse the host.
		p.dataDir = ""
	}

	// A repair changes settings by adding flags. A wrapper may not pass them on, and etcd ignores
	// them if it has a configuration file.
	if len(c.Command) == 0 || filepath.Base(c.Command[0]) != "etcd" || s["config-file"] != "" {
		return nil, fmt.Errorf("%w: the manifest uses a wrapper or a configuration file", ErrUnsupported)
	}
	return p, nil
}

// hostPath converts a path in etcd's container to the path on the host. It returns "" if the path
// is relative, is not in a hostPath volume, or depends on a $(VARIABLE) whose value is unknown.
func (p *etcdPod) hostPath(path string) (result string) {
	if !filepath.IsAbs(path) || strings.Contains(path, "$(") {
		return ""
	}

	// Mounts can be nested, and the innermost mount wins, even if it is not a hostPath volume.
	longestMatch := 0
	for _, mount := range p.manifest.Spec.Containers[p.containerIndex].VolumeMounts {
		rest, err := filepath.Rel(mount.MountPath, path)
		if err != nil || !filepath.IsLocal(rest) || len(mount.MountPath) < longestMatch {
			continue
		}
		result = ""
		longestMatch = len(mount.MountPath)
		for _, volume := range p.manifest.Spec.Volumes {
			if volume.Name == mount.Name && volume.HostPath.Path != "" && mount.SubPathExpr == "" {
				result = filepath.Join(volume.HostPath.Path, mount.SubPath, rest)
			}
		}
	}
	return result
}

func (p *etcdPod) config() *etcdConfig { return &p.etcdConfig }

// atomicWriteTempPath returns where a file is written before it is renamed into place.
func (p *etcdPod) atomicWriteTempPath() string { return p.movedAsideManifestPath() + ".tmp" }

func (p *etcdPod) checkControl(ctx context.Context, _ *dataDirInventory) error {
	return p.checkManifestMovable(ctx)
}

// saveEndpoints records the other members' client URLs in [config.RepairEndpointsFile]. It ignores
// errors, because without the file the operator only has to pass --endpoints.
func (p *etcdPod) saveEndpoints(urls []string) {
	_ = replaceFile(p.sys, config.RepairEndpointsFile, p.atomicWriteTempPath(), strings.Join(urls, ",")+"\n", nil)
}

func (p *etcdPod) start(_ context.Context, overrides etcdSettings) error {
	if len(overrides) == 0 {
		return p.restoreManifest()
	}

	manifest, err := p.temporaryManifest(overrides)
	if err != nil {
		return err
	}
	original, err := p.sys.Stat(p.movedAsideManifestPath())
	if err != nil {
		return err
	}

	// The temporary file is outside the kubelet's directory, so that the kubelet never reads a
	// partial manifest.
	return replaceFile(p.sys, p.kubeletManifestPath(), p.atomicWriteTempPath(), manifest, original)
}

// temporaryManifest returns the manifest with which etcd runs during a repair:
// a copy of the original with the given settings changed, and with no effective
// time limit on the startup probe.
func (p *etcdPod) temporaryManifest(changed etcdSettings) (string, error) {
	// Edit a generic map, because launch.Pod would drop all the fields that it does not declare.
	var pod map[string]any
	if err := launch.UnmarshalYAML11(p.originalManifest, &pod); err != nil {
		return "", err
	}

	spec, _ := pod["spec"].(map[string]any)
	containers, _ := spec["containers"].([]any)
	var container map[string]any
	if p.containerIndex < len(containers) {
		container, _ = containers[p.containerIndex].(map[string]any)
	}
	if container == nil {
		return "", fmt.Errorf("cannot edit the etcd container in %s", p.kubeletManifestPath())
	}

	// Merge args into command, and replace the changed flags.
	var command []string
	c := p.manifest.Spec.Containers[p.containerIndex]
	for args := slices.Concat(c.Command, c.Args); len(args) > 0; {
		name, _, numArgs := launch.ParseFlag(args)
		if _, isChanged := changed[name]; !isChanged {
			command = append(command, args[:numArgs]...)
		}
		args = args[numArgs:]
	}
	container["command"] = append(command, changed.commandLineArgs()...)
	delete(container, "args")

	// etcd refuses to start if a setting is both a flag and an environment variable.
	if env, ok := container["env"].([]any); ok {
		container["env"] = slices.DeleteFunc(env, func(entry any) bool {
			variable, _ := entry.(map[string]any)
			return slices.ContainsFunc(changed.flagNames(), func(name string) bool {
				return variable["name"] == envVarForFlag(name)
			})
		})
	}

	if probe, ok := container["startupProbe"].(map[string]any); ok {
		probe["failureThreshold"] = unlimitedProbeFailures
	}

	body, err := yaml.Marshal(pod)
	return podManifestChecksumComment(body) + "\n" + string(body), err
}

func (p *etcdPod) startDelay() time.Duration { return podStartDelay }

func (p *etcdPod) restore(ctx context.Context) error {
	if p.staticPod.configState == configTemporary {
		// The kubelet will replace the Pod, and the new Pod has the same label. Note the old
		// sandboxes and wait for them to stop, so that the caller does not mistake the old etcd for
		// the restarted one.
		before, err := p.sandboxIDs(ctx)
		if err != nil {
			return err
		}
		if err := p.restoreManifest(); err != nil {
			return err
		}
		if err := p.awaitEnd(ctx, func(id string) bool { return strings.Contains(before, id) }); err != nil {
			return err
		}
	}
	return removeFilesAndEmptyDir(p.sys, config.RepairDir, p.atomicWriteTempPath(), config.RepairEndpointsFile)
}
