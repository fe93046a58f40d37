package gateway

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// encodeLine returns the JSON string of a line of base64, as Ruby's Base64.encode64 and Python's
// base64.encodebytes write it. etcd 3.5 ignores the line break. So does protojson, but only if the base64
// has no padding, so at least one text in a request must have a length that is not a multiple of three.
func encodeLine(text string) string { return `"` + encode(text) + `\n"` }

// postText sends JSON as it is written to a path below /v3/, and returns the response.
func (c *client) postText(t *testing.T, path, text string) (httpStatus int, body []byte, _ error) {
	t.Helper()
	req, err := http.NewRequestWithContext(testContext(t), http.MethodPost, c.url+"/v3/"+path, strings.NewReader(text))
	require.NoError(t, err)
	resp, err := c.http.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	body, err = io.ReadAll(resp.Body)
	return resp.StatusCode, body, err
}

// readVictim sends a range request for victimKey until it is answered, and returns the value.
func (c *client) readVictim(t *testing.T, request string) string {
	t.Helper()
	var body []byte
	harness.Eventually(t, "a response", func() bool {
		var err error
		_, body, err = c.postText(t, "kv/range", request) // a withheld response closes the connection
		return err == nil
	})
	resp := new(pb.RangeResponse)
	require.NoError(t, protojson.Unmarshal(body, resp), "%s", body)
	require.Len(t, resp.Kvs, 1)
	return string(resp.Kvs[0].Value)
}

func TestLineBreakInBase64_LeavesClientProtected(t *testing.T) {
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		s := startSite(t, cluster.Options{Version: binary.Etcd35})
		s.populate(t, 100_000)
		url, p := r.open(t, s)
		c, read := s.newClient(t, url, http1), `{"key":`+encodeLine(victimKey)+`}`

		if r == defaultProxy {
			t.Run("a read counts as protected", func(t *testing.T) {
				// On a busy host, the peers can be too slow for one call.
				harness.Eventually(t, "a protected response", func() bool {
					_, _, err := c.postText(t, "kv/range", `{"key":`+encodeLine(prefix+"absent")+`}`)
					require.NoError(t, err)
					require.Zero(t, countResponses(t, p, `reason="unverifiable"`), "unverifiable responses")
					require.Zero(t, countResponses(t, p, undecodedLabel), "undecoded responses")
					return countResponses(t, p, protectedLabel) > 0
				})
			})
		}

		t.Run("a corrupt value", func(t *testing.T) {
			s.corruptVictim(t)
			var values []string
			for range 20 {
				values = append(values, c.readVictim(t, read))
			}
			r.requireOutcome(t, p, values)
		})
	})
}

// TestLineBreakInBase64_DamagesNoMember sends a transaction that only the serving member would reject.
func TestLineBreakInBase64_DamagesNoMember(t *testing.T) {
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		const key = prefix + "written"
		s := startSite(t, cluster.Options{Version: binary.Etcd35})
		url, _ := r.open(t, s)

		httpStatus, body, err := s.newClient(t, url, http1).postText(t, "kv/txn", fmt.Sprintf(
			`{"success":[{"request_put":{"key":%s,"value":%s}},{"request_range":{"key":%s,"revision":%d}}]}`,
			encodeLine(key), encodeLine("v"), encodeLine(readKey), futureRevision))
		require.NoError(t, err)
		assert.Equal(t, http.StatusBadRequest, httpStatus)
		assert.Contains(t, string(body), "future revision")

		if writers := s.membersWith(t, key); r == defaultProxy {
			assert.Empty(t, writers, "the members that made the write")
		} else {
			assert.Len(t, writers, len(s.Members)-1, "the members that made the write")
		}
	})
}

// TestUnreadableRequest_ShowsInStatus repeats a field, which etcd 3.5 accepts. Parallax does not guess which
// of the two values etcd has used.
func TestUnreadableRequest_ShowsInStatus(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{Version: binary.Etcd35})
	// With only one endpoint, the clients would count as degraded whatever they send.
	p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints()})
	c := s.newClient(t, p.ClientURL, http1)
	safety := func() report.ClientSafety { return harness.StatusReport(t, p).Monitoring.Clients.Safety }
	harness.Eventually(t, "the clients to count as protected", func() bool {
		require.NoError(t, c.call(testContext(t), "kv/range", listRequest, new(pb.RangeResponse)))
		return safety() == report.SafetyProtected
	})

	httpStatus, body, err := c.postText(t, "kv/range", fmt.Sprintf(`{"key":%q,"key":%q}`, encode("a"), encode("b")))
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, httpStatus, "%s", body)
	harness.Eventually(t, "the clients to count as only monitored", func() bool {
		return safety() == report.SafetyMonitored
	})
}
