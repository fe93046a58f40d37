package shadow

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// A keyLog is an [inspect.Observer] that collects its reads and watches.
type keyLog struct {
	wantsReads bool
	reports    []any
}

func (*keyLog) Hold(<-chan inspect.Refusal) {}

func (l *keyLog) WantsReads() bool        { return l.wantsReads }
func (l *keyLog) OnRead(r inspect.Read)   { l.reports = append(l.reports, r) }
func (l *keyLog) OnWatch(w inspect.Watch) { l.reports = append(l.reports, w) }

func TestConn_ReportsReadsAndWatchesToObserver(t *testing.T) {
	const read, stream = pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName
	const watch = pb.Watch_Watch_FullMethodName
	a, c := []byte("a"), []byte("c")
	keys := keyspan.Of(a, c)
	create := func(start int64, prevKV bool) proto.Message {
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: a, RangeEnd: c, StartRevision: start, PrevKv: prevKV},
		}}
	}
	cancel := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{}}
	peek := inspect.Read{Keys: keys, IsPeek: true}

	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.SetPaused(true) // the reset must not depend on the sampler's interest in a call
		report := func(method string, request []byte, wantsReads bool) []any {
			log := &keyLog{wantsReads: wantsReads}
			clientCall{Request: request}.showTo(f.startCall(inspect.Call{Method: method, Observer: log}))
			return log.reports
		}

		for _, tc := range []struct {
			method  string
			request proto.Message
			want    []any
		}{
			{read, &pb.RangeRequest{Key: a, RangeEnd: c, Limit: 500}, []any{inspect.Read{Keys: keys}}},
			{stream, &pb.RangeRequest{Key: a, RangeEnd: c}, []any{inspect.Read{Keys: keys}}},
			{read, &pb.RangeRequest{Key: a, Limit: 1}, []any{inspect.Read{Keys: keyspan.Of(a, nil)}}},
			{read, &pb.RangeRequest{Key: a, RangeEnd: c, Limit: 1}, []any{peek}},
			{read, &pb.RangeRequest{Key: a, RangeEnd: c, KeysOnly: true}, []any{peek}},
			{read, &pb.RangeRequest{Key: a, RangeEnd: c, CountOnly: true}, nil},
			{watch, create(0, true), []any{inspect.Watch{Keys: keys}}},
			{watch, create(7, false), []any{inspect.Watch{Keys: keys, StartRevision: 7}}},
			{watch, create(7, true), []any{inspect.Watch{Keys: keys, StartRevision: 7, IsKubernetes: true}}},
			{watch, cancel, nil},
		} {
			assert.Equal(t, tc.want, report(tc.method, mustMarshal(tc.request), true), "%v", tc.request)
		}

		malformed := []byte("\x0a\x05")
		assert.Equal(t, []any{inspect.UnknownWatch()}, report(watch, malformed, false))
		assert.Empty(t, report(read, malformed, true))
		assert.Empty(t, report(read, mustMarshal(&pb.RangeRequest{Key: a}), false))
	})
}
