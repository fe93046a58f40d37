package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
)

const (
	chartDir = "../deploy/helm/parallax"

	// chartValuesPattern matches the values of the setups that package chart
	// runs against real members.
	chartValuesPattern = "chart/testdata/*.yaml"

	// chartNamespace enforces the "restricted" Pod Security Standard.
	chartNamespace = "chart"
)

// A podTemplate is a Kubernetes PodTemplateSpec.
type podTemplate struct{ Metadata, Spec map[string]any }

// A workload holds the fields of a Deployment, a StatefulSet or a CronJob from
// which its controller creates Pods.
type workload struct {
	Metadata struct{ Name string }
	Spec     struct {
		Template    podTemplate
		JobTemplate struct {
			Spec struct{ Template podTemplate }
		}
		VolumeClaimTemplates []workload
	}
}

// testChart creates a release of the Helm chart for every setup and mode, all
// in one namespace, so that a name that two releases share is an error. The
// custom resources of the Prometheus operator must be installed.
func (r runner) testChart(ctx context.Context) error {
	for _, args := range [][]string{
		{"create", "namespace", chartNamespace},
		{"create", "serviceaccount", "default", "--namespace=" + chartNamespace},
		{"label", "namespace", chartNamespace, "pod-security.kubernetes.io/enforce=restricted"},
	} {
		if err := r.run(ctx, "kubectl", args...); err != nil {
			return err
		}
	}
	valuesFiles, err := filepath.Glob(chartValuesPattern)
	if err != nil {
		return err
	}
	var manifests []byte
	releases := 0
	for _, path := range valuesFiles {
		for _, mode := range []string{"cronjob", "observer", "proxy"} {
			release := strings.TrimSuffix(filepath.Base(path), ".yaml") + "-" + mode
			args := []string{"template", release, chartDir, "--namespace=" + chartNamespace, "--values=" + path,
				"--set=mode=" + mode}
			if mode != "cronjob" {
				args = append(args, "--set=podMonitor.enabled=true,prometheusRule.enabled=true")
			}
			out, err := r.output(ctx, nil, cmp.Or(os.Getenv("HELM"), "helm"), args...)
			if err != nil {
				return err
			}
			manifests = append(manifests, out...)
			releases++
		}
	}
	if err := r.createInChartNamespace(ctx, manifests); err != nil {
		return err
	}
	return r.testChartPods(ctx, releases)
}

// testChartPods creates one Pod for the workload of each release. Pod Security
// admission rejects only Pods, and the node has no controllers to create them.
func (r runner) testChartPods(ctx context.Context, releases int) error {
	out, err := r.output(ctx, nil, "kubectl", "get", "deployments,statefulsets,cronjobs",
		"--namespace="+chartNamespace, "--output=json")
	if err != nil {
		return err
	}
	var list struct{ Items []workload }
	if err := json.Unmarshal(out, &list); err != nil {
		return err
	}
	if releases == 0 || len(list.Items) != releases {
		return fmt.Errorf("%d releases have %d workloads, want one each", releases, len(list.Items))
	}
	var pods [][]byte
	for _, w := range list.Items {
		pod, err := w.podManifest(w.Metadata.Name, nil)
		if err != nil {
			return err
		}
		pods = append(pods, pod)
	}
	if err := r.createInChartNamespace(ctx, bytes.Join(pods, nil)); err != nil {
		return err
	}

	// The "baseline" standard allows a Pod to run as root, so this control is
	// rejected only if "restricted" is enforced.
	asRoot := map[string]any{"securityContext": map[string]any{"runAsUser": 0}}
	control, err := list.Items[0].podManifest("control", asRoot)
	if err != nil {
		return err
	}
	err = r.createInChartNamespace(ctx, control)
	if err == nil || !strings.Contains(err.Error(), `is forbidden: violates PodSecurity "restricted`) {
		return errors.Join(errors.New("a Pod that runs as root was not rejected by Pod Security admission"), err)
	}
	command.Logf("chart: the objects and Pods of %d releases are accepted under the restricted Pod Security level, "+
		"and a Pod that runs as root is rejected", releases)
	return nil
}

// podManifest returns a Pod that the controller of w would create, except that
// the entries of overrides replace those of its spec.
func (w workload) podManifest(name string, overrides map[string]any) ([]byte, error) {
	template := w.Spec.Template
	if template.Spec == nil {
		template = w.Spec.JobTemplate.Spec.Template
	}
	metadata, spec := map[string]any{"name": name}, maps.Clone(template.Spec)
	maps.Copy(metadata, template.Metadata)
	maps.Copy(spec, overrides)
	for _, claim := range w.Spec.VolumeClaimTemplates {
		volumes, _ := spec["volumes"].([]any)
		spec["volumes"] = append(volumes, map[string]any{
			"name":                  claim.Metadata.Name,
			"persistentVolumeClaim": map[string]any{"claimName": claim.Metadata.Name + "-" + name},
		})
	}
	return json.Marshal(map[string]any{"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

// createInChartNamespace creates objects, and treats unknown fields and
// warnings as errors.
func (r runner) createInChartNamespace(ctx context.Context, manifests []byte) error {
	_, err := r.output(ctx, manifests, "kubectl", "create", "--namespace="+chartNamespace, "--filename=-",
		"--validate=strict", "--warnings-as-errors")
	return err
}
