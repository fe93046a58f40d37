package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/e2e/internal/command"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// The Kubernetes versions in the kubeadm configuration before and after the
// upgrade. The same kube-apiserver binary runs for both.
const (
	initialVersion  = "v1.36.3"
	upgradedVersion = "v1.36.4"
)

// metricsBaseURL is the Parallax listener that Prometheus would scrape.
const metricsBaseURL = "http://" + nodeIP + ":23794"

// runScenario sets up the node and runs all tests on it. It must be called in
// the namespaces that reexecInNamespaces creates.
func (r runner) runScenario(ctx context.Context) (err error) {
	if err := errors.Join(setUpNode(), setUpDocsWorkDir()); err != nil {
		return err
	}
	configPath, err := writeKubeadmConfig()
	if err != nil {
		return err
	}
	if err := r.runInitPhase(ctx, configPath, "certs", "all"); err != nil {
		return err
	}

	// Use the super-admin credentials, because the ordinary admin needs a role
	// binding that does not exist yet.
	if err := r.runInitPhase(ctx, configPath, "kubeconfig", "super-admin"); err != nil {
		return err
	}
	if err := os.Rename("/etc/kubernetes/super-admin.conf", "/etc/kubernetes/admin.conf"); err != nil {
		return err
	}

	kubelet := &fakeKubelet{runner: r}
	kubeletCtx, stopKubelet := context.WithCancel(ctx)
	kubeletErr := make(chan error, 1)
	go func() { kubeletErr <- kubelet.run(kubeletCtx) }()
	defer func() {
		stopKubelet()
		err = errors.Join(err, <-kubeletErr)

		// The log covers every Parallax process that the kubelet has started.
		log, readErr := os.ReadFile(logPath("parallax"))
		err = errors.Join(err, readErr, testkit.CheckNoCrash(log))
		if err != nil {
			printLogTails()
		}
	}()

	if err := r.startControlPlane(ctx, configPath); err != nil {
		return err
	}
	for _, test := range []func(context.Context) error{
		r.testKubectlRun,
		r.testRollout,
		r.testCertificateRenewal,
		r.testRollback,
		r.testManifests,
		r.testChart,
		r.testCronJob,
	} {
		if err := test(ctx); err != nil {
			return err
		}
	}
	return nil
}

// runInitPhase runs one phase of "kubeadm init".
func (r runner) runInitPhase(ctx context.Context, configPath, phase, subphase string) error {
	return r.run(ctx, "kubeadm", "init", "phase", phase, subphase, "--config="+configPath)
}

// startControlPlane starts Parallax, and then etcd and kube-apiserver. Starting
// Parallax first checks that it waits for an etcd that is not running yet.
func (r runner) startControlPlane(ctx context.Context, configPath string) error {
	if err := installParallaxPod(); err != nil {
		return err
	}
	if err := waitForReadyz(ctx, "Parallax to report that it is not ready", http.StatusServiceUnavailable); err != nil {
		return err
	}
	command.Logf("Parallax is waiting for etcd to start")

	if err := r.runInitPhase(ctx, configPath, "etcd", "local"); err != nil {
		return err
	}
	if err := r.runInitPhase(ctx, configPath, "control-plane", "all"); err != nil {
		return err
	}
	if err := waitForReadyz(ctx, "Parallax to be ready", http.StatusOK); err != nil {
		return err
	}
	if err := r.waitForAPIServer(ctx); err != nil {
		return err
	}
	command.Logf("the kubeadm control plane is running, and is connected directly to etcd")

	if err := r.runInitPhase(ctx, configPath, "upload-config", "all"); err != nil {
		return err
	}
	node := []byte(`{"apiVersion":"v1","kind":"Node","metadata":{"name":"` + nodeName + `"}}`)
	if err := r.createObject(ctx, node); err != nil {
		return err
	}
	return waitForSingleMember(ctx)
}

// installParallaxPod copies Parallax's static Pod manifest to the node.
func installParallaxPod() error {
	manifest, err := os.ReadFile(filepath.Join(repoManifestDir, "kubeadm/parallax.yaml"))
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(staticPodDir, "parallax.yaml"), manifest, 0o600)
}

// waitForSingleMember waits until Parallax counts exactly one member. It has to
// recognize that 127.0.0.1 and the address that etcd advertises belong to the
// same member.
func waitForSingleMember(ctx context.Context) error {
	return waitFor(ctx, "Parallax to discover its member", func() error {
		samples, err := scrapeMetrics(ctx)
		if err != nil {
			return err
		}
		if n := parallax.Sum(samples, "parallax_members"); n != 1 {
			return fmt.Errorf("got %v members, want 1", n)
		}
		if n := parallax.Sum(samples, "parallax_unmonitored_members"); n != 0 {
			return fmt.Errorf("got %v unmonitored members, want 0", n)
		}
		return nil
	})
}

// etcdServersArg matches an entry of kubeadm's apiServer.extraArgs that points
// kube-apiserver at etcd. Its groups are the flag's name and value.
var etcdServersArg = regexp.MustCompile(`\{name: (etcd-servers[a-z-]*), value: "(.*?)"\}`)

// testRollout routes kube-apiserver through Parallax by following
// docs/kubernetes.md: first only for Events, and then for all resources.
// Finally, it checks that the setting survives a Kubernetes upgrade.
func (r runner) testRollout(ctx context.Context) error {
	document, err := os.ReadFile("../docs/kubernetes.md")
	if err != nil {
		return err
	}
	args := etcdServersArg.FindAllStringSubmatch(string(document), -1)
	if len(args) != 2 {
		return fmt.Errorf("docs/kubernetes.md has %d steps, want one for Events and one for all resources", len(args))
	}
	eventsOnly, allResources := args[0], args[1]

	for _, step := range []struct {
		arg     []string // a match of etcdServersArg
		version string
	}{
		{eventsOnly, initialVersion},
		{allResources, initialVersion},
		{allResources, upgradedVersion},
	} {
		if err := r.reconfigureAPIServer(ctx, step.arg[0], step.version); err != nil {
			return err
		}
		wantFlag := "--" + step.arg[1] + "=" + step.arg[2]
		flags, err := etcdServersFlags()
		if err != nil {
			return err
		}
		if !slices.Contains(flags, wantFlag) {
			return fmt.Errorf("kubeadm passes %q to kube-apiserver, want %s", flags, wantFlag)
		}
		if err := r.waitForAPIServer(ctx); err != nil {
			return err
		}
		if err := waitForProxyConnections(ctx, true); err != nil {
			return err
		}
		command.Logf("Kubernetes %s: kube-apiserver runs with %s", step.version, wantFlag)
	}
	return nil
}

// reconfigureAPIServer sets kube-apiserver's extra argument and the Kubernetes
// version in the kubeadm-config ConfigMap, and has kubeadm regenerate the
// static Pod manifests. It uses the commands in docs/kubernetes.md.
func (r runner) reconfigureAPIServer(ctx context.Context, extraArg, version string) error {
	// sed makes the changes that a user would make in "kubectl edit".
	editor := fmt.Sprintf("sed -i 's|apiServer: .*|apiServer: {extraArgs: [%s]}|; "+
		"s|kubernetesVersion: .*|kubernetesVersion: %s|'", extraArg, version)
	if err := os.Setenv("KUBE_EDITOR", editor); err != nil {
		return err
	}
	if err := r.runDocumented(ctx, "kubectl -n kube-system edit configmap", "kubeadm-config"); err != nil {
		return err
	}
	return r.runDocumented(ctx, "kubeadm upgrade node phase control-plane", "")
}

// testRollback runs the rollback script, and checks that kube-apiserver becomes
// ready again and that no client remains connected to Parallax.
func (r runner) testRollback(ctx context.Context) error {
	if err := r.run(ctx, filepath.Join(repoManifestDir, "kubeadm/back")); err != nil {
		return err
	}
	if err := waitForProxyConnections(ctx, false); err != nil {
		return err
	}
	if err := r.waitForAPIServer(ctx); err != nil {
		return err
	}
	flags, err := etcdServersFlags()
	command.Logf("after the rollback, kube-apiserver runs with %s", strings.Join(flags, " "))
	return err
}

// etcdServersFlags returns the --etcd-servers and --etcd-servers-overrides
// flags in kube-apiserver's static Pod manifest.
func etcdServersFlags() ([]string, error) {
	manifest, err := os.ReadFile(filepath.Join(staticPodDir, "kube-apiserver.yaml"))
	return regexp.MustCompile(`--etcd-servers\S*`).FindAllString(string(manifest), -1), err
}

// waitForAPIServer waits until kube-apiserver is ready. Its readiness check
// includes a request to etcd.
func (r runner) waitForAPIServer(ctx context.Context) error {
	return waitFor(ctx, "kube-apiserver", func() error {
		return r.run(ctx, "kubectl", "get", "--raw=/readyz")
	})
}

// waitForProxyConnections waits until Parallax has at least one client
// connection if wantAny is true, or none if it is false.
func waitForProxyConnections(ctx context.Context, wantAny bool) error {
	return waitFor(ctx, "kube-apiserver's connections", func() error {
		samples, err := scrapeMetrics(ctx)
		if err != nil {
			return err
		}
		if n := parallax.Sum(samples, "parallax_proxy_connections"); (n > 0) != wantAny {
			return fmt.Errorf("%v connections are open", n)
		}
		return nil
	})
}

// waitForReadyz waits until Parallax's /readyz endpoint returns wantStatus.
func waitForReadyz(ctx context.Context, description string, wantStatus int) error {
	return waitFor(ctx, description, func() error {
		_, err := getFromParallax(ctx, "/readyz", wantStatus)
		return err
	})
}

// scrapeMetrics returns the current values of Parallax's metrics.
func scrapeMetrics(ctx context.Context) (map[string]float64, error) {
	body, err := getFromParallax(ctx, "/metrics", http.StatusOK)
	if err != nil {
		return nil, err
	}
	return parallax.ParseMetrics(body)
}

// getFromParallax sends a GET request to Parallax's metrics listener and
// returns the response body. Any status other than wantStatus is an error.
func getFromParallax(ctx context.Context, path string, wantStatus int) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, metricsBaseURL+path, nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != wantStatus {
		err = fmt.Errorf("%s: %s %s", path, resp.Status, body)
	}
	return body, err
}
