package majority

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// showToCrowd shows a watch response to n new connections, which start to wait for it at the same time.
func (f *fixture) showToCrowd(n int, response []byte) (gates []*Gate) {
	for range n {
		f.reconnect()
		showResponse(openCall(f.gate, pb.Watch_Watch_FullMethodName), response, len(response))
		require.NotNil(f.t, f.gate.Poll())
		gates = append(gates, f.gate)
	}
	return gates
}

func (f *fixture) wantOutcomes(gates []*Gate, want string) {
	f.t.Helper()
	for _, f.gate = range gates {
		require.Equal(f.t, want, f.outcomeOf(func() {}))
	}
}

func TestGate_WatchersShareOneRead(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeys()
		f.setPeerLatency(20 * time.Millisecond)
		one, all := f.replay(get("k1")), f.replay(listOldKeys())

		before := f.numReads.Load()
		gates := append(f.showToCrowd(1000, one), f.showToCrowd(1000, all)...)
		f.wantOutcomes(gates, protected)
		assert.EqualValues(f.t, 2, f.numReads.Load()-before, "one read for k1, and one batch for the other keys")
		assert.Empty(f.t, f.jobs.byQuestion)
	})
}

func TestGate_WatchersShareDispute(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeys()
		damaged := f.replay(get(f.damage("a record changed", f.m1)))
		f.wantOutcomes(f.showToCrowd(100, damaged), withheld)
	})
}

func TestGate_SharesNoReadBetweenMembersOrRevisions(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.storeOldKeys()
		f.repeatEveryRead()
		f.setPeerLatency(20 * time.Millisecond)
		older := f.invoke(f.m1, get("k1"))
		f.write(putOp("other"))
		exchanges := []exchange{older, f.invoke(f.m1, get("k1")), f.invoke(f.m2, get("k1"))}

		before := f.numReads.Load()
		var gates []*Gate
		for _, e := range exchanges {
			f.reconnect()
			f.show(e)
			require.NotNil(f.t, f.gate.Poll())
			gates = append(gates, f.gate)
		}
		f.wantOutcomes(gates, protected)
		assert.EqualValues(f.t, len(exchanges), f.numReads.Load()-before)
	})
}

func TestGate_LargeListsLeaveSmallReadsProtected(t *testing.T) {
	simulate(t, func(f *fixture) {
		put := &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 300<<10)}
		f.invoke(f.m1, exchange{putMethod, put, new(pb.PutResponse)})
		f.storeOldKeys()
		f.repeatEveryRead()
		f.m2.SetBandwidth(200 << 10)
		f.m3.SetBandwidth(200 << 10)

		f.wantExchange(get("large"), expired)
		f.reconnect()
		f.wantExchange(get("large"), unprotected)
		f.wantExchange(get("k1"), protected)
	})
}
