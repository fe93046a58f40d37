package wire

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// wrap encodes parts as one length-delimited field.
func wrap(number protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), slices.Concat(parts...))
}

// The tests of package sampler cover requests with two keys.
func TestIsUnambiguous_BoundsNestingAndFields(t *testing.T) {
	for size, want := range map[protowire.Number]bool{20: true, 200: false} {
		var deep, wide []byte
		for i := range size {
			deep, wide = wrap(TxnSuccess, wrap(OpTxn, deep)), append(wide, wrap(i+1)...)
		}
		assert.Equal(t, want, IsUnambiguous(pb.KV_Txn_FullMethodName, deep, len(deep)), "%d levels", size)
		assert.Equal(t, want, IsUnambiguous(pb.KV_Put_FullMethodName, wide, len(wide)), "%d fields", size)
	}
}

func TestIsUnambiguous_AcceptsIncompleteTxnOnlyIfCaptureEnded(t *testing.T) {
	tag := wrap(TxnSuccess)[:1]
	assert.True(t, IsUnambiguous(pb.KV_Txn_FullMethodName, tag, 2))
	assert.False(t, IsUnambiguous(pb.KV_Txn_FullMethodName, tag, 1))
}

func TestCountTxnParts_CountsNestedPartsUpToLimit(t *testing.T) {
	comparison, put := wrap(TxnCompare, wrap(CompareKey)), wrap(TxnSuccess, wrap(OpPut, wrap(KeyField)))
	assert.Equal(t, 1, CountTxnParts(comparison, 10))
	assert.Equal(t, 2, CountTxnParts(put, 10))
	assert.Equal(t, 5, CountTxnParts(wrap(TxnFailure, wrap(OpTxn, comparison, put)), 10))
	assert.Equal(t, 11, CountTxnParts(slices.Repeat(comparison, 100), 10))
}
