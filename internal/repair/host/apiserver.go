package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/launch"
)

// apiServer returns the node's kube-apiserver Pod. The boolean is true only if both kube-apiserver
// and etcd are static Pods, and is always false on error.
func (h *Host) apiServer(ctx context.Context) (*staticPod, bool, error) {
	svc, err := h.loadService(ctx)
	if _, ok := svc.(*etcdPod); !ok || err != nil {
		return nil, false, err
	}

	pod, err := loadStaticPod(h.OS, "kube-apiserver")
	if errors.Is(err, errNoManifest) {
		return nil, false, nil
	}
	return pod, err == nil, err
}

// CheckAPIServerStop returns the error with which [Host.StopAPIServer] would refuse, and changes
// nothing.
func (h *Host) CheckAPIServerStop(ctx context.Context) error {
	pod, ok, err := h.apiServer(ctx)
	if !ok {
		return err
	}
	return pod.checkManifestMovable(ctx)
}

// ProbeAPIServer sends the readiness probe of [Host.StartAPIServer] once, and returns an error that
// names the probe's URL if it fails. It does nothing unless this is a kubeadm node.
func (h *Host) ProbeAPIServer(ctx context.Context) error {
	pod, ok, err := h.apiServer(ctx)
	if !ok {
		return err
	}
	process, err := pod.process()
	if err != nil {
		return err
	}
	if _, err := h.OS.Get(ctx, readinessURL(process)); err != nil {
		return fmt.Errorf("%s: %w", readinessURL(process), err)
	}
	return nil
}

// StopAPIServer stops the kube-apiserver of a kubeadm node, and does nothing on other hosts.
//
// The kubelet calls kube-apiserver before it starts a static Pod. If kube-apiserver were left
// running without its etcd, that call would hang and delay etcd's start by minutes.
func (h *Host) StopAPIServer(ctx context.Context) error {
	pod, ok, err := h.apiServer(ctx)
	if !ok {
		return err
	}
	if err := pod.checkManifestMovable(ctx); err != nil {
		return err
	}
	return pod.stop(ctx)
}

// StartAPIServer undoes [Host.StopAPIServer], and waits up to h.StartTimeout for kube-apiserver to
// pass its readiness probe. If kube-apiserver responds but refuses the probe, as it does with
// --anonymous-auth=false, the error wraps [ErrNeedsCredentials].
func (h *Host) StartAPIServer(ctx context.Context) error {
	pod, ok, err := h.apiServer(ctx)
	if !ok {
		return err
	}

	// There is nothing to move back if kube-apiserver was never stopped, or if an earlier call
	// restored the manifest and then timed out.
	if err := ignoreNotExist(pod.restoreManifest()); err != nil {
		return err
	}

	// etcd and kube-apiserver share RepairDir, so whichever is restored last removes it.
	if err := removeFilesAndEmptyDir(h.OS, config.RepairDir); err != nil {
		return err
	}

	process, err := pod.process()
	if err != nil {
		return err
	}
	var probeErr error
	isAnswered := func() (bool, error) {
		_, probeErr = h.OS.Get(ctx, readinessURL(process))
		return probeErr == nil || errors.Is(probeErr, ErrNeedsCredentials), nil
	}
	if err := poll(ctx, h.StartTimeout, isAnswered); err != nil {
		return fmt.Errorf("kube-apiserver did not become ready at %s: %w (%w)\nTo see its log, run: %s",
			readinessURL(process), err, probeErr, pod.logCommand())
	}
	return probeErr
}

// process returns what the Pod's original manifest starts.
func (p *staticPod) process() (launch.Process, error) {
	process, err := launch.ParseContainer(p.originalManifest, p.component)
	if err != nil {
		return process, fmt.Errorf("failed to parse the manifest of %s: %w", p.component, err)
	}
	return process, nil
}

// readinessURL derives the URL of the readiness probe from kube-apiserver's flags, as kubeadm does.
func readinessURL(process launch.Process) string {
	flags := process.APIServerSettings()
	address := net.JoinHostPort(cmp.Or(flags["advertise-address"], "localhost"), cmp.Or(flags["secure-port"], "6443"))
	return "https://" + address + "/readyz"
}
