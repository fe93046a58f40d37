package deploy

import (
	"errors"
	"io"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"

	"github.com/etcd-parallax/parallax/config"
)

// The tests in this file only parse the Kubernetes manifests.
// "make test-kubernetes" runs them.

type container struct {
	Image           string
	Args            []string
	Env             []struct{ Name, Value string }
	VolumeMounts    []volumeMount `yaml:"volumeMounts"`
	LivenessProbe   any           `yaml:"livenessProbe"`
	SecurityContext struct {
		AllowPrivilegeEscalation bool `yaml:"allowPrivilegeEscalation"`
		ReadOnlyRootFilesystem   bool `yaml:"readOnlyRootFilesystem"`
		Capabilities             struct{ Drop []string }
	} `yaml:"securityContext"`
}

type podSpec struct {
	Containers     []container
	InitContainers []container `yaml:"initContainers"`

	Affinity, Tolerations any
	Volumes               []volume
}

type podTemplate struct{ Spec podSpec }

// A workloadManifest is an object with a Pod template, or a CronJob.
// Each of them has its Pod spec in a different place.
type workloadManifest struct {
	Spec struct {
		Template    podTemplate
		JobTemplate struct {
			Spec struct{ Template podTemplate }
		} `yaml:"jobTemplate"`
	}
}

// readPodSpecs returns the specs of the Pods that run Parallax, keyed by the
// name of the directory that contains the manifest.
func readPodSpecs(t *testing.T) map[string]podSpec {
	t.Helper()
	paths, err := filepath.Glob("kubernetes/*/*.yaml")
	require.NoError(t, err)
	pods := map[string]podSpec{}
	for _, path := range paths {
		for _, manifest := range readYAMLDocuments[workloadManifest](t, path) {
			spec := manifest.Spec
			for _, pod := range []podSpec{spec.Template.Spec, spec.JobTemplate.Spec.Template.Spec} {
				if len(pod.Containers)+len(pod.InitContainers) > 0 {
					pods[filepath.Base(filepath.Dir(path))] = pod
				}
			}
		}
	}

	for _, dir := range []string{"check", "observer", "sidecar"} {
		if _, ok := pods[dir]; !ok {
			t.Fatalf("found no Pod in kubernetes/%s", dir)
		}
	}
	return pods
}

// readParallaxContainers returns the Parallax container of each Pod, keyed by
// the name of the directory that contains the manifest.
func readParallaxContainers(t *testing.T) map[string]container {
	t.Helper()
	containers := map[string]container{}
	for dir, pod := range readPodSpecs(t) {
		containers[dir] = slices.Concat(pod.InitContainers, pod.Containers)[0]
	}
	return containers
}

// readYAMLDocuments decodes each document of a YAML file into a T.
func readYAMLDocuments[T any](t *testing.T, path string) []T {
	t.Helper()
	decoder := yaml.NewDecoder(strings.NewReader(readFile(t, path)))
	var docs []T
	for {
		var doc T
		err := decoder.Decode(&doc)
		if errors.Is(err, io.EOF) {
			return docs
		}
		require.NoError(t, err, path)
		docs = append(docs, doc)
	}
}

func TestManifests_PassValidFlagsToServe(t *testing.T) {
	for dir, c := range readParallaxContainers(t) {
		if len(c.Args) == 0 {
			t.Fatalf("%s: the container has no arguments", dir)
		}
		if c.Args[0] != "serve" {
			continue // "make test-kubernetes" runs the CronJob's command
		}
		flags := pflag.NewFlagSet(dir, pflag.ContinueOnError)
		config.RegisterFlags(flags)
		if err := flags.Parse(c.Args[1:]); err != nil {
			t.Errorf("%s: %v", dir, err)
		}
		environ := []string{"PARALLAX_ENDPOINTS=https://etcd.example:2379"}
		for _, variable := range c.Env {
			if variable.Value != "" {
				environ = append(environ, variable.Name+"="+variable.Value)
			}
		}
		if _, err := config.Load(flags, environ); err != nil {
			t.Errorf("%s: %v", dir, err)
		}
	}
}

func TestManifests_DropPrivilegesAndHaveNoLivenessProbe(t *testing.T) {
	for dir, c := range readParallaxContainers(t) {
		security := c.SecurityContext
		assert.False(t, security.AllowPrivilegeEscalation, "%s allows privilege escalation", dir)
		assert.True(t, security.ReadOnlyRootFilesystem, "%s has a writable root file system", dir)
		assert.Equal(t, []string{"ALL"}, security.Capabilities.Drop, dir)
		if c.LivenessProbe != nil {
			t.Errorf("%s: a failed liveness probe would restart Parallax and disconnect clients from etcd", dir)
		}
	}
}

// "make release" replaces exactly this image name with that of the release, and
// gives it to the image that it builds from an untagged checkout.
func TestManifests_UseDevelopmentImage(t *testing.T) {
	const want = "ghcr.io/etcd-parallax/parallax:v0.0.0-dev"
	for dir, c := range readParallaxContainers(t) {
		if c.Image != want {
			t.Errorf("%s uses image %s, want %s", dir, c.Image, want)
		}
	}
}

// The CronJob and the observer must run on the same nodes and mount the same
// certificates, so that if the CronJob can reach etcd, the observer can too.
func TestManifests_CronJobAndObserverShareNodesAndVolumes(t *testing.T) {
	pods := readPodSpecs(t)
	check, observer := pods["check"], pods["observer"]
	assert.Equal(t, observer.Affinity, check.Affinity)
	assert.Equal(t, observer.Tolerations, check.Tolerations)
	assert.Equal(t, observer.Volumes[:3], check.Volumes)
}

func TestManifests_PrometheusRuleIsUpToDate(t *testing.T) {
	for generatedFile, sourceFile := range map[string]string{
		"kubernetes/monitoring/rules.yaml": rulesFile, "kubernetes/check-monitoring/rules.yaml": checkRulesFile,
	} {
		source := readYAMLDocuments[map[string]any](t, sourceFile)[0]
		generated := readYAMLDocuments[map[string]any](t, generatedFile)[0]
		if !reflect.DeepEqual(generated["spec"], any(source)) {
			t.Errorf("%s does not match %s; run make generate", generatedFile, sourceFile)
		}
	}
}
