package wire

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// scanRangeRequest scans request in parts of the given size.
func scanRangeRequest(request []byte, partSize int) (isValid, isSerializable bool) {
	var scanner RangeRequestScanner
	for part := range slices.Chunk(request, partSize) {
		if !scanner.Scan(part) {
			return false, false
		}
	}
	return scanner.IsAtFieldBoundary(), scanner.IsSerializable
}

func TestRangeRequestScanner_RejectsAmbiguousEncodings(t *testing.T) {
	for name, request := range map[string][]byte{
		"field number that gogo/protobuf truncates to 7": append(protowire.AppendVarint(nil, (1<<32+7)<<3), 1),
		"padded tag":             {7<<3 | 0x80, 0, 1},
		"unknown field":          {14 << 3, 1},
		"group":                  {3<<3 | 3, 7 << 3, 1, 3<<3 | 4},
		"serializable as bytes":  {7<<3 | 2, 1, 1},
		"key as a varint":        {1 << 3, 0},
		"length that overflows":  slices.Concat([]byte{0x0a}, slices.Repeat([]byte{0x80}, 9), []byte{2}),
		"varint of eleven bytes": slices.Concat([]byte{7 << 3}, slices.Repeat([]byte{0x80}, 10), []byte{0}),
		"key beyond the end":     {0x0a, 3, 7 << 3, 1},
		"varint without an end":  {7 << 3, 0x80},
		"field number zero":      {0, 0},
		"field zero as bytes":    {2, 7 << 3, 0},
	} {
		if isValid, _ := scanRangeRequest(request, 1); isValid {
			t.Errorf("%s: the request was accepted", name)
		}
	}
}

func TestRangeRequestScanner_ReadsEachFieldSeparately(t *testing.T) {
	for value, want := range map[byte]bool{0: false, 1: true} {
		isValid, isSerializable := scanRangeRequest([]byte{0x0a, 1, 'k', 0x12, 2, 'k', '0', 7 << 3, value}, 1)
		require.True(t, isValid)
		require.Equal(t, want, isSerializable)
	}
}

// If etcd's API gains a field, reads that use it are no longer checked. This
// test then fails, so that the field's effect on the proof is considered.
func TestRangeRequestScanner_AcceptsEveryField(t *testing.T) {
	fields := new(pb.RangeRequest).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		request := protowire.AppendTag(nil, field.Number(), protowire.VarintType)
		request = protowire.AppendVarint(request, math.MaxUint64)
		if field.Kind() == protoreflect.BytesKind {
			request = protowire.AppendTag(nil, field.Number(), protowire.BytesType)
			request = protowire.AppendBytes(request, []byte{7 << 3, 1})
		}
		isValid, isSerializable := scanRangeRequest(request, 1)
		if !isValid || isSerializable != (field.Name() == "serializable") {
			t.Errorf("%s: valid = %v, serializable = %v", field.Name(), isValid, isSerializable)
		}
	}
}

// FuzzRangeRequestScanner checks that a request which the scanner takes to be
// linearizable is a valid, linearizable request without unknown fields, and
// that the result does not depend on how the request is split.
func FuzzRangeRequestScanner(f *testing.F) {
	f.Add([]byte{0x0a, 1, 'k', 0x12, 1, 'l', 3 << 3, 0x80, 1}, uint8(0))
	f.Add([]byte{0x0a, 1, 'k', 7 << 3, 1, 7 << 3, 0}, uint8(2))
	f.Add([]byte{7 << 3, 0x80, 0x80, 1}, uint8(1))
	f.Fuzz(func(t *testing.T, request []byte, partSize uint8) {
		isValid, isSerializable := scanRangeRequest(request, len(request)+1)
		if v, s := scanRangeRequest(request, 1+int(partSize)); v != isValid || s != isSerializable {
			t.Fatalf("result = %v, %v; but %v, %v in parts", isValid, isSerializable, v, s)
		}
		if !isValid || isSerializable {
			return
		}
		var decoded pb.RangeRequest
		err := proto.Unmarshal(request, &decoded)
		require.NoError(t, err, "the scanner accepted %v as linearizable", &decoded)
		require.False(t, decoded.GetSerializable(), "the scanner accepted %v as linearizable", &decoded)
		require.Empty(t, decoded.ProtoReflect().GetUnknown(), "the scanner accepted %v as linearizable", &decoded)
	})
}

func TestPrefix_HoldsLargestHeader(t *testing.T) {
	header := &pb.ResponseHeader{
		ClusterId: math.MaxUint64, MemberId: math.MaxUint64 - 1, Revision: math.MaxInt64, RaftTerm: math.MaxUint64,
	}
	message := protowire.AppendVarint([]byte{0x0a}, math.MaxInt32)
	message = append(message, testutil.Must(proto.Marshal(&pb.RangeResponse{Header: header}))...)

	var prefix Prefix
	prefix.Add(append(message, make([]byte, 100)...))
	want := Header{ClusterID: math.MaxUint64, MemberID: math.MaxUint64 - 1, Revision: math.MaxInt64}
	if got := prefix.Header(true); got != want {
		t.Errorf("header = %+v, want %+v", got, want)
	}
}
