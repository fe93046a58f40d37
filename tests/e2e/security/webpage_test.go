package security

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestWebPage_CannotReadThroughItsOwnHostName(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	for name, useTLS := range map[string]bool{"TLS members": true, "plain members": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Size: 1, TLS: useTLS})
			var flags []string
			if useTLS {
				flags = append(c.ClientFlags(), "--allow-unauthenticated-clients")
			}
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: flags})
			statusOf := func(method, url, host string) int {
				request, err := http.NewRequestWithContext(t.Context(), method, url, nil)
				require.NoError(t, err)
				request.Host = host
				response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
				require.NoError(t, err)
				require.NoError(t, response.Body.Close())
				return response.StatusCode
			}

			urls := []string{p.AdminURL + "/metrics", p.ClientURL + "/metrics", p.ClientURL + "/debug/vars"}
			for _, url := range urls {
				assert.Equal(t, http.StatusMisdirectedRequest, statusOf(http.MethodGet, url, "page.example:2379"), url)
				for _, host := range []string{"localhost:2379", "127.0.0.1:2379", "[::1]:2379"} {
					assert.Equal(t, http.StatusOK, statusOf(http.MethodGet, url, host), "%s at %s", url, host)
				}
			}

			// A client may know the proxy by a name from /etc/hosts.
			for path, method := range map[string]string{
				"/version": http.MethodGet, "/health": http.MethodGet, "/v3/cluster/member/list": http.MethodPost,
			} {
				assert.Equal(t, http.StatusOK, statusOf(method, p.ClientURL+path, "etcd.internal:2379"), path)
			}
			// nginx sends the name of its upstream block.
			for _, url := range []string{
				p.ClientURL + "/livez", p.ClientURL + "/readyz", p.ClientURL + "/readyz/linearizable_read",
				p.AdminURL + "/livez",
			} {
				assert.Equal(t, http.StatusOK, statusOf(http.MethodGet, url, "etcd"), url)
			}
			_, err := harness.Connect(t, p.ClientURL).Get(t.Context(), secretKey)
			assert.NoError(t, err)
		})
	}
}
