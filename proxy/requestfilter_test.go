package proxy

import (
	"bufio"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/http1"
)

// roundTrip sends a request header and returns the status code, or 0 if the
// connection was closed without a response.
func roundTrip(c net.Conn, header string) int {
	_, _ = io.WriteString(c, header+headerTerminator) // a write error surfaces when the response is read
	response, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body)
	return response.StatusCode
}

func TestRequestFilter_FirstRequest(t *testing.T) {
	const (
		ok, rejected = http.StatusOK, http.StatusMisdirectedRequest
		get          = "GET /health HTTP/1.1\r\nHost: "
		getMetrics   = "GET /metrics HTTP/1.1\r\nHost: "
		post         = "POST /v3/kv/put HTTP/1.1\r\nContent-Length: 0\r\nHost: "
	)
	pki := newPKI(t)
	handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
	tlsMember, plainMember := pki.startHTTPMember(t, handler), startHTTPMember(t, handler)
	for _, tc := range []struct {
		name, hosts, request string
		wantTLS, wantPlain   int // the status with a TLS member and with a plaintext member
	}{
		{"service name under a public suffix", "", get + "etcd.prod:2379", ok, ok},
		{"wildcard", "localhost *", post + "etcd.example.com", ok, ok},
		{"no host", "", "GET /health HTTP/1.0", ok, ok},
		{"listed name", "etcd.prod ::1", get + "ETCD.prod:2379", ok, ok},
		{"listed address", "etcd.prod ::1", get + "[::1]:2379", ok, ok},
		{"unlisted name", "etcd.prod", get + "evil.example:2379", rejected, rejected},
		{"subdomain of a listed name", "etcd.prod", get + "a.etcd.prod", rejected, rejected},
		{"unlisted loopback address", "etcd.prod", get + "127.0.0.1:2379", rejected, rejected},
		{"URL typed into a browser", "", get + "127.0.0.1\r\nSec-Fetch-Site: none", ok, ok},
		{"cross-site image", "", get + "127.0.0.1\r\nSec-Fetch-Site: cross-site", rejected, ok},
		{"image from another port", "", get + "127.0.0.1\r\nSec-Fetch-Site: same-site", rejected, ok},
		{"cross-site form", "", post + "127.0.0.1\r\nOrigin: https://evil.example", rejected, ok},
		{"opaque origin", "", post + "127.0.0.1\r\nOrigin: null", rejected, ok},
		{"DNS rebinding", "", post + "evil.example\r\nOrigin: http://evil.example", rejected, rejected},
		{"DNS rebinding with GET", "", getMetrics + "evil.example:2379", rejected, rejected},
		{"DNS rebinding with the default list", "*", getMetrics + "evil.example", rejected, rejected},
		{"DNS rebinding below /version", "", "GET /version/../metrics HTTP/1.1\r\nHost: a.example", rejected, rejected},
		{"version under a name", "", "GET /version HTTP/1.1\r\nHost: etcd.prod", ok, ok},
		{"health with a query under a name", "", "GET /health?serializable=true HTTP/1.1\r\nHost: etcd.prod", ok, ok},
		{"livez under a name", "", "GET /livez HTTP/1.0\r\nHost: etcd", ok, ok},
		{"readyz under a name", "", "GET /readyz?exclude=data_corruption HTTP/1.1\r\nHost: etcd", ok, ok},
		{"one check under a name", "", "GET /readyz/linearizable_read HTTP/1.1\r\nHost: etcd", ok, ok},
		{"readyz under an unlisted name", "etcd.prod", "GET /readyz HTTP/1.1\r\nHost: etcd", rejected, rejected},
		{"DNS rebinding below /readyz", "", "GET /readyz/../metrics HTTP/1.1\r\nHost: a.example", rejected, rejected},
		{"DNS rebinding with a key", "", "GET /v2/keys/readyz HTTP/1.1\r\nHost: a.example", rejected, rejected},
		{"metrics of localhost", "", getMetrics + "localhost:2379", ok, ok},
		{"metrics of an address", "", getMetrics + "[::1]:2379", ok, ok},
		{"metrics of a listed name", "etcd.prod", getMetrics + "etcd.prod", ok, ok},
		{"malformed request line", "", "what is this?", http.StatusBadRequest, http.StatusBadRequest},
		{"malformed header", "", get + "127.0.0.1\r\nno colon", rejected, http.StatusBadRequest},
	} {
		for member, want := range map[endpoint.Endpoint]int{tlsMember: tc.wantTLS, plainMember: tc.wantPlain} {
			t.Run(tc.name+"/"+member.Scheme, func(t *testing.T) {
				p := New(Config{Endpoints: []endpoint.Endpoint{member}, MemberTLSConfig: pki.memberTLSConfig,
					AllowedHosts: strings.Fields(tc.hosts), Metrics: NewMetrics(nil)})
				if got := roundTrip(dialTCP(t, startProxy(t, p)), tc.request); got != want {
					t.Errorf("got status %d, want %d", got, want)
				}
				if got := rejectionCount(p, reasonRequestFiltered); (got == 1) != (want == rejected) {
					t.Errorf("%v connections were counted as rejected", got)
				}
			})
		}
	}
}

func TestRequestFilter_TLSListenerAcceptsAnyHost(t *testing.T) {
	pki := newPKI(t)
	member := startHTTPMember(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	p := New(Config{Endpoints: []endpoint.Endpoint{member}, AllowedHosts: []string{"etcd.prod"}})
	address := pki.startProxyWith(t, p, &Listener{TLSConfig: func() *tls.Config { return pki.serverConfig() }})
	got := roundTrip(pki.dialTLS(t, address, pki.clientConfig()), "GET / HTTP/1.1\r\nHost: other")
	if got != http.StatusOK {
		t.Errorf("got status %d, want 200", got)
	}
}

// A page can open a connection with a GET that has no Origin header. The
// browser then reuses that connection for the page's POST.
func TestRequestFilter_ChecksReusedConnection(t *testing.T) {
	pki := newPKI(t)
	var posts atomic.Int32
	member := pki.startHTTPMember(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			posts.Add(1)
		}
	}))
	p := New(Config{
		Endpoints: []endpoint.Endpoint{member}, MemberTLSConfig: pki.memberTLSConfig, Metrics: NewMetrics(nil),
	})
	c := dialTCP(t, startProxy(t, p))
	for range 2 {
		if got := roundTrip(c, "GET /version HTTP/1.1\r\nHost: 10.0.0.1"); got != http.StatusOK {
			t.Fatalf("GET: got status %d, want 200", got)
		}
	}
	got := roundTrip(c, "POST /v3/kv/put HTTP/1.1\r\nHost: 10.0.0.1\r\nOrigin: http://evil.example")
	if got != 0 || posts.Load() != 0 {
		t.Errorf("POST: got status %d and %d forwarded requests, want a closed connection", got, posts.Load())
	}
	if n := rejectionCount(p, reasonRequestFiltered); n != 1 {
		t.Errorf("%v connections were counted as rejected, want 1", n)
	}
}

func TestRequestFilter_IgnoresReadBoundaries(t *testing.T) {
	const (
		get      = "GET / HTTP/1.1\r\nHost: a\r\n\r\n"
		fromPage = "POST / HTTP/1.1\r\nHost: a\r\nOrigin: http://a\r\n\r\n"
		upgrade  = "GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\n\r\n"
		withBody = " / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nx\r\n\r\n"
	)
	for name, tc := range map[string]struct {
		stream string
		want   bool
	}{
		"several GETs":       {get + get + get, true},
		"POST with a body":   {get + "POST" + withBody + get, true},
		"GET with a body":    {"GET" + withBody + get, true},
		"WebSocket frames":   {upgrade + strings.Repeat("x", 2*http1.MaxHeaderBytes), true},
		"POST from a page":   {get + get + fromPage, false},
		"POST after a HEAD":  {"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n" + fromPage, false},
		"chunked GET":        {"GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", true},
		"long method":        {strings.Repeat("X", 2000) + fromPage, false},
		"header with no end": {get + "GET /" + strings.Repeat("x", http1.MaxHeaderBytes), false},
	} {
		for _, size := range []int{1, 7, 1500, len(tc.stream)} {
			f, got := &requestFilter{checkOrigin: true}, true
			for chunk := range slices.Chunk([]byte(tc.stream), size) {
				got = got && f.allow(chunk)
			}
			if got != tc.want {
				t.Errorf("%s in reads of %d bytes: allowed is %v, want %v", name, size, got, tc.want)
			}
		}
	}
}
