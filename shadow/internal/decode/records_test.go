package decode

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// withAllFields sets each field of m to a value other than zero, so that the seeds also cover a field that a
// later version of etcd's API adds.
func withAllFields[M proto.Message](m M) M {
	r := m.ProtoReflect()
	for i := range r.Descriptor().Fields().Len() {
		switch f := r.Descriptor().Fields().Get(i); f.Kind() {
		case protoreflect.MessageKind:
			withAllFields(r.Mutable(f).Message().Interface())
		case protoreflect.BytesKind:
			r.Set(f, protoreflect.ValueOfBytes([]byte(f.Name())))
		case protoreflect.EnumKind:
			r.Set(f, protoreflect.ValueOfEnum(1))
		default:
			r.Set(f, protoreflect.ValueOfInt64(-int64(f.Number())))
		}
	}
	return m
}

func FuzzUnmarshalPart_AgreesWithLibrary(f *testing.F) {
	header, kv := &pb.ResponseHeader{Revision: 7}, withAllFields(&mvccpb.KeyValue{})
	for _, seed := range []proto.Message{
		&pb.RangeResponse{Header: header, Kvs: []*mvccpb.KeyValue{kv, {}, kv}, More: true, Count: 9},
		&pb.WatchResponse{Header: header, WatchId: 3, Events: []*mvccpb.Event{withAllFields(&mvccpb.Event{}), {}}},
	} {
		data, err := proto.Marshal(seed)
		require.NoError(f, err)
		f.Add(data)
		f.Add(data[:len(data)/2])
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		for _, got := range []proto.Message{&pb.RangeResponse{}, &pb.WatchResponse{}} {
			want := proto.Clone(got)
			isValid := proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(data, want) == nil
			require.Equal(t, isValid, unmarshalPart(data, got))
			require.True(t, !isValid || proto.Equal(want, got), "got {%v}, want {%v}", got, want)
		}
	})
}
