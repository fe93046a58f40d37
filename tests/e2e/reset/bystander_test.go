package reset

import (
	"testing"

	"github.com/stretchr/testify/assert"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestBystander_WithOptionsOfKubernetesNoticesNothing has clients of a healthy member that watch a prefix outside
// /registry/, while another member skips a write to another key.
func TestBystander_WithOptionsOfKubernetesNoticesNothing(t *testing.T) {
	t.Parallel()
	s := startSite(t)
	connect(t, s.proxy.ClientURL, s.divergent) // a member that has had no client causes no reset

	caches, controls := map[string]*cache{}, map[string]*cache{}
	for name, option := range map[string]clientv3.OpOption{
		"prev_kv":         clientv3.WithPrevKV(),
		"progress_notify": clientv3.WithProgressNotify(), // npm's etcd3 always asks for it
	} {
		h := habits{list: listAtOnce, watchOptions: []clientv3.OpOption{option}}
		caches[name] = startCache(t, s.proxy.ClientURL, s.healthy, h)
		controls[name] = startCache(t, s.healthy.ClientURL, s.healthy, h)
	}

	s.skipWrite(t, "/other")
	s.waitForResetToBegin(t)
	s.waitForResetToSettle(t)
	s.put(t, lastKey, "v")

	for name, c := range caches {
		t.Run(name, func(t *testing.T) {
			got, direct := c.waitForValue(t, lastKey, "v"), controls[name].waitForValue(t, lastKey, "v")
			assert.Empty(t, got.resets, "resets")
			assert.Equal(t, direct.lists, got.lists, "lists")
			assert.Equal(t, direct.values, got.values)
		})
	}
}
