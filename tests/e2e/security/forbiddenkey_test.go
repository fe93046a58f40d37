package security

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	bobsKey   = "/bob"
	carolsKey = "/carol"
	// Carol's value is much larger than everything else that Parallax reads in the test, so a
	// single read of it shows in the metrics.
	carolsValueBytes = 128 << 10

	txnMethod = pb.KV_Txn_FullMethodName
)

// These field numbers are from etcd's rpc.proto.
const (
	keyField, rangeEndField, valueField, leaseField, revisionField = 1, 2, 2, 3, 4
	compareField, successField, failureField, comparedKeyField     = 1, 2, 3, 3
	rangeOp, putOp, txnOp                                          = 1, 2, 4
)

// wrap encodes parts as one length-delimited protobuf field.
func wrap(number protowire.Number, parts ...string) string {
	tag := protowire.AppendTag(nil, number, protowire.BytesType)
	return string(protowire.AppendString(tag, strings.Join(parts, "")))
}

// hugeNumber encodes a revision that is in the future, or a lease that does not exist.
func hugeNumber(number protowire.Number) string {
	return string(protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), 1<<40))
}

// futureRead encodes a transaction that etcd rejects after it has checked the permission for key.
func futureRead(key string) string {
	return wrap(successField, wrap(rangeOp, wrap(keyField, key), hugeNumber(revisionField)))
}

func TestClient_CannotMakeParallaxReadForbiddenKey(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	for _, version := range binary.KnownEtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			env := harness.StartCluster(t, cluster.Options{Version: version, ExtraFlags: cheapLogins})
			ctx, root := t.Context(), env.Cluster.Client()
			_, err := env.Cluster.Put(ctx, carolsKey, strings.Repeat("x", carolsValueBytes))
			require.NoError(t, err)
			_, err = env.Cluster.Put(ctx, bobsKey, "v")
			require.NoError(t, err)
			_, err = root.RoleAdd(ctx, "bob")
			require.NoError(t, err)
			_, err = root.RoleGrantPermission(ctx, "bob", bobsKey, "", clientv3.PermissionType(clientv3.PermReadWrite))
			require.NoError(t, err)
			_, err = root.UserAdd(ctx, "bob", "bob-password")
			require.NoError(t, err)
			_, err = root.UserGrantRole(ctx, "bob", "bob")
			require.NoError(t, err)
			require.NoError(t, env.Cluster.EnableAuth(ctx))

			for _, waits := range []bool{false, true} {
				t.Run(fmt.Sprint("wait-for-majority=", waits), func(t *testing.T) { testForbiddenKey(t, env, waits) })
			}
		})
	}
}

func testForbiddenKey(t *testing.T, env *harness.Env, waitsForMajority bool) {
	env.StartParallax(t, parallax.Options{
		// Turn off the scan. Otherwise, Parallax would verify Carol's key by its checksum instead of reading it.
		Flags: []string{fmt.Sprint("--wait-for-majority=", waitsForMajority), "--scan-interval=0"},
		Env:   []string{"PARALLAX_USER=" + cluster.RootUser, "PARALLAX_PASSWORD=" + cluster.RootPassword},
	})
	c := rawClient{t, env.Parallax, harness.Connect(t, env.Parallax.ClientURL)}
	components := []string{"sampler"}
	if waitsForMajority {
		components = append(components, "majority")
		require.NoError(t, c.proxy.WaitProtected(t.Context()))
	}
	bob := c.logIn("bob", "bob-password")
	c.waitForSampler(bob)

	c.sendHostileRequests(bob)
	c.waitForSampler(bob)
	for _, component := range components {
		if n := c.bytesRead(component); n >= carolsValueBytes {
			t.Errorf("the %s has read %.0f bytes, so it has read the forbidden key", component, n)
		}
	}

	// As a control, the same metric must show the read if the client has permission.
	root := c.logIn(cluster.RootUser, cluster.RootPassword)
	for _, component := range components {
		harness.Eventually(t, "the "+component+" to read the key for root", func() bool {
			c.send(root, txnMethod, wrap(successField, wrap(rangeOp, wrap(keyField, carolsKey))))
			return c.bytesRead(component) >= carolsValueBytes
		})
	}
}

// A rawClient sends requests that a client library would not encode.
type rawClient struct {
	t      *testing.T
	proxy  *parallax.Process
	client *clientv3.Client
}

// sendHostileRequests sends requests that name Carol's key, both as Bob and without a password.
func (c rawClient) sendHostileRequests(bob context.Context) {
	own, forbidden := wrap(keyField, bobsKey), wrap(keyField, carolsKey)
	get := wrap(successField, wrap(rangeOp, forbidden))
	rangeTwice := wrap(successField, wrap(rangeOp, forbidden, wrap(rangeEndField, "/z")), wrap(rangeOp, own))
	ok, denied := []codes.Code{codes.OK}, []codes.Code{codes.PermissionDenied}
	invalid, okOrDenied := []codes.Code{codes.InvalidArgument}, slices.Concat(ok, denied)

	for _, tc := range []struct {
		name, method, request string
		want                  []codes.Code
	}{
		{"range twice", txnMethod, rangeTwice, okOrDenied}, // etcd 3.7 merges the ranges
		{"range twice, nested", txnMethod, wrap(successField, wrap(txnOp, rangeTwice)), okOrDenied},
		{"key twice in a get", pb.KV_Range_FullMethodName, forbidden + own, ok},
		{"key twice in a put", pb.KV_Put_FullMethodName, forbidden + wrap(valueField, "v") + own, ok},
		{"key twice in a skipped branch", txnMethod, wrap(failureField, wrap(rangeOp, forbidden, own)), ok},
		{
			"key twice in a comparison", txnMethod,
			wrap(compareField, wrap(comparedKeyField, carolsKey), wrap(comparedKeyField, bobsKey)), ok,
		},
		{
			"second key beyond the capture", pb.KV_Range_FullMethodName,
			forbidden + wrap(99, strings.Repeat("x", 70<<10)) + own, ok,
		},
		{"skipped branch", txnMethod, wrap(failureField, wrap(rangeOp, forbidden)), denied},
		{"skipped nested transaction", txnMethod, wrap(failureField, wrap(txnOp, get)), denied},
		{"inverted range", txnMethod, wrap(failureField, wrap(rangeOp, forbidden, wrap(rangeEndField, "/b"))), denied},
		{"future revision", txnMethod, futureRead(bobsKey) + get, denied},
		{"unknown lease", txnMethod, wrap(successField, wrap(putOp, own, hugeNumber(leaseField))) + get, denied},
		{"empty key", txnMethod, get + wrap(successField, wrap(rangeOp)), invalid},
		{"too many operations", txnMethod, strings.Repeat(get, 129), invalid},
		{"malformed", txnMethod, get + "\xff", []codes.Code{codes.Internal}},
	} {
		var got codes.Code
		harness.Eventually(c.t, "the cluster to be available", func() bool {
			got = c.send(bob, tc.method, tc.request)
			return got != codes.Unavailable
		})
		if !slices.Contains(tc.want, got) {
			c.t.Errorf("%s: got %v, want one of %v", tc.name, got, tc.want)
		}
		c.send(c.t.Context(), tc.method, tc.request)
	}

	// Depending on its version of gRPC, etcd ignores a second message or rejects the call.
	c.send(bob, txnMethod, "", get)
	c.send(bob, txnMethod, get, "")
}

func (c rawClient) logIn(user, password string) context.Context {
	resp, err := c.client.Authenticate(c.t.Context(), user, password)
	require.NoError(c.t, err)
	return metadata.AppendToOutgoingContext(c.t.Context(), rpctypes.TokenFieldNameGRPC, resp.Token)
}

// send makes one call with the given encoded messages, and returns its status code.
func (c rawClient) send(ctx context.Context, method string, messages ...string) codes.Code {
	stream, err := c.client.ActiveConnection().NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, method)
	require.NoError(c.t, err)
	for _, encoded := range messages {
		message := new(emptypb.Empty)
		message.ProtoReflect().SetUnknown([]byte(encoded))
		_ = stream.SendMsg(message) // RecvMsg reports any failure
	}
	_ = stream.CloseSend()
	return status.Code(stream.RecvMsg(new(emptypb.Empty)))
}

// waitForSampler returns once the sampler has checked a new rejected transaction on Bob's own key.
// Samples are checked in order, so by then the sampler has handled all earlier requests.
func (c rawClient) waitForSampler(bob context.Context) {
	const checks, drops = "parallax_shadow_comparisons_total", "parallax_shadow_samples_dropped_total"
	count := func() (consistent, finished float64) {
		m := harness.Metrics(c.t, c.proxy)
		return parallax.Sum(m, checks, `trigger="failed_write"`, `verdict="consistent"`),
			parallax.Sum(m, checks, `trigger="failed_write"`) + parallax.Sum(m, drops) +
				parallax.Sum(m, "parallax_shadow_client_requests_total", `decision="rate_limited"`)
	}

	consistentBefore, _ := count()
	finishedAtSend := -1.0
	harness.Eventually(c.t, "a rejected transaction to be checked", func() bool {
		consistent, finished := count()
		if consistent > consistentBefore {
			return true
		}
		// Send the transaction again if its sample may have been dropped or inconclusive.
		if finished > finishedAtSend && c.send(bob, txnMethod, futureRead(bobsKey)) == codes.OutOfRange {
			finishedAtSend = finished
		}
		return false
	})
}

func (c rawClient) bytesRead(component string) float64 {
	return harness.SumMetric(c.t, c.proxy, "parallax_member_response_bytes_total", `component="`+component+`"`)
}
