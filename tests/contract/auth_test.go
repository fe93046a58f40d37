package contract

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestAuthentication_TokensAndCommonNames covers points 4 and 14 with
// authentication enabled. Tokens pass through unchanged. A member takes the
// user name from the common name of the certificate that it is shown, which
// behind the proxy is always that of Parallax.
func TestAuthentication_TokensAndCommonNames(t *testing.T) {
	parallelUnlessShort(t)
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			testAuthentication(t, version)
		})
	}
}

func testAuthentication(t *testing.T, version string) {
	ip := reserveProxyIP(t)
	c := cluster.StartT(t, cluster.Options{Version: version, Size: 1, TLS: true, ExtraSANs: []string{ip}})
	direct := directRoute(c)
	routes := startProxyRoutes(t, c, ip, []string{"http", "https", "unix"})
	asAlice := c.CA.ClientTLS(c.CA.Issue("alice"))

	enableAuth(t, direct, "alice", parallaxCommonName)
	direct.tls = asAlice
	want := testTokenAuth(t, direct)
	assertAuthenticatedAs(t, direct, "alice", parallaxCommonName)

	for _, r := range routes {
		if r.tls != nil {
			r.tls = asAlice.Clone()
		}
		assertAuthenticatedAs(t, r, parallaxCommonName, "alice")
		want.assertMatches(t, testTokenAuth(t, r))
	}
	testCertificateRenewal(t, routes[0], routes[1], ip)
}

// testCertificateRenewal replaces Parallax's server and client certificates.
// New connections must use the new certificates, and existing connections must
// stay open.
func testCertificateRenewal(t *testing.T, plaintext, secure *route, ip string) {
	t.Helper()
	oldClient := plaintext.newClient(t)
	canReadAs := func(c *clientv3.Client, user string) bool {
		_, err := c.Get(testContext(t), "/"+user+"/k")
		return err == nil
	}
	if !canReadAs(oldClient, parallaxCommonName) {
		t.Fatal("the member does not authenticate the connection as Parallax's user")
	}

	plaintext.cluster.CA.Issue("parallax", testutil.WithCommonName("alice"))
	plaintext.cluster.CA.Issue("listener", testutil.WithHosts(ip), testutil.WithCommonName("renewed"))
	harness.Eventually(t, "the new certificates to be used", func() bool {
		conn := secure.dial(t, "h2").(*tls.Conn)
		defer func() { _ = conn.Close() }()
		c := plaintext.newClient(t)
		defer func() { _ = c.Close() }()
		return conn.ConnectionState().PeerCertificates[0].Subject.CommonName == "renewed" && canReadAs(c, "alice")
	})
	if !canReadAs(oldClient, parallaxCommonName) {
		t.Error("the connection that used the old certificate was closed")
	}
}

// testPassword is the password of every test user.
const testPassword = "secret"

// enableAuth creates the given users, each with read and write access to the
// prefix /NAME/, and a root user, and then enables authentication.
func enableAuth(t *testing.T, r *route, users ...string) {
	t.Helper()
	c := r.newClient(t)
	ctx := testContext(t)
	for _, name := range users {
		_, err := c.UserAdd(ctx, name, testPassword)
		require.NoError(t, err)
		_, err = c.RoleAdd(ctx, name)
		require.NoError(t, err)
		_, err = c.RoleGrantPermission(ctx, name, "/"+name+"/", "/"+name+"0",
			clientv3.PermissionType(clientv3.PermReadWrite))
		require.NoError(t, err)
		_, err = c.UserGrantRole(ctx, name, name)
		require.NoError(t, err)
		_, err = c.Put(ctx, "/"+name+"/k", name)
		require.NoError(t, err)
	}

	_, err := c.UserAdd(ctx, cluster.ClientCommonName, testPassword)
	require.NoError(t, err)
	_, err = c.UserGrantRole(ctx, cluster.ClientCommonName, "root")
	require.NoError(t, err)
	_, err = c.AuthEnable(ctx)
	require.NoError(t, err)
}

// assertAuthenticatedAs checks that the member treats clients on the route as
// wantUser, and not as otherUser.
func assertAuthenticatedAs(t *testing.T, r *route, wantUser, otherUser string) {
	t.Helper()
	c := r.newClient(t)
	if got, err := c.Get(testContext(t), "/"+wantUser+"/k"); err != nil || got.Count != 1 {
		t.Errorf("%s: the client is not authenticated as %s: %v", r.name, wantUser, err)
	}
	_, err := c.Get(testContext(t), "/"+otherUser+"/k")
	if err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Errorf("%s: the client was not denied the keys of %s: %v", r.name, otherUser, err)
	}
}

// testTokenAuth checks that password authentication works regardless of which
// certificate the member sees. It records the responses to valid and invalid
// tokens, over gRPC and the JSON gateway.
func testTokenAuth(t *testing.T, r *route) *transcript {
	t.Helper()
	tr := new(transcript)
	c := r.newClient(t, func(config *clientv3.Config) {
		config.Username = cluster.ClientCommonName
		config.Password = testPassword
	})
	for _, key := range []string{"/alice/k", "/" + parallaxCommonName + "/k"} {
		got, err := c.Get(testContext(t), key)
		if err != nil || got.Count != 1 {
			t.Errorf("%s: %s: %v", r.name, key, err)
			continue
		}
		tr.record("%s", got.Kvs[0].Value)
	}

	conn := r.newGRPCConn(t)
	kv := pb.NewKVClient(conn)
	auth, err := pb.NewAuthClient(conn).Authenticate(testContext(t),
		&pb.AuthenticateRequest{Name: "alice", Password: testPassword})
	require.NoError(t, err)
	_, err = pb.NewAuthClient(conn).Authenticate(testContext(t),
		&pb.AuthenticateRequest{Name: "alice", Password: "wrong"})
	tr.record("wrong password: %v", err)

	for _, c := range [][2]string{{"token", auth.Token}, {"token", "nonsense"}, {"authorization", auth.Token},
		{"authorization", "nonsense"}} {
		_, err := kv.Range(metadata.AppendToOutgoingContext(testContext(t), c[0], c[1]),
			&pb.RangeRequest{Key: []byte("/alice/k")})
		if c[1] != auth.Token {
			require.Error(t, err, "%s: %s", r.name, c[0])
		} else if c[0] == "token" {
			require.NoError(t, err, "%s: %s", r.name, c[0])
		}
		tr.record("%s: %v", c[0], err)
	}

	httpClient, base := r.newHTTPClient(t)
	request, err := http.NewRequestWithContext(testContext(t), http.MethodPost, base+"/v3/kv/range",
		strings.NewReader(`{"key":"`+base64.StdEncoding.EncodeToString([]byte("/alice/k"))+`"}`))
	require.NoError(t, err)
	request.Header.Set("Authorization", auth.Token)
	resp, err := httpClient.Do(request)
	require.NoError(t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	tr.record("%s %s", resp.Status, regexp.MustCompile(`"revision":"\d+"`).ReplaceAll(body, nil))
	return tr
}

// TestAuthentication_JSONGateway covers point 11 with TLS and authentication, over both versions of HTTP. It uses
// one of three members, so that the responses wait for a majority.
func TestAuthentication_JSONGateway(t *testing.T) {
	parallelUnlessShort(t)
	// An election would change the transcripts.
	c := cluster.StartT(t, cluster.Options{
		TLS: true, ElectionTimeout: 10 * time.Second, ExtraFlags: []string{"--bcrypt-cost=4"},
	})
	require.NoError(t, c.MoveLeader(t.Context(), c.Members[0]))
	harness.Eventually(t, "the cluster version to settle", func() bool {
		return isVersionSettled(t, c, c.Members[0].Version)
	})
	direct := directRoute(c)
	enableAuth(t, direct, "alice")

	// With authentication, the gateway rejects a client certificate that has a common name.
	anonymous := c.CA.Issue("anonymous", testutil.WithCommonName(""))
	direct.tls = c.CA.ClientTLS(anonymous)
	proxied := startRoutes(t, c, parallax.Options{
		Endpoints: []string{direct.url}, IP: reserveProxyIP(t), ClientSchemes: []string{"https"},
		Flags: []string{"--cert=" + anonymous.CertFile, "--key=" + anonymous.KeyFile,
			"--user=" + cluster.ClientCommonName + ":" + testPassword},
	})[0]
	require.NoError(t, proxied.parallax.WaitProtected(t.Context()))

	for name, usesHTTP2 := range map[string]bool{"HTTP1": false, "HTTP2": true} {
		t.Run(name, func(t *testing.T) {
			before, err := proxied.parallax.Majority(t.Context())
			require.NoError(t, err)
			for _, r := range []*route{direct, proxied} {
				r.usesHTTP2 = usesHTTP2
				r.token = loginToGateway(t, *r, cluster.ClientCommonName)
			}
			for _, run := range []func(*testing.T, *route) *transcript{
				testJSONGateway, testJSONGatewayWatch, testJSONGatewayDenials,
			} {
				run(t, direct).assertMatches(t, run(t, proxied))
			}

			got, err := proxied.parallax.Majority(t.Context())
			require.NoError(t, err)
			if got.Protected == before.Protected || got.Withheld > 0 {
				t.Errorf("got %+v after %+v, want more responses protected, and none withheld", got, before)
			}
		})
	}
}

// loginToGateway returns a token for user.
func loginToGateway(t *testing.T, r route, user string) string {
	t.Helper()
	r.token = ""
	client, base := r.newHTTPClient(t)
	resp, err := client.Post(base+"/v3/auth/authenticate", "application/json",
		strings.NewReader(fmt.Sprintf(`{"name":%q,"password":%q}`, user, testPassword)))
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Equal(t, http.StatusOK, resp.StatusCode, r.name)
	require.Equal(t, r.usesHTTP2, resp.ProtoMajor == 2, "%s: the protocol is %s", r.name, resp.Proto)
	var session struct{ Token string }
	require.NoError(t, json.NewDecoder(resp.Body).Decode(&session))
	return session.Token
}

// testJSONGatewayDenials records the responses to a client that has no token, an invalid token, or no permission.
func testJSONGatewayDenials(t *testing.T, r *route) *transcript {
	tr := new(transcript)
	key := `{"key":"` + base64.StdEncoding.EncodeToString([]byte("/forbidden")) + `"}`
	for _, tc := range []struct{ token, wantError string }{
		{"", "permission denied"},
		{"nonsense", "invalid auth token"},
		{loginToGateway(t, *r, "alice"), "permission denied"},
	} {
		denied := *r
		denied.token = tc.token
		client, base := denied.newHTTPClient(t)
		for _, call := range [][2]string{
			{"kv/range", key}, {"kv/put", key}, {"kv/txn", `{"success":[{"request_put":` + key + `}]}`},
			{"watch", `{"create_request":` + key + `}`},
		} {
			resp, err := client.Post(base+"/v3/"+call[0], "application/json", strings.NewReader(call[1]))
			require.NoError(t, err)
			var message json.RawMessage // only the first, because a denied watch stays open
			err = json.NewDecoder(resp.Body).Decode(&message)
			resp.Body.Close()
			require.NoError(t, err)
			require.Contains(t, string(message), tc.wantError, "%s: %s", r.name, call[0])
			tr.record("%s %s %v %s",
				call[0], resp.Status, stableHeaders(resp), volatileFields.ReplaceAll(message, []byte("N")))
		}
	}
	return tr
}

// TestNewConnection_MayReachLaggingMember checks what a client sees when it
// opens a new connection to a member that has not yet applied the client's last
// request. A new token, or a key in a serializable read, may be missing. That
// happens equally with several direct endpoints and through Parallax, but never
// with a single endpoint. New users and leases are visible immediately, because
// members consult the leader for them.
func TestNewConnection_MayReachLaggingMember(t *testing.T) {
	parallelUnlessShort(t)
	peerIP, err := loopback.Address(loopback.Port(2380), loopback.Port(2480), loopback.Port(2580))
	require.NoError(t, err)
	var peerLinks []*netfault.Link

	// Route peer traffic through links that can be delayed.
	c := cluster.StartT(t, cluster.Options{Prepare: func(m *cluster.Member) error {
		ip, port, _ := net.SplitHostPort(strings.TrimPrefix(m.PeerURL, "http://"))
		l, err := netfault.Listen(ip, net.JoinHostPort(peerIP, port))
		if err != nil {
			return err
		}
		t.Cleanup(func() { _ = l.Close() })
		m.Flags = []string{"--listen-peer-urls=http://" + net.JoinHostPort(peerIP, port)}
		peerLinks = append(peerLinks, l)
		return nil
	}})

	enableAuth(t, directRoute(c))
	allEndpoints := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	oneEndpoint := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()[1:2], Race: true})

	login := func(conn *grpc.ClientConn, name string) (context.Context, error) {
		auth, err := pb.NewAuthClient(conn).Authenticate(testContext(t),
			&pb.AuthenticateRequest{Name: name, Password: testPassword})
		return metadata.AppendToOutgoingContext(testContext(t), "token", auth.GetToken()), err
	}
	rootCtx, err := login(directRoute(c).newGRPCConn(t), cluster.ClientCommonName)
	require.NoError(t, err)
	for _, m := range c.Members {
		harness.Eventually(t, m.Name+" to know the token", func() bool {
			_, err := pb.NewKVClient((&route{url: m.ClientURL}).newGRPCConn(t)).Put(rootCtx,
				&pb.PutRequest{Key: []byte("k")})
			return err == nil
		})
	}

	for _, l := range peerLinks {
		l.Set(netfault.Conditions{Delay: 50 * time.Millisecond})
	}

	numConns := 0
	for _, tc := range []struct {
		name string
		// lagError is the error that a lagging member causes, or empty if lag
		// must never be visible.
		lagError string
		run      func(first, next *grpc.ClientConn, name string) (writeErr, readErr error)
	}{
		{"a token", "invalid auth token", func(first, next *grpc.ClientConn, name string) (writeErr, readErr error) {
			ctx, writeErr := login(first, cluster.ClientCommonName)
			_, readErr = pb.NewKVClient(next).Put(ctx, &pb.PutRequest{Key: []byte(name)})
			return writeErr, readErr
		}},
		{"a key in a serializable read", "missing", func(
			first, next *grpc.ClientConn, name string,
		) (writeErr, readErr error) {
			_, writeErr = pb.NewKVClient(first).Put(rootCtx, &pb.PutRequest{Key: []byte(name)})
			got, readErr := pb.NewKVClient(next).Range(rootCtx,
				&pb.RangeRequest{Key: []byte(name), Serializable: true})
			if readErr == nil && got.Count == 0 {
				readErr = errors.New("missing")
			}
			return writeErr, readErr
		}},
		{"a new user", "", func(first, next *grpc.ClientConn, name string) (writeErr, readErr error) {
			_, writeErr = pb.NewAuthClient(first).UserAdd(rootCtx,
				&pb.AuthUserAddRequest{Name: name, Password: testPassword, Options: &authpb.UserAddOptions{}})
			_, readErr = login(next, name)
			return writeErr, readErr
		}},
		{"a lease", "", func(first, next *grpc.ClientConn, _ string) (writeErr, readErr error) {
			lease, writeErr := pb.NewLeaseClient(first).LeaseGrant(rootCtx, &pb.LeaseGrantRequest{TTL: 600})
			ttl, readErr := pb.NewLeaseClient(next).LeaseTimeToLive(rootCtx,
				&pb.LeaseTimeToLiveRequest{ID: lease.GetID()})
			if readErr == nil && ttl.TTL <= 0 {
				readErr = errors.New("missing")
			}
			return writeErr, readErr
		}},
	} {
		for routeName, urls := range map[string][]string{
			"directly":          c.Endpoints(),
			"through Parallax":  {allEndpoints.ClientURL},
			"with one endpoint": {oneEndpoint.ClientURL},
		} {
			connect := func() *grpc.ClientConn {
				numConns++
				return (&route{url: urls[numConns%len(urls)]}).newGRPCConn(t)
			}
			observesLag := func() bool {
				writeErr, readErr := tc.run(connect(), connect(), fmt.Sprint("new", numConns))
				require.NoError(t, writeErr, "%s, %s", tc.name, routeName)
				if tc.lagError == "" {
					require.NoError(t, readErr, "%s, %s", tc.name, routeName)
				} else if readErr != nil {
					require.ErrorContains(t, readErr, tc.lagError, "%s, %s", tc.name, routeName)
				}
				return readErr != nil
			}
			if tc.lagError != "" && routeName != "with one endpoint" {
				harness.Eventually(t, "the next member to miss "+tc.name+", "+routeName, observesLag)
				continue
			}
			for range 9 {
				if observesLag() {
					t.Fatalf("%s is not visible on the next connection, %s", tc.name, routeName)
				}
			}
		}
	}
}
