package sampler

import (
	"fmt"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/internal/wire"
)

// unlimitedRate is a rate at which every call is sampled.
const unlimitedRate = 1e7

// sendMessage passes a message to receive in small parts, as the tap would.
func sendMessage(receive func([]byte, int, bool) bool, size int) {
	part := make([]byte, 1000)
	for rest := size; receive(part[:min(rest, len(part))], size, rest <= len(part)) && rest > len(part); {
		rest -= len(part)
	}
}

func numDrops(s *Sampler, reason outcome) float64 {
	return testutil.ToFloat64(s.cfg.Metrics.drops.WithLabelValues(string(reason)))
}

func TestCapture_QueuesPrefixes(t *testing.T) {
	const large = 2 << 20
	for _, tc := range []struct {
		method    string
		request   int
		responses []int
		want      string // the sizes and the code of each queued call
	}{
		{putMethod, 2500, nil, "2500 [] 5\n"},
		{putMethod, large, []int{10}, "65536 [10] 5\n"},
		{pb.KV_Txn_FullMethodName, large, []int{large}, "524288 [65536] 5\n"},
		{pb.KV_RangeStream_FullMethodName, 0, []int{4000, 0, 4000, 1}, "0 [4000 96] 5\n"},
		{pb.Watch_Watch_FullMethodName, 10, []int{large, 10}, "0 [65536] -1\n0 [10] -1\n"},
	} {
		s := newIdleSampler(unlimitedRate)
		inspector := s.NewInspector()(tc.method)
		sendMessage(inspector.RequestData, tc.request)
		for _, size := range tc.responses {
			sendMessage(inspector.ResponseData, size)
		}
		inspector.End(5, false)

		var got []byte
		for len(s.queue) > 0 {
			call := (<-s.queue).call
			var sizes []int
			for _, response := range call.Responses {
				sizes = append(sizes, len(response))
			}
			got = fmt.Appendln(got, len(call.Request), sizes, call.Code)
		}
		if string(got) != tc.want || s.reservedBytes.Load() != 0 {
			t.Errorf("%+v: queued %q, and %d bytes are still reserved", tc, got, s.reservedBytes.Load())
		}
	}
}

func TestCapture_LimitsMemory(t *testing.T) {
	for name, tc := range map[string]struct{ conns, calls, sentBytes, wantKept int }{
		"one connection":  {1, 20, captureBytes, maxConnBytes / (captureBytes + callOverhead)},
		"all connections": {110, 10, captureBytes, maxTotalBytes / (captureBytes + callOverhead)},
		"only announced":  {110, 20, 1, 110 * 20},
	} {
		s, data := newIdleSampler(unlimitedRate), make([]byte, tc.sentBytes)
		var kept []wire.CallInspector
		for range tc.conns {
			start := s.NewInspector()
			for range tc.calls {
				if c := start(putMethod); c.RequestData(data, 1<<20, false) {
					kept = append(kept, c)
				} else {
					c.End(-1, false)
				}
			}
		}
		if drops := int(numDrops(s, dropMemory)); len(kept) != tc.wantKept || drops != tc.conns*tc.calls-len(kept) {
			t.Errorf("%s: kept %d calls and dropped %d, want %d kept", name, len(kept), drops, tc.wantKept)
		}
		for _, c := range kept {
			c.End(1, true)
		}
		if drops, n := int(numDrops(s, dropIncomplete)), s.reservedBytes.Load(); drops != len(kept) || n != 0 {
			t.Errorf("%s: %d calls were incomplete and %d bytes remain, want %d and 0", name, drops, n, len(kept))
		}
	}
}

func TestCapture_WatchContinuesAfterDrop(t *testing.T) {
	s := newIdleSampler(unlimitedRate)
	watch := s.NewInspector()(pb.Watch_Watch_FullMethodName)
	s.reservedBytes.Add(maxTotalBytes)
	sendMessage(watch.ResponseData, 5000)
	s.reservedBytes.Add(-maxTotalBytes)
	sendMessage(watch.ResponseData, 5000)
	watch.ResponseData([]byte{0}, 5000, false)
	watch.End(1, true)
	got := fmt.Sprint(numDrops(s, dropMemory), len(s.queue), numDrops(s, dropIncomplete), s.reservedBytes.Load())
	if want := "1 1 1 0"; got != want {
		t.Errorf("dropped, queued, incomplete, reserved = %s, want %s", got, want)
	}
}

func TestCapture_UnsampledCallDoesNotAllocate(t *testing.T) {
	start, data := newIdleSampler(1e-6).NewInspector(), []byte{0}
	watch := start(pb.Watch_Watch_FullMethodName)
	if allocs := testing.AllocsPerRun(100, func() {
		start(putMethod)
		watch.ResponseData(data, len(data), true)
	}); allocs != 0 {
		t.Errorf("%v allocations per call", allocs)
	}
}

func TestCapture_KeepsFirstRequestAndLongPrefixOfList(t *testing.T) {
	s := newIdleSampler(unlimitedRate)
	list := marshal(&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	inspector := s.NewInspector()(rangeMethod)
	inspector.RequestData(list, len(list), true)
	sendMessage(inspector.RequestData, 10)
	sendMessage(inspector.ResponseData, 100_000)
	inspector.End(0, false)

	require.Len(t, s.queue, 1)
	call := (<-s.queue).call
	assert.Equal(t, list, call.Request)
	assert.Len(t, call.Responses[0], 64<<10)
}

func TestCapture_DropsIncompleteCalls(t *testing.T) {
	s := newIdleSampler(unlimitedRate)
	start := s.NewInspector()
	assert.Nil(t, start(pb.Lease_LeaseGrant_FullMethodName), "a call without keys")

	withoutRequest := start(putMethod)
	assert.False(t, withoutRequest.ResponseData([]byte{0}, 1, true))
	withoutRequest.End(0, false)
	for range 20 { // Together, these calls exceed the connection's memory.
		interrupted := start(putMethod)
		sendMessage(interrupted.RequestData, captureBytes)
		interrupted.End(0, true)
	}
	assert.InDelta(t, 21, numDrops(s, dropIncomplete), 0)

	s.reservedBytes.Add(maxTotalBytes)
	assert.Nil(t, start(putMethod), "a call without memory")
	assert.InDelta(t, 1, numDrops(s, dropMemory), 0)
}
