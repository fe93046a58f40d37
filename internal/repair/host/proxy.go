package host

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/launch"
)

// ErrNotProxied means that kube-apiserver may be able to reach etcd without going through this
// node's Parallax proxy, or that the proxy does not respond.
var ErrNotProxied = errors.New("it is not known to use only this node's proxy")

// ProxyStatus returns the status of the Parallax proxy at the default admin address. A repair uses
// the status to decide whether kube-apiserver can keep running while the local etcd is stopped.
//
// ProxyStatus returns [ErrNotProxied], possibly wrapped, unless every etcd URL of the node's
// kube-apiserver points to that proxy. It also fails if kube-apiserver is not ready. The error
// messages are meant for a sentence about kube-apiserver, and refer to it as "it".
func (h *Host) ProxyStatus(ctx context.Context) (*report.Report, error) {
	pod, ok, err := h.apiServer(ctx)
	if err != nil {
		return nil, err
	}
	if !ok || pod.configState != configOriginal {
		return nil, ErrNotProxied
	}

	process, err := pod.process()
	if err != nil {
		return nil, err
	}
	urls := etcdURLs(process)
	if len(urls) == 0 {
		return nil, ErrNotProxied
	}

	admin := config.Default().ListenAdminURLs[0].String()
	var status report.Report
	body, err := h.OS.Get(ctx, admin+"/v1/status")
	if err != nil || json.Unmarshal(body, &status) != nil || status.SchemaVersion != report.Schema ||
		status.Monitoring == nil || status.Monitoring.Mode != report.ModeProxy {
		return nil, fmt.Errorf("%w (none responds at %s)", ErrNotProxied, admin)
	}

	// Matching a listen URL is not enough. Unless the address is loopback, it may be a name that
	// resolves to several hosts.
	for _, url := range urls {
		ep, err := endpoint.Parse(endpoint.Server, url)
		if err != nil || !ep.IsLoopback() || !slices.Contains(status.Monitoring.Instance.ListenURLs, ep.String()) {
			return nil, fmt.Errorf("%w (it uses %s)", ErrNotProxied, endpoint.QuoteRedacted(url))
		}
	}

	switch _, err := h.OS.Get(ctx, readinessURL(process)); {
	case errors.Is(err, ErrNeedsCredentials):
		return nil, fmt.Errorf("it is not known to be ready (%w)", err)
	case err != nil:
		return nil, errors.New("it is not ready")
	}
	return &status, nil
}

// etcdURLs returns all etcd URLs on kube-apiserver's command line, or nil if a wrapper or a
// $(VARIABLE) argument could add more.
func etcdURLs(process launch.Process) []string {
	args := process.Args
	hasVariable := slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "$(") })
	if len(args) == 0 || !strings.HasSuffix("/"+args[0], "/kube-apiserver") || hasVariable {
		return nil
	}

	settings := process.APIServerSettings()
	isComma := func(r rune) bool { return r == ',' }
	urls := strings.FieldsFunc(settings["etcd-servers"], isComma)
	// Each override has the form group/resource#URL;URL.
	for override := range strings.FieldsFuncSeq(settings["etcd-servers-overrides"], isComma) {
		_, servers, _ := strings.Cut(override, "#")
		urls = append(urls, strings.Split(servers, ";")...)
	}
	return urls
}
