package deploy

import (
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
)

// stateDir is the only host directory that a Pod may mount. It contains only
// Parallax's own state.
const stateDir = "/var/lib/parallax"

type volumeMount struct {
	Name      string
	MountPath string `yaml:"mountPath"`
	ReadOnly  bool   `yaml:"readOnly"`
}

type volume struct {
	Name     string
	HostPath struct{ Path, Type string } `yaml:"hostPath"`
}

// The directory that holds etcd's certificates also holds the key of its CA, so
// a Pod must mount exactly the files that its flags refer to. They keep their
// paths, so that a suggested command works on the node.
func TestManifests_ExposeOnlyUsedFiles(t *testing.T) {
	containers := readParallaxContainers(t)
	for dir, pod := range readPodSpecs(t) {
		var mounted []string
		for _, v := range pod.Volumes {
			if v.HostPath.Path == "" || v.HostPath.Path == stateDir {
				continue
			}
			mounted = append(mounted, v.HostPath.Path)
			want := volumeMount{Name: v.Name, MountPath: v.HostPath.Path, ReadOnly: true}
			if v.HostPath.Type != "File" || !slices.Contains(containers[dir].VolumeMounts, want) {
				t.Errorf("%s: volume %s must have the type File and the mount %+v", dir, v.Name, want)
			}
			if path.Base(v.HostPath.Path) == "ca.key" {
				t.Errorf("%s mounts the key of a CA", dir)
			}
		}
		slices.Sort(mounted)

		used := map[string]bool{}
		for _, arg := range containers[dir].Args {
			if _, value, _ := strings.Cut(arg, "="); strings.HasPrefix(value, "/etc/kubernetes/") {
				used[value] = true
			}
		}
		if want := slices.Sorted(maps.Keys(used)); !slices.Equal(mounted, want) {
			t.Errorf("%s mounts %q, but its flags refer to %q", dir, mounted, want)
		}
	}
}
