package majority

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

// stopWatches stores the old keys, and leaves the Watcher without any watch.
func (f *fixture) stopWatches() {
	f.refusesWatches.Store(true)
	f.storeOldKeys()
	require.Empty(f.t, f.positions())
}

func putKey(key string) exchange {
	return exchange{putMethod, &pb.PutRequest{Key: []byte(key), Value: []byte("new")}, new(pb.PutResponse)}
}

func deleteKeys(key, end string) exchange {
	req := &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}
	return exchange{pb.KV_DeleteRange_FullMethodName, req, new(pb.DeleteRangeResponse)}
}

// txnIfAbsent returns a transaction that runs success if the key does not exist, and otherwise failure.
func txnIfAbsent(key string, success, failure []*pb.RequestOp) exchange {
	isAbsent := &pb.Compare{Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{}}
	req := &pb.TxnRequest{Compare: []*pb.Compare{isAbsent}, Success: success, Failure: failure}
	return exchange{txnMethod, req, new(pb.TxnResponse)}
}

// timeExchange is like wantExchange, and returns how long the gate has held the response.
func (f *fixture) timeExchange(e exchange, want string) time.Duration {
	f.t.Helper()
	f.invoke(f.m1, e)
	startedAt := time.Now()
	require.Equal(f.t, want, f.relay(e), "%v", e.req)
	return time.Since(startedAt)
}

func TestReadBack_ProtectsWritesWithoutWatches(t *testing.T) {
	var manyPuts []*pb.RequestOp
	for i := range 100 {
		manyPuts = append(manyPuts, putOp(fmt.Sprint("many", i)))
	}
	for _, isOneDown := range []bool{false, true} {
		simulate(t, func(f *fixture) {
			f.stopWatches()
			if isOneDown {
				f.m3.Kill()
				time.Sleep(settleTime)
			}
			f.m2.CrashOnRead([]byte("k1"), []byte("k5")) // neither a deleted record nor the other branch is read

			put, before := f.invoke(f.m1, putKey("a")), f.numReads.Load()
			time.Sleep(tickInterval) // a peer that has yet to apply the write is asked again
			require.Equal(f.t, protected, f.relay(put))
			assert.EqualValues(f.t, 2, f.numReads.Load()-before)

			for _, e := range []exchange{
				deleteKeys("k5", "k8"),
				txnIfAbsent("a", []*pb.RequestOp{putOp("k1")}, []*pb.RequestOp{deleteOp("a"), putOp("b")}),
				txnIfAbsent("a", manyPuts, nil),
			} {
				assert.Less(f.t, f.timeExchange(e, protected), readBackDelay)
			}
			assert.True(f.t, f.m2.IsRunning())
			assert.Zero(f.t, f.Status().UnprotectedWriteAt)
			f.wantDisputes(0)
		})
	}
}

// showTogether passes the exchanges to the gate as one chunk, and returns how long it has held them.
func (f *fixture) showTogether(exchanges []exchange) time.Duration {
	startedAt := time.Now()
	f.outcomeOf(func() {
		for _, e := range exchanges {
			f.show(e)
		}
	})
	return time.Since(startedAt)
}

// The responses that arrive during one wait share the next. If that took longer with each of them, the waits of a busy
// connection would grow until they expire.
func TestReadBack_TakesNoLongerForManyWrites(t *testing.T) {
	const numWrites, latency = 60, 70 * time.Millisecond
	for name, write := range map[string]func(key string) exchange{
		"puts":      putKey,
		"deletions": func(key string) exchange { return deleteKeys(key, "") },
		"ranges":    func(key string) exchange { return deleteKeys(key, key+"\x00") },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f *fixture) {
				f.stopWatches()
				key := func(i int) string { return fmt.Sprint("many", i) }
				for i := range 2*numWrites + 1 {
					f.invoke(f.m1, putKey(key(i)))
				}
				writeKeys := func(from, to int) (writes []exchange) {
					for i := from; i < to; i++ {
						writes = append(writes, f.invoke(f.m1, write(key(i))))
					}
					time.Sleep(tickInterval) // a peer that has yet to apply a write is asked again
					return writes
				}
				f.setPeerLatency(latency)

				before := f.Status()
				tookForOne := f.showTogether(writeKeys(0, 1))
				assert.Less(f.t, f.showTogether(writeKeys(1, 1+numWrites)), tookForOne+latency)
				assert.Equal(f.t, before.Protected+1+numWrites, f.Status().Protected)

				f.inject(skippedWrite, f.m1)
				f.invoke(f.m2, putKey("k"))
				f.showTogether(writeKeys(1+numWrites, 1+2*numWrites))
				assert.Equal(f.t, before.Withheld+numWrites, f.Status().Withheld)
			})
		})
	}
}

func TestReadBack_ComparesDeletionsWithoutBatches(t *testing.T) {
	simulateStartup(t, 3, func(f *fixture) { f.etcd.Version = "3.5.5" }, func(f *fixture) {
		time.Sleep(settleTime)
		f.stopWatches()
		f.wantExchange(deleteKeys("k5", "k8"), protected)

		f.inject(skippedWrite, f.m1)
		f.invoke(f.m2, putKey("k"))
		f.wantExchange(deleteKeys("k1", ""), withheld)
	})
}

func TestReadBack_IsNotNeededWhileWatchesKeepUp(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.setPeerLatency(100 * time.Millisecond)
		f.wantReads(putKey("a"), 0)
	})
}

func TestReadBack_ConfirmsWriteThatWatchesReportLate(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.delaysEvents.Store(true)
		took := f.timeExchange(putKey("a"), protected)
		assert.GreaterOrEqual(f.t, took, readBackDelay)
		assert.Less(f.t, took, 2*readBackDelay)

		for range 20 {
			assert.Less(f.t, f.timeExchange(putKey("a"), protected), readBackDelay, "while the watches are late")
		}
		f.delaysEvents.Store(false)
		time.Sleep(settleTime)
		f.wantReads(putKey("a"), 0)
	})
}

func TestReadBack_WithholdsWritesOfDivergentMember(t *testing.T) {
	for name, tt := range map[string]struct {
		fault string
		write exchange
	}{
		"another value":         {wrongWrite, putKey("a")},
		"put after a skip":      {skippedWrite, putKey("a")},
		"deletion after a skip": {skippedWrite, deleteKeys("k5", "k8")},
		"ahead":                 {"an entry applied twice", putKey("a")},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f *fixture) {
				f.stopWatches()
				f.inject(tt.fault, f.m1)
				if tt.fault == skippedWrite {
					f.invoke(f.m2, putKey("k"))
				}
				f.wantExchange(tt.write, withheld)
				assert.Positive(f.t, f.numDisputes.Load())

				// One of the healthy members asks m1 first.
				for _, m := range []*simtest.Member{f.m2, f.m3} {
					f.reconnect()
					for range 2 {
						assert.Equal(f.t, protected, f.relay(f.invoke(m, putKey("b"))), m.Name)
					}
				}
			})
		})
	}
}

// The member's revisions can match again, and its old records are intact.
func TestReadBack_KeepsWithholdingAfterDispute(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.inject(wrongWrite, f.m1)
		f.wantExchange(putKey("a"), withheld)
		f.reconnect()
		f.wantExchange(get("k1"), withheld)
		f.wantExchange(putKey("b"), withheld)
	})
}

// m1 deletes a key that its peers have never had, so their range is just as empty.
func TestReadBack_NeedsSameDeletionOnPeer(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		key := f.damage("a key added", f.m1)
		deletion := f.invoke(f.m1, deleteKeys(key, ""))
		f.invoke(f.m2, putKey("a")) // the peers reach the revision too
		assert.Equal(f.t, withheld, f.relay(deletion))
	})
}

// After a restore, the members agree on a history that lacks the write.
func TestReadBack_ConfirmsNothingThatMemberHasNotWritten(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		header := f.invoke(f.m1, putKey("a")).resp.(*pb.PutResponse).Header
		for _, e := range []exchange{
			{putMethod, putKey("k1").req, &pb.PutResponse{Header: header}},
			{
				pb.KV_DeleteRange_FullMethodName, deleteKeys("k3", "").req,
				&pb.DeleteRangeResponse{Header: header, Deleted: 1},
			},
		} {
			assert.NotContains(f.t, []string{protected, withheld}, f.relay(e))
		}

		f.wantDisputes(0)
	})
}

func TestReadBack_WaitsForLaggingPeer(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.m3.Kill()
		f.m2.SetReplicationLag(700 * time.Millisecond)
		for range 3 {
			f.wantExchange(putKey("a"), protected)
		}
		f.wantDisputes(0)
	})
}

func TestReadBack_SilenceCostsOneWait(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.m3.Kill()
		f.m2.SetReplicationLag(2 * time.Second)
		f.wantExchange(putKey("a"), expired)
		for range 100 {
			time.Sleep(300 * time.Millisecond)
			require.Zero(f.t, f.timeExchange(putKey("a"), unprotected))
		}

		f.m2.SetReplicationLag(0)
		for range 10 {
			time.Sleep(300 * time.Millisecond)
			f.relay(f.invoke(f.m1, putKey("a")))
		}
		f.wantExchange(putKey("a"), protected)
	})
}

// After a stall, the members serve again until a second before the next probe shows that.
func TestReadBack_AsksPeersThatHaveMissedProbe(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.m2.SetPaused(true)
		f.m3.SetPaused(true)
		isConnected := func(m *cluster.Member) bool { return m.ID != f.m1.ID && m.Liveness() >= cluster.Connected }
		for slices.ContainsFunc(f.cfg.Members.View().Members, isConnected) {
			time.Sleep(time.Millisecond)
		}
		f.m2.SetPaused(false)
		f.m3.SetPaused(false)
		f.wantExchange(putKey("a"), protected)
	})
}

func TestReadBack_AsksSlowPeerBeforeHungPeer(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.m2.SetPaused(true)
		defer f.m2.SetPaused(false)
		for f.cfg.Members.View().Member(f.m2.ID).Liveness() >= cluster.Connected {
			time.Sleep(time.Millisecond)
		}
		f.m3.SetLatency(hedgeDelay * 3 / 2)
		f.wantExchange(putKey("a"), protected)

		f.m3.SetLatency(10 * time.Millisecond)
		assert.Less(f.t, f.timeExchange(putKey("a"), protected), hedgeDelay)
	})
}

func TestReadBack_AsksRarelyWhileDenied(t *testing.T) {
	simulate(t, func(f *fixture) {
		for _, m := range f.etcd.Members() {
			m.ForbidReads([]byte("a"))
		}
		f.storeOldKeys()
		before := f.numReads.Load()
		for range 100 {
			f.relay(f.invoke(f.m1, putKey("a")))
		}
		assert.Less(f.t, f.numReads.Load()-before, int64(10))
	})
}

func TestReadBack_ConfirmsOnlyWrites(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		before := f.Status()
		write, list := f.invoke(f.m1, putKey("a")), f.invoke(f.m1, listOldKeys())
		failed := f.invoke(f.m1, txnIfAbsent("a", []*pb.RequestOp{putOp("a")}, nil))
		f.outcomeOf(func() {
			f.show(write)
			f.show(list)
			f.show(failed)
		})

		after := f.Status()
		assert.Equal(f.t, before.Protected+1, after.Protected)
		assert.Equal(f.t, before.Unprotected+2, after.Unprotected)
		assert.Zero(f.t, after.UnprotectedWriteAt, "a transaction that changes nothing can lose no write")

		startedAt := time.Now()
		f.wantExchange(putKey("b"), protected)
		assert.NotEmpty(f.t, f.UnverifiedSince(f.m1.ID, startedAt), "a watch may have missed other writes")
	})
}

func TestReadBack_ProtectsEveryWriteWhileWatchesArePaused(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.delaysEvents.Store(true)
		var numPaused, numSlow int
		const numWrites = 1000
		for range numWrites {
			time.Sleep(200 * time.Millisecond)
			if f.timeExchange(putKey("a"), protected) >= readBackDelay {
				numSlow++
			}
			if len(f.Status().PausedWatchIDs) > 1 {
				numPaused++
			}
		}
		assert.Greater(f.t, numPaused, numWrites*8/10)
		assert.Less(f.t, numSlow, numWrites/10)

		f.delaysEvents.Store(false)
		time.Sleep(2 * time.Minute)
		assert.Empty(f.t, f.Status().PausedWatchIDs)
		f.wantReads(putKey("a"), 0)
	})
}

func TestReadBack_SlowLargeWriteLeavesSmallWritesProtected(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.m2.SetBandwidth(200 << 10)
		f.m3.SetBandwidth(200 << 10)
		large := &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 300<<10)}
		f.wantExchange(exchange{putMethod, large, new(pb.PutResponse)}, expired)

		f.inject(wrongWrite, f.m1)
		f.wantExchange(putKey("a"), withheld)
	})
}

func TestReadBack_WithholdsWriteThatPeersLackIfMemberFails(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.stopWatches()
		f.inject(skippedWrite, f.m1)
		f.invoke(f.m2, putKey("k"))
		write := f.invoke(f.m1, putKey("a"))
		f.m1.FailReads(rpctypes.ErrGRPCCorrupt)
		assert.Equal(f.t, withheld, f.relay(write))
	})
}
