package shadow

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// encodeBytesField returns the wire encoding of a length-delimited protobuf
// field.
func encodeBytesField(number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
}

// If a oneof field occurs twice in a message, etcd up to 3.6 keeps the last
// occurrence, whereas the protobuf standard merges both. Parallax cannot tell
// which keys etcd has authorized, so it must not read any of them.
func TestDetector_DoesNotSampleAmbiguousRequest(t *testing.T) {
	t.Parallel()
	const (
		successField  = 2  // TxnRequest.success
		rangeOpField  = 1  // RequestOp.request_range
		putOpField    = 2  // RequestOp.request_put
		deleteOpField = 3  // RequestOp.request_delete_range
		unknownField  = 99 // not defined in RequestOp
	)
	written := &mvccpb.KeyValue{Key: []byte("b"), CreateRevision: 7, ModRevision: 7, Version: 1}
	neighbor := &mvccpb.KeyValue{Key: []byte("ba"), CreateRevision: 3, ModRevision: 3, Version: 1}
	putResponse := &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}}
	for name, tc := range map[string]struct {
		// firstField and secondField together form one RequestOp.
		firstField, secondField []byte
		response                *pb.ResponseOp
	}{
		"duplicate put with a value only in the first": {
			encodeBytesField(putOpField, mustMarshal(&pb.PutRequest{Key: []byte("b"), Value: []byte("red"), Lease: 5})),
			encodeBytesField(putOpField, mustMarshal(&pb.PutRequest{Key: []byte("b")})),
			putResponse,
		},
		"duplicate deletion with a range end only in the first": {
			encodeBytesField(deleteOpField,
				mustMarshal(&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})),
			encodeBytesField(deleteOpField, mustMarshal(&pb.DeleteRangeRequest{Key: []byte("a")})),
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{
				ResponseDeleteRange: &pb.DeleteRangeResponse{Deleted: 1},
			}},
		},
		"duplicate read with a range end only in the first": {
			encodeBytesField(rangeOpField, mustMarshal(&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})),
			encodeBytesField(rangeOpField, mustMarshal(&pb.RangeRequest{Key: []byte("b")})),
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{
				ResponseRange: &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{written}, Count: 1},
			}},
		},
		"put followed by an unknown operation": {
			encodeBytesField(putOpField, mustMarshal(&pb.PutRequest{Key: []byte("b"), Value: []byte("red")})),
			encodeBytesField(unknownField, []byte("b")),
			putResponse,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newDetectorFixture(t)
				for i := range f.cluster.Members {
					f.cluster.Members[i].Update(func(m *etcdtest.Member) {
						m.RangeFunc = etcdtest.ServeKVs(written, neighbor)
					})
				}
				resp := &pb.TxnResponse{
					Header:    &pb.ResponseHeader{MemberId: 1, Revision: 7},
					Succeeded: true,
					Responses: []*pb.ResponseOp{tc.response},
				}
				f.observe(clientCall{
					Method:   pb.KV_Txn_FullMethodName,
					Request:  encodeBytesField(successField, slices.Concat(tc.firstField, tc.secondField)),
					Response: mustMarshal(resp),
				})

				f.waitFor("the sample to be dropped", func() bool { return f.numDropped("incomplete") == 1 })
				time.Sleep(2 * time.Second) // simulated time in which a comparison would finish
				if got := f.numCompletedChecks(); got != 0 || f.hasDivergence() {
					t.Errorf("got %d comparisons and divergent keys %v, want none", got, f.divergentKeys())
				}
			})
		})
	}
}
