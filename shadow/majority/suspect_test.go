package majority

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/majority/checksum"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
	"github.com/etcd-parallax/parallax/shadow/simtest"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

const corruptValue = "a record changed"

// The old keys have checksums, because a majority's watches have seen them being written.
func (f *fixture) storeOldKeysAndKillM3() {
	f.storeOldKeys()
	f.m3.Kill()
	time.Sleep(settleTime)
}

func TestChecksums_WithholdRecordWhileMemberIsDown(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		key, all := f.damage(corruptValue, f.m1), []byte{0}
		for _, name := range []string{"get", "list", "page", "failure branch", "nested transaction"} {
			f.reconnect()
			before := f.numDifferences.Load()
			f.wantExchange(readsOf([]byte(key))[name], withheld)
			assert.Greater(f.t, f.numDifferences.Load(), before, name)
		}

		f.reconnect()
		watch := openCall(f.gate, pb.Watch_Watch_FullMethodName)
		assert.Equal(f.t, withheld, f.outcomeOf(func() { showResponse(watch, f.replay(get(key)), 100) }))

		f.reconnect()
		before := f.numReads.Load()
		f.wantExchange(read(&pb.RangeRequest{Key: all, RangeEnd: all, KeysOnly: true}), unprotected)
		assert.Equal(f.t, before, f.numReads.Load(), "a record without its value has no checksum")
	})
}

func TestChecksums_CauseNoReadOfIntactRecord(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		f.m2.CrashOnRead([]byte(f.damage(corruptValue, f.m2)))
		f.wantExchange(listOldKeys(), unprotected)
		assert.True(f.t, f.m2.IsRunning())
	})
}

func TestChecksums_ApplyBeyondEveryLimitOnVerification(t *testing.T) {
	descending := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, SortOrder: pb.RangeRequest_DESCEND}
	for name, relay := range map[string]func(*fixture, exchange) string{
		"a long sorted list": func(f *fixture, _ exchange) string { return f.relay(f.invoke(f.m1, read(descending))) },
		"overload": func(f *fixture, e exchange) string {
			f.overload[smallRecords].observe(time.Now(), jobTimeout)
			f.overload[largeRecords].observe(time.Now(), jobTimeout)
			return f.relay(e)
		},
		"a spent budget": func(f *fixture, e exchange) string {
			f.gate.records.budget = waitBudget{balance: -time.Minute, updatedAt: time.Now()}
			return f.relay(e)
		},
		"a deadline": func(f *fixture, e exchange) string {
			c := openCallWithTimeout(f.gate, e.method, 5*time.Second)
			c.RequestData(marshal(f.t, e.req), 0, true)
			time.Sleep(2 * time.Second)
			return f.outcomeOf(func() { showResponse(c, marshal(f.t, e.resp), 16<<10) })
		},
		"a tie": func(f *fixture, e exchange) string {
			f.SetVerdict(trust.Verdict{Tie: trust.TieOverData})
			time.Sleep(time.Second)
			return f.relay(e)
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f *fixture) {
				for i := range claim.MaxEqualKeys + 1 {
					f.write(putOp(fmt.Sprint("many", i)))
				}
				large := &pb.PutRequest{Key: []byte("large"), Value: make([]byte, claim.PartBytes)}
				f.invoke(f.m1, exchange{putMethod, large, new(pb.PutResponse)})
				f.storeOldKeys()
				f.damage(corruptValue, f.m1)
				assert.Equal(f.t, withheld, relay(f, f.invoke(f.m1, listRange("a", "z"))))
			})
		})
	}
}

func TestChecksums_WithholdForLimitedTimeIfNoPeerAnswers(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		f.m2.FailReads(rpctypes.ErrGRPCCompacted)
		key, startedAt := f.damage(corruptValue, f.m1), time.Now()
		for time.Since(startedAt) < maxSuspicionTime-2*time.Second {
			f.wantExchange(get(key), withheld)
		}
		time.Sleep(2 * time.Second)
		f.wantExchange(get(key), unprotected)
		assert.EqualValues(f.t, 1, f.counts[reasonChecksum].Load())

		f.m2.FailReads(nil)
		f.wantExchange(get(key), withheld) // the peer now disputes the record
	})
}

func TestChecksums_NeedDissentUntilScanAfterAllMembersHaveReconnected(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		f.m1.DropConnections()
		f.m2.DropConnections()
		time.Sleep(settleTime)
		f.m2.FailReads(rpctypes.ErrGRPCCompacted)
		key := f.damage(corruptValue, f.m1)
		f.wantExchange(get(key), unprotected)

		f.update(func(next *watchState) { next.lineage.scannedAt = time.Now() })
		f.wantExchange(get(key), withheld)
	})
}

func TestChecksums_WithholdNothingThatMajorityHas(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		f.inject(corruptValue, f.m1, f.m2)
		assert.Less(f.t, f.timeExchange(listOldKeys(), unprotected), hedgeDelay)
	})
}

func TestChecksums_ReadNoKeyAgainThatHasCrashedLastPeer(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeysAndKillM3()
		key := f.damage(corruptValue, f.m1)
		f.m2.CrashOnRead([]byte(key))
		e := f.invoke(f.m1, get(key))
		require.Equal(f.t, withheld, f.relay(e))
		require.False(f.t, f.m2.IsRunning())

		f.m2.Start()
		for range 5 {
			time.Sleep(settleTime)
			require.Equal(f.t, unprotected, f.relay(f.invoke(f.m1, get(key))))
			require.True(f.t, f.m2.IsRunning())
		}

		// With a spare voter, even a response whose claims are not verified is worth the risk again.
		f.m2.CrashOnRead()
		f.m3.Start()
		time.Sleep(settleTime)
		f.overload[smallRecords].observe(time.Now(), jobTimeout)
		f.wantExchange(get(key), withheld)
	})
}

func TestChecksums_ComeOnlyFromMajority(t *testing.T) {
	// Each watch in turn is the first and the last to deliver the change.
	for _, first := range []bool{false, true} {
		simulate(t, func(f *fixture) {
			late := []*simtest.Member{f.m3}
			if first {
				late = []*simtest.Member{f.m1, f.m2}
			}
			for _, m := range late {
				m.SetLatency(50 * time.Millisecond)
			}
			f.inject(wrongWrite, f.m3)
			f.invoke(f.m1, putKey("a"))
			time.Sleep(2 * disputeTime)

			f.wantExchange(get("a"), protected)
			assert.Equal(f.t, withheld, f.relay(f.invoke(f.m3, get("a"))))
		})
	}

	simulate(t, func(f *fixture) {
		f.m3.Kill()
		f.inject(wrongWrite, f.m2)
		f.invoke(f.m1, putKey("a"))
		time.Sleep(time.Second)
		for _, m := range []*simtest.Member{f.m1, f.m2} {
			f.reconnect()
			f.show(f.invoke(m, get("a")))
			assert.Empty(f.t, f.gate.records.suspects, "the write of one side of a tie has a checksum")
			f.gate.Discard()
		}
	})
}

func TestChecksums_SuspectNoReadBetweenWrites(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeys()
		list := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: listOldKeys().req.(*pb.RangeRequest)}}
		txn := f.invoke(f.m1, txnIfAbsent("absent", []*pb.RequestOp{putOp("k1"), list, putOp("k2")}, nil))
		time.Sleep(time.Second) // k2 has its new checksum
		assert.Equal(f.t, unprotected, f.relay(txn))
		assert.Zero(f.t, f.counts[reasonChecksum].Load())
	})
}

func TestDoubts_KeepTheirClocksBeyondLimit(t *testing.T) {
	var ds doubts
	start := time.Now()
	for _, now := range []time.Time{start, start.Add(time.Minute)} {
		for i := range uint64(2 * maxDoubts) {
			require.Equal(t, start, ds.see(doubtID{claimID: claimID{keyHash: i}}, now, nil).firstSeenAt)
		}
	}
	require.Len(t, ds.byID, maxDoubts)

	later := start.Add(2 * doubtLifetime)
	assert.Equal(t, later, ds.see(doubtID{}, later, nil).firstSeenAt)
	assert.Len(t, ds.byID, 1)
}

func TestChecksums_NoticeCorruptKeyOrModRevision(t *testing.T) {
	for name, corrupt := range map[string]func(*mvccpb.KeyValue){
		"key":          func(kv *mvccpb.KeyValue) { kv.Key = []byte("j1") },
		"mod revision": func(kv *mvccpb.KeyValue) { kv.ModRevision |= 1 << 40 },
	} {
		simulate(t, func(f *fixture) {
			f.storeOldKeysAndKillM3()
			e := f.invoke(f.m1, get("k1"))
			e.resp = proto.Clone(e.resp)
			corrupt(e.resp.(*pb.RangeResponse).Kvs[0])
			assert.Equal(f.t, withheld, f.relay(e), name)
		})
	}
}

func TestChecksums_WithholdNoLongListIfAllAreStale(t *testing.T) {
	simulate(t, func(f *fixture) {
		for i := range 25 {
			var puts []*pb.RequestOp
			for j := range 100 {
				puts = append(puts, putOp(fmt.Sprint("k", i, "/", j)))
			}
			f.write(puts...)
		}
		f.storeOldKeys()
		f.setPeerLatency(70 * time.Millisecond)
		list := f.invoke(f.m1, listOldKeys())
		for _, kv := range list.resp.(*pb.RangeResponse).Kvs {
			f.checksums.Put(checksum.Of(kv.Key, kv.ModRevision, 1))
		}
		assert.Equal(f.t, unprotected, f.relay(list))
	})
}

// A member that has skipped a write still has the remembered record, which must not count in its favor.
func TestRemembered_NamesMemberOnlyIfOthersFailChecksum(t *testing.T) {
	record := func(modRevision int64, value string) *divergence.KV {
		return &divergence.KV{Key: []byte("k"), Value: []byte(value), CreateRevision: 5, ModRevision: modRevision}
	}
	var w Watcher
	w.checksums.Put(sumOfCompared(record(5, "agreed")))
	rememberedAgainst := func(other *divergence.KV) []quorum.MemberID {
		return w.Remembered(divergence.Finding{Revision: 6, Groups: []divergence.Group{
			{Members: []quorum.MemberID{1}, State: divergence.State{KV: record(5, "agreed")}},
			{Members: []quorum.MemberID{2}, State: divergence.State{KV: other}},
		}})
	}

	assert.Equal(t, []quorum.MemberID{1}, rememberedAgainst(record(5, "corrupt")))
	assert.Empty(t, rememberedAgainst(record(6, "newer")))
	assert.Empty(t, rememberedAgainst(nil))
}
