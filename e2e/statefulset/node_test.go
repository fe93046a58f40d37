package statefulset

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/process"
)

const (
	syncInterval   = 250 * time.Millisecond
	restartBackoff = 2 * time.Second
	gracePeriod    = 30 * time.Second
)

// entrypoints maps the images that can be pulled to their default commands.
var entrypoints = map[string]string{"etcd": "etcd", "scripted-etcd": "entrypoint", "busybox": "sh"}

// The following types hold the fields of Kubernetes objects that a node uses.
type (
	metadata struct{ Name, UID, DeletionTimestamp string }

	pod struct {
		Metadata metadata
		Spec     struct {
			NodeName   string
			Containers []containerSpec
			Volumes    []struct {
				Name                  string
				PersistentVolumeClaim struct{ ClaimName string }
			}
		}
		Status struct {
			Conditions []struct{ Type, Status string }
		}
	}

	containerSpec struct {
		Image         string
		Command, Args []string
		Env           []struct {
			Name, Value string
			ValueFrom   struct{ FieldRef struct{ FieldPath string } }
		}
		VolumeMounts []struct{ Name, MountPath string }
		Lifecycle    struct {
			PreStop struct{ Exec struct{ Command []string } }
		}
	}

	claim struct {
		Metadata metadata
		Spec     struct{ VolumeName string }
	}

	volume struct {
		Metadata metadata
		Spec     struct {
			PersistentVolumeReclaimPolicy string
			ClaimRef                      struct{ Namespace string }
		}
		Status struct{ Phase string }
	}
)

// A container is the process of a Pod.
type container struct {
	*process.Process
	image     string
	startedAt time.Time
}

// A node simulates the scheduler, the volume provisioner and the kubelet for
// the Pods of one namespace. Volumes are directories, and have the reclaim
// policy Delete. A Pod is ready while its only container is running.
type node struct {
	api       *controlPlane
	namespace string
	dir       string
	binDir    string            // the containers' /usr/local/bin
	podIPs    map[string]string // by Pod name

	mu         sync.Mutex
	containers map[string]*container // by Pod name
	numStarts  map[string]int        // by Pod name
	volumes    map[string]string     // the directories of bound claims, by claim name
}

// start runs the node until the test ends.
func (n *node) start(t *testing.T) {
	t.Helper()
	n.containers = map[string]*container{}
	n.numStarts = map[string]int{}
	ctx := t.Context()
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; harness.Sleep(ctx, syncInterval) {
			// Errors are usually conflicts with a controller, and are retried.
			if err := n.sync(ctx); err != nil && ctx.Err() == nil {
				t.Logf("node: %.200v", err)
			}
		}
	})
	t.Cleanup(func() {
		wg.Wait()
		for _, c := range n.containers {
			must(t, c.Kill())
		}
	})
}

func (n *node) path(resource string) string {
	return "/api/v1/namespaces/" + n.namespace + "/" + resource
}

func (n *node) podDir(name string) string { return filepath.Join(n.dir, "pods", n.namespace, name) }

func (n *node) volumeDir(name string) string { return filepath.Join(n.dir, "volumes", name) }

func (n *node) sync(ctx context.Context) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	var pods struct{ Items []pod }
	if err := n.api.send(ctx, http.MethodGet, n.path("pods"), nil, &pods); err != nil {
		return err
	}
	if err := errors.Join(n.provisionVolumes(ctx), n.reclaimVolumes(ctx)); err != nil {
		return err
	}
	var errs []error
	for _, p := range pods.Items {
		errs = append(errs, n.syncPod(ctx, p))
	}
	return errors.Join(errs...)
}

// provisionVolumes creates a volume for each claim that has none. The caller
// must hold n.mu.
func (n *node) provisionVolumes(ctx context.Context) error {
	var claims struct{ Items []claim }
	if err := n.api.send(ctx, http.MethodGet, n.path("persistentvolumeclaims"), nil, &claims); err != nil {
		return err
	}
	n.volumes = map[string]string{}
	for _, c := range claims.Items {
		name := "pvc-" + c.Metadata.UID
		dir := n.volumeDir(name)
		if c.Spec.VolumeName != "" && c.Metadata.DeletionTimestamp == "" {
			n.volumes[c.Metadata.Name] = dir
		}
		if _, err := os.Stat(dir); err == nil {
			continue
		}
		annotations := object{"pv.kubernetes.io/provisioned-by": "example.com/test"}
		claimRef := object{"namespace": n.namespace, "name": c.Metadata.Name, "uid": c.Metadata.UID}
		err := n.api.send(ctx, http.MethodPost, "/api/v1/persistentvolumes", object{
			"metadata": object{"name": name, "annotations": annotations},
			"spec": object{
				"accessModes":                   []string{"ReadWriteOnce"},
				"capacity":                      object{"storage": "1Gi"},
				"claimRef":                      claimRef,
				"hostPath":                      object{"path": dir},
				"persistentVolumeReclaimPolicy": "Delete",
			},
		}, nil)
		if err != nil {
			return err
		}
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	return nil
}

// reclaimVolumes deletes the released volumes that are not to be retained.
func (n *node) reclaimVolumes(ctx context.Context) error {
	const path = "/api/v1/persistentvolumes"
	var volumes struct{ Items []volume }
	errs := []error{n.api.send(ctx, http.MethodGet, path, nil, &volumes)}
	for _, v := range volumes.Items {
		isReleased := v.Spec.ClaimRef.Namespace == n.namespace && v.Status.Phase == "Released"
		if isReleased && v.Spec.PersistentVolumeReclaimPolicy == "Delete" {
			errs = append(errs, os.RemoveAll(n.volumeDir(v.Metadata.Name)),
				n.api.send(ctx, http.MethodDelete, path+"/"+v.Metadata.Name, nil, nil))
		}
	}
	return errors.Join(errs...)
}

// syncPod moves p one step toward its specification. Like the kubelet, it stops
// a container whose image has changed before it tries to pull the new image.
// The caller must hold n.mu.
func (n *node) syncPod(ctx context.Context, p pod) error {
	name, spec := p.Metadata.Name, p.Spec.Containers[0]
	path := n.path("pods/" + name)
	isDeleted := p.Metadata.DeletionTimestamp != ""
	c := n.containers[name]
	isRunning := c != nil && c.Running()
	_, canPull := entrypoints[spec.Image]

	switch {
	case isRunning && (isDeleted || c.image != spec.Image):
		if hook := spec.Lifecycle.PreStop.Exec.Command; hook != nil {
			// The kubelet stops a container even if its hook fails.
			_ = exec.CommandContext(ctx, filepath.Join(n.podDir(name), "run"), hook...).Run()
		}
		return c.Terminate(gracePeriod)
	case isDeleted:
		options := object{"gracePeriodSeconds": 0, "preconditions": object{"uid": p.Metadata.UID}}
		return n.api.send(ctx, http.MethodDelete, path, options, nil)
	case p.Spec.NodeName == "":
		if n.volumes[p.Spec.Volumes[0].PersistentVolumeClaim.ClaimName] == "" {
			return nil
		}
		binding := object{"metadata": object{"name": name}, "target": object{"name": "node"}}
		return n.api.send(ctx, http.MethodPost, path+"/binding", binding, nil)
	case !isRunning && canPull && (c == nil || time.Since(c.startedAt) > restartBackoff):
		return n.startContainer(p)
	}
	return n.reportStatus(ctx, p, isRunning)
}

func (n *node) reportStatus(ctx context.Context, p pod, isRunning bool) error {
	ready, state := "False", object{"waiting": object{"reason": "CrashLoopBackOff"}}
	image := p.Spec.Containers[0].Image
	if isRunning {
		ready, state = "True", object{"running": object{}}
	} else if entrypoints[image] == "" {
		state = object{"waiting": object{"reason": "ImagePullBackOff"}}
	}
	if slices.Contains(p.Status.Conditions, struct{ Type, Status string }{"Ready", ready}) {
		return nil
	}
	return n.api.send(ctx, http.MethodPatch, n.path("pods/"+p.Metadata.Name+"/status"), object{"status": object{
		"phase":             "Running",
		"conditions":        []object{{"type": "Ready", "status": ready, "lastTransitionTime": time.Now().UTC()}},
		"containerStatuses": []object{{"name": "etcd", "image": image, "ready": isRunning, "state": state}},
	}}, nil)
}

// runScript runs its arguments in a container's file system. The mounts exist
// only in the mount namespace of that process.
const runScript = `#!/bin/sh
[ -n "$IN_CONTAINER" ] || IN_CONTAINER=1 exec unshare --mount "$0" "$@"
set -e
root=$(dirname "$0")/root
bind() { mkdir -p "$root$2" && mount --bind $3 "$1" "$root$2"; }
for dir in /bin /lib64 /lib/*-linux-gnu; do [ ! -d "$dir" ] || bind "$dir" "$dir" --read-only; done
mkdir -p "$root/etc" "$root/dev" "$root/tmp"
cp /etc/hosts "$root/etc"
cp -P /lib/ld-linux* "$root/lib" 2>/dev/null || true
: >"$root/dev/null"
%s
exec chroot "$root" /bin/env -i PATH=/usr/local/bin:/bin %s "$@"
`

// startContainer starts the container of p. The caller must hold n.mu.
func (n *node) startContainer(p pod) error {
	name, spec := p.Metadata.Name, p.Spec.Containers[0]
	var mounts []string
	if spec.Image != "busybox" {
		mounts = append(mounts, fmt.Sprintf("bind %q /usr/local/bin --read-only", n.binDir))
	}
	for _, v := range p.Spec.Volumes {
		for _, m := range spec.VolumeMounts {
			if m.Name == v.Name {
				dir := n.volumes[v.PersistentVolumeClaim.ClaimName]
				mounts = append(mounts, fmt.Sprintf("bind %q %q", dir, m.MountPath))
			}
		}
	}

	fields := map[string]string{"metadata.name": name, "status.podIP": n.podIPs[name]}
	var env, references []string
	for _, e := range spec.Env {
		value := strings.NewReplacer(references...).Replace(e.Value) + fields[e.ValueFrom.FieldRef.FieldPath]
		references = append(references, "$("+e.Name+")", value)
		env = append(env, fmt.Sprintf("'%s=%s'", e.Name, value))
	}
	args := slices.Concat(spec.Command, spec.Args)
	if spec.Command == nil {
		args = slices.Insert(args, 0, entrypoints[spec.Image])
	}
	for i := range args {
		args[i] = strings.NewReplacer(references...).Replace(args[i])
	}

	run := filepath.Join(n.podDir(name), "run")
	script := fmt.Appendf(nil, runScript, strings.Join(mounts, "\n"), strings.Join(env, " "))
	if err := errors.Join(os.MkdirAll(n.podDir(name), 0o700), os.WriteFile(run, script, 0o700)); err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(n.podDir(name), "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	proc, err := process.Start(process.Spec{Path: run, Args: args, Stdout: log, Stderr: log})
	if err != nil {
		return err
	}
	n.containers[name] = &container{Process: proc, image: spec.Image, startedAt: time.Now()}
	n.numStarts[name]++
	return nil
}

// editDatabase stops the container of the named Pod without running its hook,
// and passes the path of its database to edit, which it also returns. The
// container is then restarted.
func (n *node) editDatabase(name string, edit func(db string) error) (string, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.containers[name].Terminate(gracePeriod); err != nil {
		return "", err
	}
	for claimName, dir := range n.volumes {
		for _, db := range []string{dir + "/member/snap/db", dir + "/data/member/snap/db"} {
			if _, err := os.Stat(db); err == nil && strings.HasSuffix(claimName, "-"+name) {
				return db, edit(db)
			}
		}
	}
	return "", fmt.Errorf("the Pod %s has no database", name)
}

// countStarts returns how often the container of the named Pod was started.
func (n *node) countStarts(name string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.numStarts[name]
}
