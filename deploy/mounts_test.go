package deploy

import (
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"
)

// dataDir is the only host directory that a Pod may mount. It contains only
// Parallax's own state.
const dataDir = "/var/lib/parallax"

type volumeMount struct {
	Name      string
	MountPath string `yaml:"mountPath"`
	ReadOnly  bool   `yaml:"readOnly"`
	Directive string `yaml:"$patch"`
}

type volume struct {
	Name      string
	HostPath  struct{ Path, Type string } `yaml:"hostPath"`
	Projected struct {
		// Each source has a single key, such as "secret" or "configMap".
		Sources []map[string]struct {
			Name  string
			Items []struct{ Key, Path string }
		}
	}
	Directive string `yaml:"$patch"`
}

// podFiles describes the files that are available to a Pod's container.
type podFiles struct {
	args    []string
	mounts  map[string]volumeMount // by mount path
	volumes map[string]volume      // by name
}

// merge applies a manifest or a strategic merge patch to p. A mount or volume
// replaces an earlier one with the same key.
func (p *podFiles) merge(manifest workloadManifest) {
	spec := manifest.Spec
	for _, pod := range []podSpec{spec.podSpec, spec.Template.Spec, spec.JobTemplate.Spec.Template.Spec} {
		for _, v := range pod.Volumes {
			p.volumes[v.Name] = v
		}
		for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
			if c.Args != nil {
				p.args = c.Args
			}
			for _, mount := range c.VolumeMounts {
				p.mounts[mount.MountPath] = mount
			}
		}
	}
	maps.DeleteFunc(p.volumes, func(_ string, v volume) bool { return v.Directive == "delete" })
	maps.DeleteFunc(p.mounts, func(_ string, m volumeMount) bool { return m.Directive == "delete" })
}

// mergeKustomization applies the resources and patches of the kustomization in
// dir to p. It implements only the part of Kustomize that the control plane
// manifests use, and fails the test if a kustomization uses anything else.
func (p *podFiles) mergeKustomization(t *testing.T, dir string) {
	t.Helper()
	var kustomization struct {
		APIVersion      string `yaml:"apiVersion"`
		Kind, Namespace string
		Resources       []string
		Patches         []struct{ Patch string }
	}
	decoder := yaml.NewDecoder(strings.NewReader(readFile(t, filepath.Join(dir, "kustomization.yaml"))))
	decoder.KnownFields(true)
	if err := decoder.Decode(&kustomization); err != nil {
		t.Fatalf("%s: %v", dir, err)
	}

	for _, resource := range kustomization.Resources {
		resource = filepath.Join(dir, resource)
		if filepath.Ext(resource) != ".yaml" {
			p.mergeKustomization(t, resource)
			continue
		}
		for _, manifest := range readYAMLDocuments[workloadManifest](t, resource) {
			p.merge(manifest)
		}
	}
	for _, patch := range kustomization.Patches {
		var manifest workloadManifest
		if err := yaml.Unmarshal([]byte(patch.Patch), &manifest); err != nil {
			t.Fatalf("%s: want a strategic merge patch: %v", dir, err)
		}
		p.merge(manifest)
	}
}

// sources returns the origin of each file in the container, keyed by its path
// there. It reports an error for a volume that could expose other files, modify
// the node's files, or create a missing one.
func (p *podFiles) sources(t *testing.T) map[string]string {
	t.Helper()
	sources := map[string]string{}
	unmounted := maps.Clone(p.volumes)
	for target, mount := range p.mounts {
		v := p.volumes[mount.Name]
		delete(unmounted, mount.Name)
		switch {
		case v.HostPath.Path == dataDir:
			sources[target] = dataDir
		case !mount.ReadOnly:
			t.Errorf("%s is writable", target)
		case v.HostPath.Type == "File":
			sources[target] = v.HostPath.Path
		case len(v.Projected.Sources) == 0:
			t.Errorf("%s is %+v, want a hostPath of type File or a projected volume", target, v.HostPath)
		}
		for _, source := range v.Projected.Sources {
			for kind, object := range source {
				if len(object.Items) == 0 {
					t.Errorf("%s exposes every key of %s %s", target, kind, object.Name)
				}
				for _, item := range object.Items {
					sources[path.Join(target, item.Path)] = path.Join(kind, object.Name, item.Key)
				}
			}
		}
	}
	for name := range unmounted {
		t.Errorf("volume %s is not mounted", name)
	}
	return sources
}

// certificateFlags returns the expected values of the TLS flags, given the CA
// certificate and the base names of the client and server key pairs in dir. If
// server is empty, the Pod has no TLS listener.
func certificateFlags(dir, ca, client, server string) map[string]string {
	flags := map[string]string{
		"--cacert": path.Join(dir, ca),
		"--cert":   path.Join(dir, client+".crt"),
		"--key":    path.Join(dir, client+".key"),
	}
	if server != "" {
		flags["--trusted-ca-file"] = path.Join(dir, ca)
		flags["--cert-file"] = path.Join(dir, server+".crt")
		flags["--key-file"] = path.Join(dir, server+".key")
	}
	return flags
}

// The directories that hold etcd's certificates also hold the key of its CA, so
// a Pod must mount exactly the files that its flags refer to.
func TestManifests_ExposeOnlyUsedFiles(t *testing.T) {
	const (
		kubeadmDir = "/etc/kubernetes/pki/etcd"
		rke2Dir    = "/var/lib/rancher/rke2/server/tls/etcd"
		k3sDir     = "/var/lib/rancher/k3s/server/tls/etcd"
	)
	want := map[string]map[string]string{
		"kubeadm": certificateFlags(kubeadmDir, "ca.crt", "healthcheck-client", "server"),
		"rke2":    certificateFlags(rke2Dir, "server-ca.crt", "client", "server-client"),
		"talos":   certificateFlags("/system/secrets/etcd", "ca.crt", "admin", ""),
	}
	for _, base := range []string{"check", "observer"} {
		want[base] = certificateFlags(kubeadmDir, "ca.crt", "healthcheck-client", "")
		want[base+"-rke2"] = certificateFlags(rke2Dir, "server-ca.crt", "client", "")
		want[base+"-k3s"] = certificateFlags(k3sDir, "server-ca.crt", "client", "")
		want[base+"-openshift"] = certificateFlags("", "configMap/etcd-ca-bundle/ca-bundle.crt",
			"secret/etcd-client/tls", "")
	}

	// A directory that is not listed above must not add a hostPath volume.
	files, err := filepath.Glob("kubernetes/*/*.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		if want[filepath.Base(filepath.Dir(file))] == nil && strings.Contains(readFile(t, file), "hostPath") {
			t.Errorf("%s has a hostPath volume; add the files that it needs to this test", file)
		}
	}

	for dir, wantFlags := range want {
		t.Run(dir, func(t *testing.T) {
			pod := podFiles{mounts: map[string]volumeMount{}, volumes: map[string]volume{}}
			pod.mergeKustomization(t, filepath.Join("kubernetes", dir))
			sources := pod.sources(t)

			unused := maps.Clone(sources)
			gotFlags := map[string]string{}
			for _, arg := range pod.args {
				flag, value, _ := strings.Cut(arg, "=")
				delete(unused, value)
				if path.IsAbs(value) && flag != "--data-dir" {
					gotFlags[flag] = sources[value]
				}
			}
			if len(unused) > 0 {
				t.Errorf("no flag refers to these mounted files: %v", unused)
			}
			if diff := cmp.Diff(wantFlags, gotFlags); diff != "" {
				t.Errorf("the flags refer to the wrong files (-want +got):\n%s", diff)
			}
		})
	}
}
