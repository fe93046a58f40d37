package session

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// kubernetesMarkerKeys holds the key of the kube-system namespace, which every
// Kubernetes cluster has and which cannot be deleted, under the default prefix
// and under OpenShift's. The prefix alone would prove nothing, because service
// registries use /registry too.
var kubernetesMarkerKeys = []string{"/registry/namespaces/kube-system", "/kubernetes.io/namespaces/kube-system"}

// hasKubernetesData reports whether any reachable member has one of the
// kubernetesMarkerKeys. It reads no values.
func hasKubernetesData(ctx context.Context, c *etcdclient.Cluster) bool {
	checker := scrub.NewChecker(0, c.Breaker)
	checker.ReadTimeout = time.Second
	for _, m := range c.View().Members {
		probe := m.LastProbe()
		if !probe.Reachable {
			continue
		}
		for _, key := range kubernetesMarkerKeys {
			r := kvcheck.Range{Key: []byte(key), Revision: probe.Status.GetHeader().GetRevision()}
			resp := checker.ReadPage(ctx, m, r, kvcheck.Options{Limit: 1, KeysOnly: true, IgnoreBackoff: true})
			if resp.Status != kvcheck.OK {
				break
			}
			if len(resp.KVs) > 0 && string(resp.KVs[0].Key) == key {
				return true
			}
		}
	}
	return false
}
