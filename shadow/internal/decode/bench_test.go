package decode

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// A discarder wants every record, and keeps none.
type discarder struct{ IgnoreResponses }

func (discarder) WantsRequest() bool    { return true }
func (discarder) OnRequest(Request)     {}
func (discarder) WantsRecords(int) bool { return true }

func BenchmarkList(b *testing.B) {
	for _, size := range []struct{ records, valueBytes int }{{1, 1000}, {500, 20}, {500, 1000}, {5, 1 << 20}} {
		list := &pb.RangeResponse{Header: responseHeader, Count: int64(size.records)}
		for i := range size.records {
			list.Kvs = append(list.Kvs, &mvccpb.KeyValue{
				Key: fmt.Append(nil, "/registry/pods/default/", i), Value: make([]byte, size.valueBytes),
				CreateRevision: 1000, ModRevision: 2000, Version: 3,
			})
		}
		for _, isJSON := range []bool{false, true} {
			encode := map[bool]func(proto.Message) []byte{
				false: marshal, true: func(m proto.Message) []byte { return []byte(marshalJSON(m)) },
			}[isJSON]
			request, response := encode(&pb.RangeRequest{Key: []byte("/")}), encode(list)
			chunks := slices.Collect(slices.Chunk(response, 32<<10))
			b.Run(fmt.Sprintf("%dx%d/json=%t", size.records, size.valueBytes, isJSON), func(b *testing.B) {
				b.ReportAllocs()
				conn := new(Budget).NewConn()
				for b.Loop() {
					call := conn.Start(inspect.Call{Method: rangeMethod, IsJSON: isJSON}, discarder{})
					call.RequestData(request, len(request), true)
					for i, chunk := range chunks {
						call.ResponseData(chunk, len(response), i == len(chunks)-1)
					}
					call.End(0, false)
				}
			})
		}
	}
}
