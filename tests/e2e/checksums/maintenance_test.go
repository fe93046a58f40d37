package checksums

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMemberDown_CorruptValueIsNotWrittenBack has a client read a value from m1 and update it by revision,
// as kube-apiserver does. m3 is down, so no majority can outvote m1.
func TestMemberDown_CorruptValueIsNotWrittenBack(t *testing.T) {
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		s := startSite(t, cluster.Options{})
		s.put(t, damagedKey, goodValue)
		url, p := r.open(t, s)
		client := connect(t, url)
		stopMember(t, s.m3, p)
		corrupt(t, s.m1)

		servedBy := s.requireUpdateFrom(t, client, r.wantValue())
		logResponses(t, p)
		if r == defaultProxy {
			assert.Equal(t, s.m2.ID, servedBy, "the member that served the read")
			assertOnlyDrained(t, p, s.m1)
		}
	})
}

// requireUpdateFrom reads damagedKey and updates it by revision. It then starts m3, and requires that every
// member has an update of the value want. It returns the ID of the member that served the read.
func (s *site) requireUpdateFrom(t *testing.T, client *clientv3.Client, want string) (servedBy uint64) {
	t.Helper()
	const suffix = ", updated"
	start := time.Now()
	read := get(t, client, damagedKey)
	require.Len(t, read.Kvs, 1)
	t.Logf("the client got %q after %v", read.Kvs[0].Value, time.Since(start))

	// The drain can close the connection during the update. The comparison makes it safe to repeat.
	harness.Eventually(t, "a response to the update", func() bool {
		_, err := client.Txn(testContext(t)).
			If(clientv3.Compare(clientv3.ModRevision(damagedKey), "=", read.Kvs[0].ModRevision)).
			Then(clientv3.OpPut(damagedKey, string(read.Kvs[0].Value)+suffix)).
			Commit()
		return err == nil
	})

	require.NoError(t, s.m3.Start(t.Context()))
	got := []string{valueOn(t, s.m1), valueOn(t, s.m2), valueOn(t, s.m3)}
	require.Equal(t, []string{want + suffix, want + suffix, want + suffix}, got, "the values on the members")
	return read.Header.MemberId
}

// An updateTime says when damagedKey gets goodValue. Until then, the key has an older value.
type updateTime int

const (
	beforeScan updateTime = iota
	duringScan
	afterScan
	whileMemberIsDown
)

// TestMemberDown_ChecksumIsOfLatestRecord varies the key's history and the damage. A checksum of the key's
// older record would not reveal the damage, and neither would a check that takes an empty value for the
// result of a keys-only read.
func TestMemberDown_ChecksumIsOfLatestRecord(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name           string
		updated        updateTime
		readsPrevious  bool // a client reads the older record before the damage
		emptiesValue   bool
		runsInEveryRun bool
	}{
		{name: "all at once", updated: duringScan, readsPrevious: true, emptiesValue: true, runsInEveryRun: true},
		{name: "updated during the scan", updated: duringScan},
		{name: "updated after the scan", updated: afterScan},
		{name: "updated while the member is down", updated: whileMemberIsDown},
		{name: "previous revision was read", readsPrevious: true},
		{name: "value is emptied", emptiesValue: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if !tc.runsInEveryRun {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				s := startSite(t, cluster.Options{})
				previous := s.put(t, damagedKey, "older value")
				p := s.startProxyAndUpdate(t, tc.updated)
				client := connect(t, p.ClientURL)
				if tc.readsPrevious {
					waitForSample(t, p, func() { get(t, client, damagedKey, clientv3.WithRev(previous)) })
				}

				stopMember(t, s.m3, p)
				if tc.updated == whileMemberIsDown {
					s.updateAndWaitForWatches(t, p)
				}
				if tc.emptiesValue {
					emptyValue(t, s.m1)
				} else {
					corrupt(t, s.m1)
				}

				s.requireUpdateFrom(t, client, goodValue)
				assertOnlyDrained(t, p, s.m1)
			})
		})
	}
}

// startProxyAndUpdate returns a proxy that has finished its first scan. It sets damagedKey to goodValue at
// the given time, unless that time is still to come.
func (s *site) startProxyAndUpdate(t *testing.T, when updateTime) *parallax.Process {
	t.Helper()
	if when != duringScan {
		if when == beforeScan {
			s.put(t, damagedKey, goodValue)
		}
		p := startProxy(t, s.m1.ClientURL)
		if when == afterScan {
			s.updateAndWaitForWatches(t, p)
		}
		return p
	}

	// The scan reads damagedKey at its old revision, after the update.
	paddingBytes := s.delayScan(t)
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{s.m1.ClientURL}})
	scannedBytes := func() float64 { return harness.SumMetric(t, p, parallax.MemberBytesMetric, parallax.ScanLabel) }
	require.NoError(t, p.WaitProtected(t.Context()))
	harness.Eventually(t, "the scan to begin", func() bool { return scannedBytes() > 0 })
	s.updateAndWaitForWatches(t, p)
	if scannedBytes() >= float64(len(s.Members)*paddingBytes) {
		t.Skip("the scan reached the key before the update")
	}
	harness.WaitForCompleteScan(t, p)
	return p
}

// updateAndWaitForWatches sets damagedKey to goodValue directly, so that p can learn the record only from its
// own watches. It returns when p has protected a later response, which needs those watches.
func (s *site) updateAndWaitForWatches(t *testing.T, p *parallax.Process) {
	t.Helper()
	s.put(t, damagedKey, goodValue)
	s.waitForProtectedEvent(t, p)
}

// waitForProtectedEvent writes new keys below prefix, until p's own watches have confirmed one.
func (s *site) waitForProtectedEvent(t *testing.T, p *parallax.Process) {
	t.Helper()
	// An event needs no read on a peer, so it can be protected while a member is down.
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	watch := watchPrefix(ctx, t, dial(t, p.ClientURL))
	protected := countResponses(t, p, protectedLabel)
	harness.Eventually(t, "a protected event", func() bool {
		s.put(t, fmt.Sprint(prefix, "later/", time.Now().UnixNano()), "v")
		_, err := watch.Recv()
		require.NoError(t, err)
		return countResponses(t, p, protectedLabel) > protected
	})
}

// emptyValue flips a bit in the protobuf tag of goodValue, which turns the value into an unknown field.
func emptyValue(t *testing.T, m *cluster.Member) {
	t.Helper()
	const valueTag, unknownTag = 5<<3 | 2, 7<<3 | 2 // fields 5 and 7, each followed by a length
	field := func(tag byte) string { return string([]byte{tag, byte(len(goodValue))}) + goodValue }
	harness.DamageRunning(t, m, func(db string) (int, error) {
		return fault.Overwrite(db, field(valueTag), field(unknownTag))
	})
	require.Empty(t, valueOn(t, m), "the value on %s", m.Name)
}

// waitForSample repeats a client's call until the sampler has compared or dropped a sample.
func waitForSample(t *testing.T, p *parallax.Process, call func()) {
	t.Helper()
	countSamples := func() float64 {
		samples := harness.Metrics(t, p)
		return parallax.Sum(samples, "parallax_shadow_comparisons_total") +
			parallax.Sum(samples, "parallax_shadow_samples_dropped_total")
	}
	// Count after the first call, because the counters may still be rising for earlier calls.
	call()
	before := countSamples()
	harness.Eventually(t, "a sample", func() bool {
		call()
		return countSamples() > before
	})
}

// TestMemberDown_DamageOnPeerHarmsNoClient damages m2, which m1 needs for its quorum while m3 is down.
func TestMemberDown_DamageOnPeerHarmsNoClient(t *testing.T) {
	t.Parallel()
	t.Run("fatal record", func(t *testing.T) {
		t.Parallel()
		testDamageOnPeer(t, func(t *testing.T, m *cluster.Member) {
			harness.DamageRunning(t, m, func(db string) (int, error) { return fault.GarbleRecord(db, damagedKey) })
		})
	})
	t.Run("corrupt value", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		t.Parallel()
		testDamageOnPeer(t, corrupt)
	})
}

func testDamageOnPeer(t *testing.T, damage func(*testing.T, *cluster.Member)) {
	s := startSite(t, cluster.Options{})
	s.put(t, damagedKey, goodValue)
	p := startProxy(t, s.m1.ClientURL)
	ctx, conn := testContext(t), dial(t, p.ClientURL)
	kv, watch := pb.NewKVClient(conn), watchPrefix(ctx, t, conn)
	stopMember(t, s.m3, p)
	damage(t, s.m2)

	numRounds := 0
	round := func() {
		numRounds++
		for _, req := range []*pb.RangeRequest{
			{Key: []byte(damagedKey)},
			{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)},
			{Key: []byte(prefix), RangeEnd: []byte(prefixEnd), SortTarget: pb.RangeRequest_VALUE},
		} {
			resp, err := kv.Range(ctx, req)
			require.NoError(t, err)
			require.Equal(t, s.m1.ID, resp.Header.MemberId, "the member that served the read")
			require.Equal(t, goodValue, valuesOf(resp.Kvs)[damagedKey])
		}

		// The write needs m2's vote.
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(otherKeys.Key(0)), Value: fmt.Append(nil, numRounds)})
		require.NoError(t, err)
		resp, err := watch.Recv()
		require.NoError(t, err)
		require.Len(t, resp.Events, 1)
	}
	for range 5 {
		waitForSample(t, p, round)
	}
	round()

	t.Logf("%d rounds; drained: %v", numRounds, drainedMembers(p))
	logResponses(t, p)
	assert.True(t, s.m2.Running(), "m2 is running")
	assert.Zero(t, countResponses(t, p, withheldLabel), "withheld responses")
	assert.NotContains(t, drainedMembers(p), s.m1.Name, "the drained members")
}
