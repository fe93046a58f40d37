package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
)

// operatorCRDs lists the custom resources of the Prometheus operator that
// deploy/kubernetes/monitoring uses.
var operatorCRDs = []string{"podmonitors", "prometheusrules"}

// testManifests applies every kustomization in deploy/kubernetes. The API
// server rejects a manifest that has an unknown field or an invalid value.
func (r runner) testManifests(ctx context.Context) error {
	if err := r.installOperatorCRDs(ctx); err != nil {
		return err
	}
	if err := r.createManifestPrerequisites(ctx); err != nil {
		return err
	}
	sidecarExample, err := writeSidecarExample()
	if err != nil {
		return err
	}
	kustomizations, err := filepath.Glob(filepath.Join(repoManifestDir, "*", "kustomization.yaml"))
	if err != nil {
		return err
	}
	if len(kustomizations) == 0 {
		return fmt.Errorf("found no kustomizations in %s", repoManifestDir)
	}

	for _, path := range append(kustomizations, sidecarExample) {
		dir := filepath.Dir(path)
		if filepath.Base(dir) == "sidecar" {
			// A Kustomize component cannot be applied on its own. It is
			// covered by sidecarExample.
			continue
		}
		if err := r.applyAndDelete(ctx, dir); err != nil {
			return err
		}
	}
	return nil
}

// installOperatorCRDs registers operatorCRDs with the API server.
func (r runner) installOperatorCRDs(ctx context.Context) error {
	for _, name := range operatorCRDs {
		path := filepath.Join(r.operatorDir, "example/prometheus-operator-crd", "monitoring.coreos.com_"+name+".yaml")
		if err := r.run(ctx, "kubectl", "apply", "--server-side", "--filename="+path); err != nil {
			return err
		}
		err := r.run(ctx, "kubectl", "wait", "--for=condition=Established", "crd/"+name+".monitoring.coreos.com")
		if err != nil {
			return err
		}
	}
	return nil
}

// createManifestPrerequisites creates the namespace, ConfigMaps, Secret and
// ServiceAccount that the manifests refer to.
func (r runner) createManifestPrerequisites(ctx context.Context) error {
	for _, cmd := range []struct{ prefix, suffix string }{
		{"kubectl -n kube-system create configmap parallax", ""},
		{"kubectl create namespace", "parallax"},
		{"kubectl -n parallax create configmap parallax", ""},
		{"kubectl -n parallax create secret generic parallax-etcd", ""},
	} {
		if err := r.runDocumented(ctx, cmd.prefix, cmd.suffix); err != nil {
			return err
		}
	}

	// With this label, the API server warns about Pods that violate the
	// "restricted" Pod Security Standard. Warnings fail the test.
	err := r.run(ctx, "kubectl", "label", "namespace", "parallax", "pod-security.kubernetes.io/warn=restricted")
	if err != nil {
		return err
	}
	if err := r.run(ctx, "kubectl", "create", "namespace", "openshift-etcd"); err != nil {
		return err
	}
	return r.run(ctx, "kubectl", "create", "serviceaccount", "default", "--namespace=kube-system")
}

// applyAndDelete applies the kustomization in dir with strict validation. It
// then deletes the objects again, because the next kustomization may contain a
// Pod with the same name.
func (r runner) applyAndDelete(ctx context.Context, dir string) error {
	out, err := r.output(ctx, nil, "kubectl", "apply", "--validate=strict", "--warnings-as-errors", "--kustomize="+dir)
	if err != nil {
		return err
	}
	name := filepath.Base(dir)
	command.Logf("%s: %s", name, strings.ReplaceAll(strings.TrimSpace(string(out)), "\n", ", "))

	if name == "monitoring" {
		if err := r.testHelmReleaseLabel(ctx); err != nil {
			return err
		}
	}
	if name == "observer" {
		return r.runDocumented(ctx, "kubectl delete", "/observer")
	}
	return r.run(ctx, "kubectl", "delete", "--wait=false", "--kustomize="+dir)
}

// testHelmReleaseLabel checks the "release" label of the monitoring objects,
// and runs the documented command that changes it. By default, the Prometheus
// of kube-prometheus-stack only selects objects on which that label is the name
// of its Helm release.
func (r runner) testHelmReleaseLabel(ctx context.Context) error {
	out, err := r.output(ctx, nil, "kubectl", "get", "podmonitors,prometheusrules", "--namespace=kube-system",
		"--selector=release=kube-prometheus-stack", "--output=name")
	if err != nil {
		return err
	}
	if strings.Count(string(out), "/parallax") != len(operatorCRDs) {
		return fmt.Errorf("kube-prometheus-stack would select %q, want one of each of %v", out, operatorCRDs)
	}
	return r.runDocumented(ctx, "kubectl -n kube-system label", "release=monitoring")
}

// clientDeployment is a minimal workload to which the sidecar can be added.
const clientDeployment = `apiVersion: apps/v1
kind: Deployment
metadata: {name: client, namespace: parallax, labels: {parallax: sidecar}}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1, seccompProfile: {type: RuntimeDefault}}
      containers:
        - {name: client, image: client, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}
`

// writeSidecarExample writes a kustomization that adds the sidecar component to
// a Deployment, as docs/kubernetes.md describes, and returns its path.
func writeSidecarExample() (path string, err error) {
	const dir = "/etc/client"
	component, err := filepath.Abs(filepath.Join(repoManifestDir, "sidecar"))
	if err != nil {
		return "", err
	}
	component, err = filepath.Rel(dir, component)
	if err != nil {
		return "", err
	}

	path = filepath.Join(dir, "kustomization.yaml")
	return path, errors.Join(
		os.Mkdir(dir, 0o700),
		os.WriteFile(filepath.Join(dir, "client.yaml"), []byte(clientDeployment), 0o600),
		os.WriteFile(path, fmt.Appendf(nil, "resources: [client.yaml]\ncomponents: [%s]\n", component), 0o600),
	)
}
