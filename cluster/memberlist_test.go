package cluster_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

func TestCodec_AcceptsMemberNameThatIsNotUTF8(t *testing.T) {
	list := func(name string) *pb.MemberListResponse {
		return &pb.MemberListResponse{
			Header:  &pb.ResponseHeader{ClusterId: 0xfc},
			Members: []*pb.Member{{ID: 1, Name: name, PeerURLs: []string{"http://a"}}, {ID: 2, Name: "Genève"}},
		}
	}
	encoded, err := proto.Marshal(list("Z??rich"))
	require.NoError(t, err)
	encoded = bytes.Replace(encoded, []byte("??"), []byte("\xfc\xfc"), 1)

	codec, got := encoding.GetCodecV2("proto"), &pb.MemberListResponse{}
	require.NoError(t, codec.Unmarshal(mem.BufferSlice{mem.SliceBuffer(encoded)}, got))
	assert.True(t, proto.Equal(list("Z\uFFFD\uFFFDrich"), got), "got %v", got)

	truncated := mem.SliceBuffer(encoded[:len(encoded)-1])
	assert.Error(t, codec.Unmarshal(mem.BufferSlice{truncated}, got))
}
