package host

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report"
)

// standbyManifestPath is written by deploy/kubernetes/kubeadm/upgrade.
const standbyManifestPath = manifestDir + "/parallax-standby.yaml"

// ErrNotProxied means that kube-apiserver may have a way to etcd other than a
// proxy that responds on this host.
var ErrNotProxied = errors.New("it is not known to use only this node's proxy")

// ProxyStatus returns the status of the proxy at the default admin address. It
// fails unless the node's kube-apiserver is ready, and all of its etcd URLs are
// that proxy. The text of an error refers to kube-apiserver as "it".
func (h *Host) ProxyStatus(ctx context.Context) (*report.Report, error) {
	pod, ok, err := h.apiServer(ctx)
	if err != nil {
		return nil, err
	}
	if !ok || pod.repairModification != configOriginal {
		return nil, ErrNotProxied
	}
	args, err := apiServerArgs(pod.originalManifest)
	if err != nil {
		return nil, err
	}
	urls := etcdURLs(args)
	if len(urls) == 0 {
		return nil, ErrNotProxied
	}

	// During an upgrade, a second proxy shares the client port.
	if hasStandby, err := exists(h.OS, standbyManifestPath); hasStandby || err != nil {
		return nil, fmt.Errorf("%w (it may use the standby Pod)", ErrNotProxied)
	}

	admin := config.Default().ListenAdminURLs[0].String()
	var status report.Report
	body, err := h.OS.Get(ctx, admin+"/v1/status")
	if err != nil || json.Unmarshal(body, &status) != nil || status.SchemaVersion != report.Schema ||
		status.Monitoring == nil || status.Monitoring.Mode != report.ModeProxy {
		return nil, fmt.Errorf("%w (none responds at %s)", ErrNotProxied, admin)
	}
	for _, url := range urls {
		ep, err := endpoint.Parse(endpoint.Server, url)
		if err != nil || !ep.IsLoopback() || !slices.Contains(status.Monitoring.Instance.ListenURLs, ep.String()) {
			return nil, fmt.Errorf("%w (it uses %s)", ErrNotProxied, endpoint.QuoteRedacted(url))
		}
	}
	if !h.isAPIServerReady(ctx, args) {
		return nil, errors.New("it is not ready")
	}
	return &status, nil
}

// etcdURLs returns all etcd URLs on kube-apiserver's command line, or nil if a
// wrapper or a variable could add others. Repeated flags accumulate.
func etcdURLs(args []string) []string {
	hasVariable := slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "$(") })
	if len(args) == 0 || !strings.HasSuffix("/"+args[0], "/kube-apiserver") || hasVariable {
		return nil
	}
	var urls []string
	for i := range args {
		switch name, value, _ := parseFlag(args[i:]); strings.ReplaceAll(name, "_", "-") {
		case "etcd-servers":
			urls = append(urls, strings.Split(value, ",")...)
		case "etcd-servers-overrides":
			// Each override has the form group/resource#URL;URL.
			for override := range strings.SplitSeq(value, ",") {
				_, servers, _ := strings.Cut(override, "#")
				urls = append(urls, strings.Split(servers, ";")...)
			}
		}
	}
	return urls
}
