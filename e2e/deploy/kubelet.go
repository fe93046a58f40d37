package main

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
	"github.com/etcd-parallax/parallax/e2e/internal/process"
)

const (
	podSyncInterval = 200 * time.Millisecond
	podStopTimeout  = 90 * time.Second
)

// A fakeKubelet implements the part of the kubelet that kubeadm depends on. It
// runs the node's static Pods as ordinary processes, restarts a Pod when its
// manifest changes, and creates mirror Pods in the API server. A Pod for which
// there is no binary, such as the scheduler, only gets a mirror Pod.
type fakeKubelet struct {
	runner runner
	pods   map[string]*staticPod // keyed by manifest file name
}

// A staticPod is one version of a manifest in staticPodDir.
type staticPod struct {
	manifestHash string
	hasMirrorPod bool             // the API server has a mirror Pod for this version
	process      *process.Process // nil if there is no binary for the container
	object       map[string]any   // the decoded manifest, with mirror Pod annotations
}

// run keeps the Pods in sync with their manifests until ctx is done. It then
// stops the API server, Parallax and etcd, in that order.
func (k *fakeKubelet) run(ctx context.Context) error {
	k.pods = make(map[string]*staticPod)
	ticker := time.NewTicker(podSyncInterval)
	defer ticker.Stop()
	for {
		err := k.syncPods(ctx)
		select {
		case <-ctx.Done():
			for _, file := range []string{"kube-apiserver.yaml", "parallax.yaml", "etcd.yaml"} {
				err = errors.Join(err, k.pods[file].stop())
			}
			return err
		case <-ticker.C:
		}
		if err != nil {
			command.Logf("kubelet: %v", err)
		}
	}
}

// syncPods starts the Pods whose manifests are new or have changed, and creates
// the mirror Pods that are missing.
func (k *fakeKubelet) syncPods(ctx context.Context) error {
	paths, err := filepath.Glob(filepath.Join(staticPodDir, "*.yaml"))
	if err != nil {
		return err
	}
	for _, path := range paths {
		manifest, err := os.ReadFile(path)
		if err != nil {
			continue // the file is being replaced
		}
		file := filepath.Base(path)
		hash := fmt.Sprintf("%x", sha256.Sum256(manifest))

		if old := k.pods[file]; old == nil || old.manifestHash != hash {
			if err := old.stop(); err != nil {
				return err
			}
			k.pods[file], err = k.startPod(ctx, manifest, hash)
			if err != nil {
				return fmt.Errorf("%s: %w", file, err)
			}
		}

		// The API server may not be running yet, so a failure is simply
		// retried in the next sync.
		if pod := k.pods[file]; !pod.hasMirrorPod {
			pod.hasMirrorPod = k.recreateMirrorPod(ctx, pod) == nil
		}
	}
	return nil
}

// stop terminates the Pod's process. It does nothing if p is nil or has no
// process.
func (p *staticPod) stop() error {
	if p == nil || p.process == nil {
		return nil
	}
	return p.process.Terminate(podStopTimeout)
}

// startPod starts the first container of a Pod manifest as a process. If the
// container drops all Linux capabilities, the process runs without them too.
func (k *fakeKubelet) startPod(ctx context.Context, manifest []byte, hash string) (*staticPod, error) {
	podJSON, err := k.runner.output(ctx, manifest, "kubectl", "annotate", "--local", "--filename=-", "--output=json",
		"kubernetes.io/config.hash="+hash, "kubernetes.io/config.mirror="+hash)
	if err != nil {
		return nil, err
	}
	var parsed struct {
		Spec struct {
			Containers []struct {
				Name            string
				Command, Args   []string
				SecurityContext struct{ Capabilities struct{ Drop []string } }
			}
		}
	}
	pod := &staticPod{manifestHash: hash}
	if err := errors.Join(json.Unmarshal(podJSON, &parsed), json.Unmarshal(podJSON, &pod.object)); err != nil {
		return nil, err
	}

	container := parsed.Spec.Containers[0]
	binaryPath := k.runner.binaries[container.Name]
	if binaryPath == "" {
		return pod, nil
	}

	if container.Name == "parallax" {
		container.Args, err = mountPodFiles(podJSON)
		if err != nil {
			return nil, err
		}
	}

	// The local binary replaces the first word of the command, if there is one.
	commandArgs := container.Command[min(1, len(container.Command)):]
	args := slices.Concat([]string{binaryPath}, commandArgs, container.Args)
	if slices.Contains(container.SecurityContext.Capabilities.Drop, "ALL") {
		args = append([]string{"setpriv", "--bounding-set=-all", "--inh-caps=-all"}, args...)
	}

	log, err := os.OpenFile(logPath(container.Name), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	pod.process, err = process.Start(process.Spec{Path: args[0], Args: args[1:], Stdout: log, Stderr: log})
	return pod, err
}

// mountPodFiles mounts the volumes of a Pod in a new directory, and returns the
// container's arguments with every path moved into that directory. As in a real
// container, the process can then open only the files that the Pod mounts, and
// does not see a file that replaces one of them on the node.
func mountPodFiles(podJSON []byte) (args []string, err error) {
	var pod struct{ Spec podSpec }
	if err := json.Unmarshal(podJSON, &pod); err != nil {
		return nil, err
	}
	root, err := os.MkdirTemp("/var/lib", "pod")
	if err != nil {
		return nil, err
	}
	for _, arg := range pod.Spec.Containers[0].Args {
		args = append(args, strings.Replace(arg, "=/", "="+root+"/", 1))
	}
	return args, mountVolumes(pod.Spec, root)
}

// recreateMirrorPod replaces the mirror Pod of pod and marks it as ready.
// During an upgrade, kubeadm waits for the mirror Pod's hash annotation to
// change.
func (k *fakeKubelet) recreateMirrorPod(ctx context.Context, pod *staticPod) error {
	// An earlier attempt may have appended the node name already.
	metadata := pod.object["metadata"].(map[string]any)
	name := strings.TrimSuffix(fmt.Sprint(metadata["name"]), "-"+nodeName) + "-" + nodeName
	metadata["name"] = name
	pod.object["spec"].(map[string]any)["nodeName"] = nodeName
	manifest, err := json.Marshal(pod.object)
	if err != nil {
		return err
	}

	err = k.runner.run(ctx, "kubectl", "delete", "pod", name, "--namespace=kube-system",
		"--ignore-not-found", "--force", "--grace-period=0")
	if err != nil {
		return err
	}
	if err := k.runner.createObject(ctx, manifest); err != nil {
		return err
	}
	return k.runner.run(ctx, "kubectl", "patch", "pod", name, "--namespace=kube-system", "--subresource=status",
		`--patch={"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}`)
}
