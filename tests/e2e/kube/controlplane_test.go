package main

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	apiServerPort         = 6443
	controllerManagerPort = 10257
	schedulerPort         = 10259

	// startTimeout is generous because the CPUs may be shared with other tests.
	startTimeout = 3 * time.Minute

	// stopTimeout allows for kube-apiserver's graceful shutdown, which waits up
	// to a minute for requests in flight.
	stopTimeout = 90 * time.Second
)

// A controlPlane is a running kube-apiserver, optionally with a controller
// manager and a scheduler. There are no kubelets. The embedded client has
// administrator rights.
type controlPlane struct {
	*apiClient
	binaries  binaryPaths
	dir       string // holds the logs, certificates and kubeconfig files
	storage   storageConfig
	ip        string
	ca        *testutil.CA
	processes []*process.Process // kube-apiserver is first
}

// A storageConfig specifies how kube-apiserver connects to etcd.
type storageConfig struct {
	urls []string

	// certSource is the etcd cluster whose CA and client certificate
	// kube-apiserver uses. It is nil for a Unix socket, which has no TLS.
	certSource *cluster.Cluster

	// keyPrefix is the value of --etcd-prefix. If it is empty, kube-apiserver
	// uses its default.
	keyPrefix string
}

// flags returns the kube-apiserver flags for s.
func (s storageConfig) flags() []string {
	flags := []string{"--etcd-servers=" + strings.Join(s.urls, ",")}
	if s.keyPrefix != "" {
		flags = append(flags, "--etcd-prefix="+s.keyPrefix)
	}
	if s.certSource != nil {
		flags = append(flags,
			"--etcd-cafile="+s.certSource.CA.CertFile,
			"--etcd-certfile="+s.certSource.ClientPair.CertFile,
			"--etcd-keyfile="+s.certSource.ClientPair.KeyFile,
		)
	}
	return flags
}

// startControlPlane starts a kube-apiserver and waits until it is ready. If
// withControllers is true, it also starts a controller manager and a scheduler.
func startControlPlane(
	ctx context.Context, binaries binaryPaths, dir string, storage storageConfig, withControllers bool,
) (_ *controlPlane, err error) {
	p := &controlPlane{binaries: binaries, dir: dir, storage: storage}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.close())
		}
	}()

	p.ip, err = loopback.Address(apiServerPort, controllerManagerPort, schedulerPort)
	if err != nil {
		return nil, err
	}
	p.ca = testutil.NewCA(filepath.Join(dir, "pki"))
	adminCert := p.ca.Issue("admin", func(cert *x509.Certificate) {
		// Kubernetes treats the certificate's organizations as the user's groups.
		cert.Subject.Organization = []string{"system:masters"}
	})
	p.apiClient = newAPIClient(p.apiServerURL(), p.ca, adminCert)

	if err := p.startAPIServer(ctx); err != nil {
		return p, err
	}
	if !withControllers {
		return p, nil
	}
	return p, p.startControllers()
}

func (p *controlPlane) apiServerURL() string {
	return loopback.URL("https", p.ip, apiServerPort)
}

// startAPIServer starts kube-apiserver and waits until it is ready. It may be
// called again after close.
func (p *controlPlane) startAPIServer(ctx context.Context) error {
	serverCert := p.ca.Issue("apiserver", testutil.WithHosts(p.ip))
	tokenKeys := p.ca.Issue("tokens")
	flags := append(p.storage.flags(),
		"--bind-address="+p.ip,
		"--advertise-address="+p.ip,
		fmt.Sprint("--secure-port=", apiServerPort),
		// Kubernetes does not allow a loopback address as an endpoint of the
		// "kubernetes" Service.
		"--endpoint-reconciler-type=none",
		"--tls-cert-file="+serverCert.CertFile,
		"--tls-private-key-file="+serverCert.KeyFile,
		"--client-ca-file="+p.ca.CertFile,
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file="+tokenKeys.CertFile,
		"--service-account-signing-key-file="+tokenKeys.KeyFile,
		"--authorization-mode=Node,RBAC",
		"--service-cluster-ip-range=10.96.0.0/16",
		// Compact five times as often as by default, so that lists and watches
		// encounter compactions during the test.
		"--etcd-compaction-interval=1m",
	)
	if err := p.startComponent("kube-apiserver", flags...); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	return wait.Until(ctx, "kube-apiserver to be ready", func() error {
		if server := p.processes[0]; !server.Running() {
			return wait.Permanent(fmt.Errorf("it exited (%s); see %s", server.State(), p.logPath("kube-apiserver")))
		}
		return p.checkReady(ctx)
	})
}

// startControllers starts kube-controller-manager and kube-scheduler.
func (p *controlPlane) startControllers() error {
	for name, flags := range map[string][]string{
		"kube-controller-manager": {
			fmt.Sprint("--secure-port=", controllerManagerPort),
			"--root-ca-file=" + p.ca.CertFile,
			"--service-account-private-key-file=" + filepath.Join(p.dir, "pki", "tokens.key"),
			"--use-service-account-credentials",
			// Keep the Nodes ready although no kubelet sends heartbeats.
			"--node-monitor-grace-period=1h",
		},
		"kube-scheduler": {fmt.Sprint("--secure-port=", schedulerPort)},
	} {
		kubeconfig, err := p.writeKubeconfig(name)
		if err != nil {
			return err
		}
		flags = append(flags, "--kubeconfig="+kubeconfig, "--bind-address="+p.ip, "--leader-elect=false",
			"--kube-api-qps=300", "--kube-api-burst=600")
		if err := p.startComponent(name, flags...); err != nil {
			return err
		}
	}
	return nil
}

// writeKubeconfig issues a client certificate for a control plane component,
// writes a kubeconfig file that uses it, and returns the file's path.
func (p *controlPlane) writeKubeconfig(component string) (string, error) {
	const entry = "it" // the name of the only cluster, user and context
	cert := p.ca.Issue(component, testutil.WithCommonName("system:"+component))
	content, err := json.Marshal(object{
		"apiVersion":      "v1",
		"kind":            "Config",
		"current-context": entry,
		"clusters": []object{{
			"name":    entry,
			"cluster": object{"server": p.apiServerURL(), "certificate-authority": p.ca.CertFile},
		}},
		"users": []object{{
			"name": entry,
			"user": object{"client-certificate": cert.CertFile, "client-key": cert.KeyFile},
		}},
		"contexts": []object{{
			"name":    entry,
			"context": object{"cluster": entry, "user": entry},
		}},
	})
	if err != nil {
		return "", err
	}
	path := filepath.Join(p.dir, component+".kubeconfig")
	return path, os.WriteFile(path, content, 0o600)
}

func (p *controlPlane) logPath(component string) string {
	return filepath.Join(p.dir, component+".log")
}

// startComponent starts the named Kubernetes binary and sends its output to a
// log file.
func (p *controlPlane) startComponent(name string, flags ...string) error {
	log, err := os.Create(p.logPath(name))
	if err != nil {
		return err
	}
	defer log.Close()

	proc, err := process.Start(process.Spec{Path: p.binaries[name], Args: flags, Stdout: log, Stderr: log})
	if err != nil {
		return err
	}
	p.processes = append(p.processes, proc)
	return nil
}

// checkRunning returns an error if any control plane process has exited.
// kube-apiserver exits if it cannot reach etcd on startup, and the other
// components can exit if they cannot reach kube-apiserver.
func (p *controlPlane) checkRunning() error {
	for _, proc := range p.processes {
		if !proc.Running() {
			return fmt.Errorf("a control plane process exited (%s); the logs are in %s", proc.State(), p.dir)
		}
	}
	return nil
}

// close stops all control plane processes, with kube-apiserver last.
func (p *controlPlane) close() error {
	var errs []error
	for _, proc := range slices.Backward(p.processes) {
		errs = append(errs, proc.Terminate(stopTimeout))
	}
	p.processes = nil
	if p.apiClient != nil {
		p.httpClient.CloseIdleConnections()
	}
	return errors.Join(errs...)
}
