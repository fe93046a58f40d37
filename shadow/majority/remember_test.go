package majority

// These tests cover the reads that the checksums confirm.

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/majority/checksum"
)

func simulateRememberedKeys(t *testing.T, run func(*fixture)) {
	for _, numMembers := range []int{3, 5} {
		simulateMembers(t, numMembers, func(f *fixture) {
			f.storeRememberedKeys()
			run(f)
		})
	}
}

// recordsOf returns the records with which m1 answers a read.
func (f *fixture) recordsOf(e exchange) []*mvccpb.KeyValue {
	return f.invoke(f.m1, e).resp.(*pb.RangeResponse).Kvs
}

// relayInstead returns the outcome of a read if m1 returns other records than it stores.
func (f *fixture) relayInstead(e exchange, kvs ...*mvccpb.KeyValue) string {
	f.reconnect()
	f.invoke(f.m1, e).resp.(*pb.RangeResponse).Kvs = kvs
	return f.relay(e)
}

// missChanges makes changes while no watch is running.
func (f *fixture) missChanges(ops ...*pb.RequestOp) {
	f.cfg.Pause.SetPaused(true)
	time.Sleep(time.Second)
	require.Empty(f.t, f.positions())
	f.write(ops...)
	f.cfg.Pause.SetPaused(false)
	time.Sleep(settleTime)
}

func TestChecksums_ConfirmGetWithoutRead(t *testing.T) {
	simulateRememberedKeys(t, func(f *fixture) { f.wantReads(get("k1"), 0) })
}

func TestChecksums_ConfirmListWithCounts(t *testing.T) {
	simulateRememberedKeys(t, func(f *fixture) {
		for _, peer := range f.etcd.Members()[1:] {
			peer.CrashOnRead([]byte("k1"))
		}
		numPeers := int64(len(f.etcd.Members()) / 2)
		f.wantReads(listOldKeys(), numPeers)
		f.wantReads(listOldKeys(), 0)
		f.wantReads(read(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte{0}, Limit: 4}), numPeers)
	})
}

func TestChecksums_ProtectReadsWhileMemberIsDown(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		f.m3.Kill()
		time.Sleep(settleTime)
		f.wantReads(get("k1"), 0)
		f.wantReads(listOldKeys(), 1)
	})
}

// The record that the member lacks may be one that crashes the last peer.
func TestChecksums_ReadNoMissingKeyFromLastPeer(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		f.m3.Kill()
		time.Sleep(settleTime)
		f.m2.CrashOnRead([]byte("k0"))
		list := listRange("k0", "l")
		assert.Equal(f.t, unprotected, f.relayInstead(list, f.recordsOf(list)[1:]...))
		assert.True(f.t, f.m2.IsRunning())
	})
}

// Each of these responses consists of records that match their checksums.
func TestChecksums_ConfirmNoWrongSelection(t *testing.T) {
	simulateRememberedKeys(t, func(f *fixture) {
		all := f.recordsOf(listRange("k0", "l"))
		k0, k1, k2, k4, k5 := all[0], all[1], all[2], all[3], all[4]
		for name, kvs := range map[string][]*mvccpb.KeyValue{
			"missing": {k1, k4}, "duplicated": {k1, k1, k4}, "out of order": {k2, k1, k4},
			"before the range": {k0, k2, k4}, "after the range": {k1, k2, k5}, "none": nil,
		} {
			assert.Equal(f.t, unprotected, f.relayInstead(listRange("k1", "k5"), kvs...), name)
		}
		assert.Equal(f.t, protected, f.relayInstead(listRange("k1", "k5"), k1, k2, k4))
		assert.NotEqual(f.t, protected, f.relayInstead(get("k1"), k2), "another key")
		assert.NotEqual(f.t, protected, f.relayInstead(get("k1"), k1, k1), "a duplicate")
	})
}

func TestChecksums_ConfirmNoRecordThatChangedDuringGap(t *testing.T) {
	simulateRememberedKeys(t, func(f *fixture) {
		old := f.recordsOf(listRange("k1", "k3"))
		f.missChanges(putOp("k1"), deleteOp("k2"), putOp("k2a"))
		assert.Equal(f.t, unprotected, f.relayInstead(get("k1"), old[0]), "updated")
		assert.Equal(f.t, unprotected, f.relayInstead(get("k2"), old[1]), "deleted")
		assert.Equal(f.t, unprotected, f.relayInstead(listRange("k1", "k3"), old...), "as many keys as before")

		f.write(putOp("later"))
		assert.Equal(f.t, unprotected, f.relayInstead(get("k1"), old[0]), "after a later change")
	})
}

func TestChecksums_ConfirmNothingBeyondWatches(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		old := f.recordsOf(get("k1"))
		f.delaysEvents.Store(true)
		f.write(putOp("k1"))

		// The response is unprotected anyway, but a read could still expose its member.
		f.relay(f.invoke(f.m1, get("k2")))
		before := f.numReads.Load()
		f.relayInstead(get("k1"), old...)
		assert.Greater(f.t, f.numReads.Load(), before)
	})
}

func TestChecksums_ConfirmNothingAfterPossibleRestore(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		f.write(putOp("last"))
		for _, m := range f.etcd.Members() {
			m.DropConnections()
		}
		time.Sleep(settleTime)
		f.wantReads(get("last"), 1)

		f.EndScan(time.Now(), true)
		f.write(putOp("k1"))
		for _, m := range slices.Backward(f.etcd.Members()) {
			m.DropConnections()
			time.Sleep(settleTime)
		}
		f.wantReads(get("k1"), 0)
	})
}

// rememberSkewedPage passes on a page with one record, for which m1 was read at another revision than its peers.
func (f *fixture) rememberSkewedPage(kv *mvccpb.KeyValue, ofM1, ofPeers int64) {
	page := compare.Result{
		Range:           compare.Range{Revision: max(ofM1, ofPeers)},
		MemberRevisions: cluster.RevisionsAtIndex{f.m1.ID: {Revision: ofM1}},
	}
	page.MemberRevisions[f.m2.ID] = cluster.ConnRevision{Revision: ofPeers}
	page.MemberRevisions[f.m3.ID] = cluster.ConnRevision{Revision: ofPeers}

	kvs := []compare.KV{{
		Key: kv.Key, Value: kv.Value,
		CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version,
	}}
	for _, m := range f.etcd.Members() {
		page.Responses = append(page.Responses, compare.Response{MemberID: m.ID, Status: compare.OK, KVs: kvs})
	}
	f.RememberPage(page, time.Now())
}

func TestChecksums_KeepChangeAfterPageOfMemberThatIsAhead(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		old := f.recordsOf(get("k1"))[0]
		f.write(putOp("k1"))
		revision := f.latest.Load().remembered.reached

		f.rememberSkewedPage(old, revision+4, revision-1)
		assert.Equal(f.t, checksum.Fails, f.checksums.Check(sumOf(old), revision))
	})
}

func TestChecksums_BecomeCurrentAlthoughDrainedMemberIsBehind(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeys()
		kv, s := f.recordsOf(get("k1"))[0], f.latest.Load()
		f.update(func(next *watchState) { next.avoided = ids{f.m1.ID} })

		f.rememberSkewedPage(kv, s.remembered.reached-3, s.remembered.reached)
		assert.True(f.t, f.checksums.Confirms(sumOf(kv), s.remembered.reached, s.remembered.after))
	})
}

func TestChecksums_StayCurrentIfOneWatchRestartsWhileAnotherLags(t *testing.T) {
	w := newIdleGate().watcher
	s := &watchState{tally: tally{voters: ids{1, 2, 3}}}
	w.comparator.start(1, 10)
	w.comparator.start(2, 10)
	w.skipUnremembered(s)
	require.Equal(t, agreement{10, 10}, s.remembered)

	w.comparator.record(1, 0, time.Now())
	w.comparator.start(3, 11)
	w.skipUnremembered(s)
	assert.Equal(t, agreement{10, 10}, s.remembered, "m2 can still deliver revision 11")

	w.comparator.end(2)
	w.skipUnremembered(s)
	assert.Equal(t, agreement{11, 11}, s.remembered)
}

func TestChecksums_FollowLargeDeletion(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeRememberedKeys()
		for batch := range maxEventsUnderLock/100 + 1 {
			var ops []*pb.RequestOp
			for i := range 100 {
				ops = append(ops, putOp(fmt.Sprint("many/", batch, "/", i)))
			}
			f.write(ops...)
		}
		deleted := f.recordsOf(get("many/0/0"))
		f.wantExchange(deleteKeys("many/", "many0"), protected)
		time.Sleep(time.Second)
		assert.Equal(f.t, unprotected, f.relayInstead(get("many/0/0"), deleted...))
		f.wantReads(get("k1"), 0)

		// No simulated time passes while the table is being updated.
		f.numUnremembered.Add(1)
		f.wantReads(get("k2"), 1)
	})
}
