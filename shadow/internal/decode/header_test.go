package decode

import (
	"math"
	"testing"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

func TestHeader_IsReadFromAnyChunks(t *testing.T) {
	const fields = "\x08\x01\x10\x02\x18\x03"
	header := Header{ClusterID: 1, MemberID: 2, Revision: 3}
	for name, test := range map[string]struct {
		method, message string
		want            Header
	}{
		"unary response":        {rangeMethod, "\x0a\x06" + fields + "\x18\x01", header},
		"end of a stream":       {streamMethod, "\x0a\x08\x0a\x06" + fields, header},
		"middle of a stream":    {streamMethod, "\x0a\x02\x12\x00", Header{}},
		"field of a later etcd": {rangeMethod, "\x0a\x09" + fields + "\x2a\x01x", header},
		"tag within a string":   {rangeMethod, "\x0a\x0a" + fields + "\x2a\x02\x18\x09", header},
		"two-byte tag":          {rangeMethod, "\x0a\x0b" + fields + "\x80\x01\x18\x20\x09", header},
		"truncated revision":    {rangeMethod, "\x0a\x03\x18\x83", Header{}},
		"empty header":          {rangeMethod, "\x0a\x00", Header{}},
		"empty message":         {rangeMethod, "", Header{}},
	} {
		for _, chunkSize := range []int{1, 5, 100} {
			assert.Equal(t, test.want, decodeResponse(test.method, []byte(test.message), chunkSize).Header, name)
		}
	}
}

func TestHeader_IsReadAtItsLargest(t *testing.T) {
	header := &pb.ResponseHeader{
		ClusterId: math.MaxUint64, MemberId: math.MaxUint64 - 1, Revision: math.MaxInt64, RaftTerm: math.MaxUint64,
	}
	message := protowire.AppendVarint([]byte{0x0a}, math.MaxInt32)
	message = append(message, marshal(&pb.RangeResponse{Header: header, Kvs: records(100)})...)

	want := Header{ClusterID: math.MaxUint64, MemberID: math.MaxUint64 - 1, Revision: math.MaxInt64}
	assert.Equal(t, want, decodeResponse(streamMethod, message).Header)
}
