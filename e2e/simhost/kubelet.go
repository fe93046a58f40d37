package simhost

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
)

const (
	manifestDir = "/etc/kubernetes/manifests"

	// EtcdManifest is the path of etcd's manifest on a kubeadm host.
	EtcdManifest = manifestDir + "/etcd.yaml"

	podLogDir = "/var/log/pods/kube-system_etcd-%s_0/etcd"

	// kubeletPollInterval is how often the kubelet reads the manifests.
	kubeletPollInterval = 200 * time.Millisecond
	// restartBackoff is the least time between two starts of the same Pod.
	restartBackoff = 5 * time.Second
)

// Controllers lists the static Pods that act on what they read from etcd.
var Controllers = []string{"kube-controller-manager", "kube-scheduler"}

// kubeletState is what the kubelet remembers about the etcd Pod.
type kubeletState struct {
	manifest     string // the manifest that was last applied, or "" if there is none
	wantsRunning bool   // etcd is restarted if it exits
	startedAt    time.Time
}

// A pod holds the parts of a static Pod's manifest that the kubelet uses.
type pod struct {
	Metadata struct{ Name string }
	Spec     struct {
		Containers []struct {
			Command, Args []string
			Env           []struct{ Name, Value string }
		}
	}
}

// readManifests returns the manifests by the name of their Pod. Like the real
// kubelet, it reads every file whose name does not start with a dot, so a
// backup in the manifest directory keeps its Pod running.
func (h *Host) readManifests() (map[string]string, error) {
	entries, err := os.ReadDir(h.Path(manifestDir))
	if err != nil {
		return nil, err
	}
	manifests := map[string]string{}
	for _, entry := range entries {
		if entry.IsDir() || strings.HasPrefix(entry.Name(), ".") {
			continue
		}
		text, err := os.ReadFile(h.Path(manifestDir + "/" + entry.Name()))
		if errors.Is(err, fs.ErrNotExist) {
			continue // the file has just been moved
		}
		if err != nil {
			return nil, err
		}
		var p pod
		if yaml.Unmarshal(text, &p) == nil && len(p.Spec.Containers) > 0 {
			manifests[p.Metadata.Name] = string(text)
		}
	}
	return manifests, nil
}

// runKubelet applies the manifests until ctx is done.
func (h *Host) runKubelet(ctx context.Context) {
	ticker := time.NewTicker(kubeletPollInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if err := h.syncEtcdPod(); err != nil {
			h.t.Errorf("kubelet on %s: %v", h.Name, err)
			return
		}
	}
}

// syncEtcdPod stops etcd if its manifest has changed or disappeared, and starts
// it if it should be running.
func (h *Host) syncEtcdPod() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	manifests, err := h.readManifests()
	if err != nil {
		return err
	}
	if manifest := manifests["etcd"]; manifest != h.kubelet.manifest {
		h.kubelet = kubeletState{manifest: manifest, wantsRunning: manifest != ""}
		h.restarts["etcd"]++
		// The only error is that etcd had to be killed after the grace period.
		_ = h.Member.Stop()
	}
	if !h.kubelet.wantsRunning || h.Member.Running() || time.Since(h.kubelet.startedAt) < restartBackoff {
		return nil
	}
	h.kubelet.startedAt = time.Now()
	return h.launch()
}

// podCommand returns the environment variables and the command line of the etcd
// Pod, as arguments for env. h.mu must be held.
func (h *Host) podCommand() (command []string, err error) {
	var p pod
	if err := yaml.Unmarshal([]byte(h.kubelet.manifest), &p); err != nil {
		return nil, err
	}
	if len(p.Spec.Containers) == 0 {
		return nil, errors.New("there is no manifest for etcd")
	}
	container := p.Spec.Containers[0]
	for _, variable := range container.Env {
		command = append(command, variable.Name+"="+variable.Value)
	}
	return slices.Concat(command, container.Command, container.Args), nil
}

// RunningPods returns the sorted names of the static Pods that are running.
// Only etcd has a process. Any other Pod runs as long as it has a manifest.
func (h *Host) RunningPods() ([]string, error) {
	manifests, err := h.readManifests()
	var names []string
	for name := range manifests {
		if name != "etcd" {
			names = append(names, name)
		}
	}
	if h.isEtcdRunning() {
		names = append(names, "etcd")
	}
	slices.Sort(names)
	return names, err
}

// Restarts returns how often the named Pod or its container has been restarted.
func (h *Host) Restarts(name string) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.restarts[name]
}

// crictl simulates the subcommands pods, ps, logs and stop. The ID of a Pod and
// of its container is its name and its restart count. h.mu must be held.
func (h *Host) crictl(args arguments) result {
	switch args.operands[0] {
	case "logs":
		return h.etcdLog()
	case "stop":
		// The kubelet restarts the container at once.
		name, _, _ := strings.Cut(args.operands[len(args.operands)-1], ".")
		h.restarts[name]++
		if name == "etcd" {
			return resultOf(h.Member.Stop())
		}
		return result{}
	case "pods", "ps":
	default:
		return resultOf(fmt.Errorf("the simulated crictl does not support %q", args.operands[0]))
	}

	names, err := h.RunningPods()
	if err != nil {
		return resultOf(err)
	}
	// The Pod outlives a container that keeps exiting.
	listsExited := args.operands[0] == "pods" || args.has("-a", "--all")
	if listsExited && h.kubelet.manifest != "" && !slices.Contains(names, "etcd") {
		names = append(names, "etcd")
	}

	var out strings.Builder
	isQuiet := args.has("-q", "--quiet")
	if !isQuiet {
		fmt.Fprintf(&out, "%-28s%-9s%s\n", "ID", "STATE", "NAME")
	}
	for _, name := range names {
		excludes := func(filter string) bool {
			return !strings.Contains(name, strings.Trim(filter[strings.IndexByte(filter, '=')+1:], "^$"))
		}
		id := fmt.Sprint(name, ".", h.restarts[name])
		switch {
		case slices.ContainsFunc(args.values("--label", "--name"), excludes):
		case isQuiet:
			fmt.Fprintln(&out, id)
		case name == "etcd" && !h.isEtcdRunning():
			fmt.Fprintf(&out, "%-28s%-9s%s\n", id, "Exited", name)
		default:
			fmt.Fprintf(&out, "%-28s%-9s%s\n", id, "Running", name)
		}
	}
	return result{Stdout: out.String()}
}

// manifestHeader is the beginning of a manifest. Its arguments are the name of
// the component and its flags, as YAML list items.
const manifestHeader = `apiVersion: v1
kind: Pod
metadata:
  labels:
    component: %[1]s
    tier: control-plane
  name: %[1]s
  namespace: kube-system
spec:
  containers:
  - command:
    - %[1]s
    - %[2]s
    image: registry.k8s.io/%[1]s
    name: %[1]s
`

// etcdManifestBody continues manifestHeader for etcd.
const etcdManifestBody = `    livenessProbe:
      httpGet:
        host: 127.0.0.1
        path: /livez
        port: 2381
    readinessProbe:
      httpGet:
        host: 127.0.0.1
        path: /readyz
        port: 2381
    startupProbe:
      failureThreshold: 24
      httpGet:
        host: 127.0.0.1
        path: /readyz
        port: 2381
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: etcd-data
    - mountPath: /var/lib/etcd-wal
      name: etcd-wal
    - mountPath: /etc/kubernetes/pki/etcd
      name: etcd-certs
  hostNetwork: true
  volumes:
  - hostPath:
      path: /etc/kubernetes/pki/etcd
      type: DirectoryOrCreate
    name: etcd-certs
  - hostPath:
      path: /var/lib/etcd
      type: DirectoryOrCreate
    name: etcd-data
  - hostPath:
      path: /var/lib/etcd-wal
      type: DirectoryOrCreate
    name: etcd-wal
status: {}
`

func formatManifestHeader(name string, flags ...string) string {
	return fmt.Sprintf(manifestHeader, name, strings.Join(flags, "\n    - "))
}

// writeEtcdManifest writes etcd's manifest without making the kubelet restart
// the Pod. h.mu must be held.
func (h *Host) writeEtcdManifest() error {
	h.kubelet.manifest = formatManifestHeader("etcd", h.flags...) + etcdManifestBody
	return h.WriteFile(EtcdManifest, h.kubelet.manifest)
}

// linkPodLog makes etcd's log appear where the kubelet would write it.
func (h *Host) linkPodLog() error {
	dir := h.Path(fmt.Sprintf(podLogDir, h.Name))
	return errors.Join(os.MkdirAll(dir, 0o755), os.Symlink(h.Member.LogPath, dir+"/0.log"))
}

// writeControlPlaneManifests writes the manifests of the Pods other than etcd.
func (h *Host) writeControlPlaneManifests() error {
	err := h.WriteFile(manifestDir+"/kube-apiserver.yaml", formatManifestHeader("kube-apiserver",
		"--etcd-cafile="+h.PKIDir()+"/ca.crt",
		"--etcd-certfile="+h.PKIDir()+"/healthcheck-client.crt",
		"--etcd-keyfile="+h.PKIDir()+"/healthcheck-client.key",
		"--etcd-servers="+h.Member.ClientURL))
	for _, name := range Controllers {
		manifest := formatManifestHeader(name, "--leader-elect=true")
		err = errors.Join(err, h.WriteFile(manifestDir+"/"+name+".yaml", manifest))
	}
	return err
}
