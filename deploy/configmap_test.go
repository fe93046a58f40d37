package deploy

import (
	"io/fs"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/config"
)

// Many accounts that may write a ConfigMap or a Service may not read etcd's key.
// If one of them could choose an option of a Pod that has the key, it could open
// a listener to etcd. The tests in this file limit what these objects can set.

// configMapVariables lists the variables that a manifest may read from a ConfigMap.
var configMapVariables = map[string][]string{
	"kubernetes/observer/deployment.yaml": {"PARALLAX_CLUSTER_NAME"},
	"kubernetes/sidecar/parallax.yaml":    {"PARALLAX_CLUSTER_NAME", "PARALLAX_ENDPOINTS"},
}

// podInputs holds the fields through which other objects can configure a Pod.
type podInputs struct {
	EnableServiceLinks *bool `yaml:"enableServiceLinks"`
	Containers         []containerInputs
	InitContainers     []containerInputs `yaml:"initContainers"`
	Volumes            []struct {
		Name      string
		ConfigMap any `yaml:"configMap"`
		Projected any // can contain a ConfigMap
	}
}

type containerInputs struct {
	Command, Args []string
	EnvFrom       []any `yaml:"envFrom"`
	Env           []struct {
		Name, Value string
		ValueFrom   any `yaml:"valueFrom"`
	}
	VolumeMounts []volumeMount `yaml:"volumeMounts"`
}

func TestManifests_TakeOnlyNamedOptionsFromOtherObjects(t *testing.T) {
	numPods := 0
	err := filepath.WalkDir(".", func(file string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if file == chartDir {
			return fs.SkipDir
		}
		if !slices.Contains([]string{".yaml", ".yml", ".json"}, filepath.Ext(file)) {
			return nil
		}
		for _, document := range readYAMLDocuments[yaml.Node](t, file) {
			for _, pod := range findPods(t, &document) {
				numPods++
				t.Run(file, func(t *testing.T) { checkPodInputs(t, pod, configMapVariables[file]) })
			}
		}
		return nil
	})
	if err != nil || numPods < 3 {
		t.Errorf("found %d Pods, want at least 3: %v", numPods, err)
	}
}

func TestChart_TakesNoOptionsFromOtherObjects(t *testing.T) {
	type schema struct {
		Properties struct{ Mode struct{ Enum []string } }
	}
	modes := readYAMLDocuments[schema](t, chartDir+"/values.schema.json")[0].Properties.Mode.Enum
	if len(modes) == 0 {
		t.Fatal("the schema lists no modes")
	}
	// The example of the proxy has a client certificate.
	const overrides = "--set=podMonitor.enabled=false,prometheusRule.enabled=false"
	for _, mode := range modes {
		t.Run(mode, func(t *testing.T) {
			var pods []podInputs
			for object := range maps.Values(renderChart(t, "a", "proxy", overrides, "--set=mode="+mode)) {
				pods = append(pods, findPods(t, &object.Spec)...)
			}
			if len(pods) == 0 {
				t.Fatal("the chart renders no Pod")
			}
			for _, pod := range pods {
				checkPodInputs(t, pod, nil)
			}
		})
	}
}

// findPods returns the Pod specs at any depth of node.
func findPods(t *testing.T, node *yaml.Node) []podInputs {
	t.Helper()
	var pods []podInputs
	for i, child := range node.Content {
		isKey := node.Kind == yaml.MappingNode && i%2 == 0
		if isKey && (child.Value == "containers" || child.Value == "initContainers") {
			var pod podInputs
			require.NoError(t, node.Decode(&pod))
			return []podInputs{pod}
		}
		pods = append(pods, findPods(t, child)...)
	}
	return pods
}

func checkPodInputs(t *testing.T, pod podInputs, allowedVariables []string) {
	t.Helper()
	for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
		if len(c.EnvFrom) > 0 {
			t.Error("envFrom can set any option")
		}
		settings := slices.Concat(c.Command, c.Args)
		for _, variable := range c.Env {
			if variable.ValueFrom != nil && !slices.Contains(allowedVariables, variable.Name) {
				t.Errorf("%s must not come from another object", variable.Name)
			}
			settings = append(settings, variable.Name+"="+variable.Value)
		}
		for _, setting := range settings {
			if strings.Contains(setting, "$(") {
				t.Errorf("%s expands a variable", setting)
			}
		}
		for _, dir := range configMapMountPaths(pod, c) {
			checkOnlyPauseFileIn(t, dir, settings)
		}
		if pod.EnableServiceLinks == nil || *pod.EnableServiceLinks {
			checkOverridesServiceLinks(t, settings)
		}
	}
}

func configMapMountPaths(pod podInputs, c containerInputs) []string {
	var paths []string
	for _, v := range pod.Volumes {
		if v.ConfigMap == nil && v.Projected == nil {
			continue
		}
		for _, mount := range c.VolumeMounts {
			if mount.Name == v.Name {
				paths = append(paths, path.Clean(mount.MountPath))
			}
		}
	}
	return paths
}

func checkOnlyPauseFileIn(t *testing.T, dir string, settings []string) {
	t.Helper()
	for _, setting := range settings {
		name, value, hasName := strings.Cut(setting, "=")
		if !hasName {
			value = setting // the argument of the previous flag
		}
		if name != "--shadow-pause-file" && strings.HasPrefix(path.Join("/", value)+"/", dir+"/") {
			t.Errorf("%s refers to a ConfigMap", setting)
		}
	}
}

// checkOverridesServiceLinks checks that a Service cannot set an option. For a
// Service named parallax-reuse, the kubelet sets PARALLAX_REUSE_PORT to a URL,
// and Parallax would then refuse to start.
func checkOverridesServiceLinks(t *testing.T, settings []string) {
	t.Helper()
	flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	config.RegisterFlags(flags)
	flags.VisitAll(func(flag *pflag.Flag) {
		if !strings.HasSuffix(flag.Name, "-port") && !strings.HasSuffix(flag.Name, "-service-host") {
			return
		}
		name := "PARALLAX_" + strings.ToUpper(strings.ReplaceAll(flag.Name, "-", "_"))
		if !slices.ContainsFunc(settings, func(s string) bool { return strings.HasPrefix(s, name+"=") }) {
			t.Errorf("a Service can set %s; set that variable, or set enableServiceLinks to false", name)
		}
	})
}
