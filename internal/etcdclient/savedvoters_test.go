package etcdclient

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/safefile"
)

// A proxyHost is the host of a cluster's first member, which is down. The host's proxy has saved
// all three voters. Its only endpoint is another address of that member.
type proxyHost struct {
	*testing.T
	*etcdtest.Cluster
	root, pinPath string
	pin           routing.ClusterPin
	// seed is the command's only endpoint. By default, it is the proxy's endpoint.
	seed     string
	progress strings.Builder
}

func newProxyHost(t *testing.T) *proxyHost {
	h := &proxyHost{T: t, Cluster: etcdtest.Start(t, 3, 5), root: t.TempDir()}
	h.pinPath = filepath.Join(h.root, config.ServiceStateDir, config.PinFileName)
	h.pin.ClusterID = h.Members[0].ClusterID
	for _, m := range h.Members {
		voter := routing.Voter{ID: uint64(m.ID), Addresses: []endpoint.Endpoint{m.Endpoint()}}
		h.pin.Voters = append(h.pin.Voters, voter)
	}
	h.Members[0].Stop()
	h.setProxyEndpoint("http://127.0.0.1:1")
	return h
}

func (h *proxyHost) setProxyEndpoint(url string) {
	e, err := endpoint.Parse(endpoint.Server, url)
	require.NoError(h.T, err)
	h.seed, h.pin.ConfiguredEndpoints = url, []endpoint.Endpoint{e}
	require.NoError(h.T, safefile.WriteState(h.pinPath, config.PinField, h.pin))
}

func (h *proxyHost) connect() (*Target, *Cluster, error) {
	target, err := resolveTarget(h.T, nil, "--endpoints="+h.seed)
	require.NoError(h.T, err)
	target.RootDir = h.root
	c, err := target.Connect(h.Context(), cli.NewProgress(&h.progress))
	if err == nil {
		h.Cleanup(c.Close)
	}
	return target, c, err
}

func TestConnect_UsesSavedVotersIfEndpointIsSilent(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*proxyHost){
		"the proxy's endpoint": func(*proxyHost) {},
		"a voter's address":    func(h *proxyHost) { h.seed = h.URLs()[0] },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newProxyHost(t)
				prepare(h)
				_, c, err := h.connect()
				require.NoError(t, err)
				assert.Len(t, c.View().Members, 3)
				assert.Contains(t, c.SavedVotersNote, h.seed+" does not respond")
				assert.Contains(t, c.SavedVotersNote, strings.Join(h.URLs()[1:], ", "))
				assert.Contains(t, h.progress.String(), h.URLs()[2], "the operator is not told")
			})
		})
	}
}

// The saved addresses would receive the operator's credentials, so they must not even be asked.
func TestConnect_IgnoresUnsuitableSavedVoters(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*proxyHost){
		"no file":                     func(h *proxyHost) { require.NoError(h.T, os.Remove(h.pinPath)) },
		"damaged file":                func(h *proxyHost) { require.NoError(h.T, os.Truncate(h.pinPath, 100)) },
		"world-writable file":         func(h *proxyHost) { require.NoError(h.T, os.Chmod(h.pinPath, 0o666)) },
		"world-writable directory":    func(h *proxyHost) { require.NoError(h.T, os.Chmod(h.root, 0o777)) },
		"endpoint of another cluster": func(h *proxyHost) { h.seed = "http://127.0.0.1:2" },
		"downgrade from TLS":          func(h *proxyHost) { h.setProxyEndpoint("https://127.0.0.1:1") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newProxyHost(t)
				prepare(h)
				target, _, err := h.connect()
				require.Error(t, err)
				assert.True(t, target.AskedOnlyOneMember(err))
				for _, m := range h.Members {
					m.Update(func(m *etcdtest.Member) { assert.Empty(t, m.CallCounts, m.URL) })
				}
			})
		})
	}
}

func TestConnect_RejectsAnotherClusterAtSavedAddresses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		h := newProxyHost(t)
		for _, m := range h.Members {
			m.Update(func(m *etcdtest.Member) { m.ClusterID++ })
		}
		target, _, err := h.connect()
		require.ErrorContains(t, err, "could not be identified as cluster")
		assert.True(t, target.AskedOnlyOneMember(err))
	})
}

// A wiped member that starts its own cluster can keep the cluster ID and its member ID.
func TestConnect_RejectsClusterWithoutMajorityOfSavedVoters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		h := newProxyHost(t)
		h.Members[2].Stop()
		h.Members[0].Update(func(m *etcdtest.Member) { m.Removed = true })
		h.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
		h.Members[1].Update(func(m *etcdtest.Member) { m.LeaderID = m.ID })
		_, _, err := h.connect()
		require.ErrorContains(t, err, "could not be identified as cluster")
	})
}

func TestConnect_ReportsThatSavedVotersAreSilentToo(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		h := newProxyHost(t)
		h.Members[1].Stop()
		h.Members[2].Stop()
		target, _, err := h.connect()
		require.Error(t, err)
		assert.False(t, target.AskedOnlyOneMember(err))
	})
}
