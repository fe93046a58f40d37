package checksums

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// neighborKey precedes damagedKey, and differs from it in one bit.
	neighborKey = prefix + "victil"
	// A member loses spareKey if it gains a key, and gains phantomKey if it loses a key. It then passes the restart
	// check, which counts all keys. No client reads either key, and the scan reads them last.
	spareKey, phantomKey = "/z/spare", "/z/phantom"

	// staleValue is as long as goodValue, so that one record can replace another in the database file.
	staleValue = "past value"
)

// A damage is a way for m1 to get damagedKey wrong.
type damage struct {
	name string
	// scanned and latest are the key's values during the first scan and afterward, or "" if the key does not exist.
	// If they differ, m1 goes back to the scanned state, which a stale checksum would confirm.
	scanned, latest string
	// A damage has one of these. overwrite returns the bytes to replace in the file of the running member, given its
	// encoded records. The index changes only in a restart, so a missing or an extra key needs editStopped.
	overwrite   func(scanned, latest, neighbor string) (text, newText string)
	editStopped func(db string) error
}

var damages = []damage{
	{name: "missing", latest: goodValue, editStopped: func(db string) error {
		return errors.Join(fault.DeleteKey(db, damagedKey), fault.AddPhantomKey(db, phantomKey, "v"))
	}},
	{name: "extra", scanned: staleValue, editStopped: func(db string) error {
		return errors.Join(fault.DeleteTombstone(db, damagedKey), fault.DeleteKey(db, spareKey))
	}},
	{
		name: "old", scanned: staleValue, latest: goodValue,
		overwrite: func(scanned, latest, _ string) (string, string) { return latest, scanned },
	},
	{
		name: "duplicated", scanned: goodValue, latest: goodValue,
		overwrite: func(_, latest, neighbor string) (string, string) { return latest, neighbor },
	},
	{
		name: "renamed", scanned: goodValue, latest: goodValue,
		overwrite: func(_, _, _ string) (string, string) { return damagedKey, neighborKey },
	},
	{
		name: "corrupt", scanned: goodValue, latest: goodValue,
		overwrite: func(_, _, _ string) (string, string) { return goodValue, corruptValue },
	},
}

// A read is a way for a client to see damagedKey.
type read struct {
	name    string
	version string // of etcd, unless any will do
	// send returns the records that have arrived, even after an error.
	send func(context.Context, pb.KVClient) (*pb.RangeResponse, error)
}

var listRequest = &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)}

var reads = []read{
	{name: "get", send: func(ctx context.Context, kv pb.KVClient) (*pb.RangeResponse, error) {
		return kv.Range(ctx, &pb.RangeRequest{Key: []byte(damagedKey)})
	}},
	{name: "list", send: func(ctx context.Context, kv pb.KVClient) (*pb.RangeResponse, error) {
		return kv.Range(ctx, listRequest)
	}},
	{name: "stream", version: binary.Etcd37, send: readByStream},
}

func readByStream(ctx context.Context, kv pb.KVClient) (*pb.RangeResponse, error) {
	merged := new(pb.RangeResponse)
	stream, err := kv.RangeStream(ctx, listRequest)
	for err == nil {
		var part *pb.RangeStreamResponse
		part, err = stream.Recv()
		proto.Merge(merged, part.GetRangeResponse())
	}
	if errors.Is(err, io.EOF) {
		return merged, nil
	}
	return merged, err
}

// TestDamagedRecord_IsCaughtByRead damages m1 after the first scan, when the checksums can confirm reads.
func TestDamagedRecord_IsCaughtByRead(t *testing.T) {
	t.Parallel()
	inEveryRun := []string{"missing,list,gap=false", "duplicated,list,gap=false", "old,get,gap=true"}
	for _, d := range damages {
		for _, r := range reads {
			for _, hasGap := range []bool{false, true} {
				name := fmt.Sprintf("%s,%s,gap=%t", d.name, r.name, hasGap)
				t.Run(name, func(t *testing.T) {
					if !slices.Contains(inEveryRun, name) {
						harness.SkipUnlessFull(t)
					}
					t.Parallel()
					harness.RepeatIfSkipped(t, func(t *testing.T) {
						s := startSite(t, cluster.Options{Version: r.version})
						s.requireReadCatchesDamage(t, s.startProxyAndDamage(t, d, hasGap), r)
					})
				})
			}
		}
	}
}

// startProxyAndDamage returns a proxy that has scanned the cluster before the damage. If hasGap is set, its watches
// have missed the writes since that scan.
func (s *site) startProxyAndDamage(t *testing.T, d damage, hasGap bool) *parallax.Process {
	t.Helper()
	s.put(t, spareKey, "v")
	s.put(t, neighborKey, "next value")
	if d.scanned != "" {
		s.put(t, damagedKey, d.scanned)
	}
	scanned := s.encodedRecord(t, damagedKey)
	p := parallax.StartT(t, parallax.Options{
		Endpoints: []string{s.m1.ClientURL}, PauseFile: filepath.Join(t.TempDir(), "pause"),
	})
	harness.WaitForCompleteScan(t, p)
	require.NoError(t, p.WaitProtected(t.Context()))

	if hasGap {
		require.NoError(t, p.SetShadowPaused(t.Context(), true))
	}
	// A restart and the end of a pause both start a scan, which must not get to the damage before the client.
	if hasGap || d.editStopped != nil {
		s.delayScan(t)
	}
	switch d.latest {
	case d.scanned:
	case "":
		_, err := s.m2.Client().Delete(testContext(t), damagedKey)
		require.NoError(t, err)
	default:
		s.put(t, damagedKey, d.latest)
	}
	s.put(t, "/later", "v") // a new watch must not see the change, or the damage, in the latest revision

	if d.editStopped != nil {
		harness.EditDB(t, s.Cluster, s.m1, d.editStopped)
	} else {
		text, newText := d.overwrite(scanned, s.encodedRecord(t, damagedKey), s.encodedRecord(t, neighborKey))
		require.Len(t, newText, len(text))
		harness.DamageRunning(t, s.m1, func(db string) (int, error) { return fault.Overwrite(db, text, newText) })
	}
	if hasGap {
		require.NoError(t, p.SetShadowPaused(t.Context(), false))
	}
	harness.WaitForMembers(t, p, len(s.Members))
	require.NoError(t, p.WaitProtected(t.Context()))

	if hasGap {
		// Until the watches have delivered a revision after the gap, no checksum at all can confirm a read.
		s.waitForProtectedEvent(t, p)
	} else if !hasCurrentChecksum(t, p, neighborKey) {
		t.Skip("the watches have had a gap, as happens on a busy host")
	}
	return p
}

// hasCurrentChecksum reports whether the first get of key is protected without a request to a peer.
func hasCurrentChecksum(t *testing.T, p *parallax.Process, key string) bool {
	t.Helper()
	kv, before := pb.NewKVClient(dial(t, p.ClientURL)), countVerifyingRequests(t, p)
	harness.Eventually(t, "a protected get", func() bool {
		_, err := kv.Range(testContext(t), &pb.RangeRequest{Key: []byte(key)})
		return err == nil && countResponses(t, p, protectedLabel) > 0
	})
	return countVerifyingRequests(t, p) == before
}

// encodedRecord returns the record of key as m2 stores it, or "" if the key does not exist.
func (s *site) encodedRecord(t *testing.T, key string) string {
	t.Helper()
	resp, err := s.m2.Client().Get(testContext(t), key)
	require.NoError(t, err)
	if len(resp.Kvs) == 0 {
		return ""
	}
	encoded, err := proto.Marshal(resp.Kvs[0])
	require.NoError(t, err)
	return string(encoded)
}

// requireReadCatchesDamage requires that m1's response to r is withheld, that m1 is drained, and that a retry gets
// the right records.
func (s *site) requireReadCatchesDamage(t *testing.T, p *parallax.Process, r read) {
	t.Helper()
	ctx := testContext(t)
	readDirectly := func(m *cluster.Member) []*mvccpb.KeyValue {
		resp, err := r.send(ctx, pb.NewKVClient(dial(t, m.ClientURL)))
		require.NoError(t, err)
		return resp.Kvs
	}
	want := readDirectly(s.m2)
	require.False(t, isSame(readDirectly(s.m1), want), "m1 returns the right records")

	kv := pb.NewKVClient(dial(t, p.ClientURL))
	stalls := harness.MonitorStalls(t, s.Members...)
	if len(p.Records()) > 0 {
		harness.SkipUnexposed(t, p, "the damage was found before the read", s.m1)
	}

	resp, err := r.send(ctx, kv)
	if err == nil && resp.Header.MemberId != s.m1.ID {
		harness.SkipUnexposed(t, p, "the client had left m1 before the read", s.m1)
	}
	// A client can act on the start of a stream that fails later.
	if got := resp.GetKvs(); err == nil || !isSame(got, want[:min(len(got), len(want))]) {
		harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
		t.Fatalf("the client got m1's wrong records, which end with %v", got[max(0, len(got)-2):])
	}
	assertOnlyDrained(t, p, s.m1)
	require.Positive(t, countResponses(t, p, withheldLabel), "withheld responses; the read failed with: %v", err)
	t.Logf("divergent keys: %v", slices.Sorted(maps.Keys(p.DivergentKeys())))

	harness.Eventually(t, "a response to a retry", func() bool {
		resp, err = r.send(ctx, kv)
		return err == nil
	})
	logResponses(t, p)
	require.True(t, isSame(resp.Kvs, want), "the retry got the right records")
}

func isSame(a, b []*mvccpb.KeyValue) bool {
	return slices.EqualFunc(a, b, func(a, b *mvccpb.KeyValue) bool { return proto.Equal(a, b) })
}
