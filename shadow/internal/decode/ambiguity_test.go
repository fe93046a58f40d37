package decode

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
)

// These are field numbers of etcd's requests.
const (
	keyField, putValue, compareKey     = 1, 2, 3
	txnCompare, txnSuccess, txnFailure = 1, 2, 3
	opRange, opPut, opDelete, opTxn    = 1, 2, 3, 4
	watchCreate, watchCancel           = 1, 2
)

// wrap encodes parts as one length-delimited field.
func wrap(number protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), slices.Concat(parts...))
}

// Each request is readable without its second key, so that the ambiguity is the only reason to reject it.
func TestRequest_IsUnreadableWithSecondKey(t *testing.T) {
	first, second := wrap(keyField, []byte("secret")), wrap(keyField, []byte("own"))
	// etcd up to 3.6 keeps only the low 32 bits of a field number.
	overflowing := protowire.AppendString(protowire.AppendVarint(nil, (1<<32+keyField)<<3|2), "own")
	fixed32 := protowire.AppendFixed32(protowire.AppendTag(nil, 99, protowire.Fixed32Type), 0)
	put := slices.Concat(first, wrap(putValue, []byte("value")))
	inPut := []protowire.Number{txnSuccess, opPut}
	inOp := []protowire.Number{txnSuccess}

	for name, tc := range map[string]struct {
		method string
		// path holds the fields that enclose first and second, starting with the outermost.
		path          []protowire.Number
		first, second []byte
	}{
		"get":                   {rangeMethod, nil, first, second},
		"stream":                {streamMethod, nil, first, second},
		"put":                   {putMethod, nil, put, second},
		"delete":                {deleteMethod, nil, first, second},
		"padded tag":            {putMethod, nil, first, []byte{keyField<<3 | 0x82, 0, 1, 'k'}},
		"overflowing number":    {putMethod, nil, first, overflowing},
		"after an unknown type": {putMethod, nil, slices.Concat(first, fixed32), second},
		"success branch":        {txnMethod, inPut, put, second},
		"overflowing in a txn":  {txnMethod, inPut, put, overflowing},
		"failure branch":        {txnMethod, []protowire.Number{txnFailure, opDelete}, first, second},
		"nested":                {txnMethod, []protowire.Number{txnSuccess, opTxn, txnFailure, opPut}, put, second},
		"request twice":         {txnMethod, inOp, wrap(opRange, first), wrap(opRange, second)},
		"two kinds of request":  {txnMethod, inOp, wrap(opRange, first), wrap(opPut, second)},
		"replaced transaction": {
			txnMethod, inOp, wrap(opTxn, wrap(txnSuccess, wrap(opRange, first))), wrap(opPut, second),
		},
		"comparison": {
			txnMethod, []protowire.Number{txnCompare}, wrap(compareKey, []byte("a")), wrap(compareKey, []byte("b")),
		},
		"two watches":       {watchMethod, nil, wrap(watchCreate, first), wrap(watchCreate, second)},
		"create and cancel": {watchMethod, nil, wrap(watchCreate, first), wrap(watchCancel)},
	} {
		plain, ambiguous := tc.first, slices.Concat(tc.first, tc.second)
		for _, number := range slices.Backward(tc.path) {
			plain, ambiguous = wrap(number, plain), wrap(number, ambiguous)
		}
		for _, chunkSize := range []int{1, 100} {
			assert.Equal(t, NoLoss, decodeRequest(tc.method, plain, chunkSize).Loss, name)
			want := Request{Size: len(ambiguous), Loss: Unreadable}
			assert.Equal(t, want, decodeRequest(tc.method, ambiguous, chunkSize), name)
		}
	}
}

func TestRequest_IsUnreadableIfTruncated(t *testing.T) {
	for _, example := range exampleCalls(records(10)) {
		request := marshal(example.request)
		assert.Equal(t, Unreadable, decodeRequest(example.method, request[:len(request)-1]).Loss, example.method)
	}
}

func TestRequest_BoundsNestingAndFields(t *testing.T) {
	for size, want := range map[protowire.Number]Loss{20: NoLoss, 200: Unreadable} {
		var deep, wide []byte
		for i := range size {
			deep, wide = wrap(txnSuccess, wrap(opTxn, deep)), append(wide, wrap(i+1)...)
		}
		assert.Equal(t, want, decodeRequest(txnMethod, deep).Loss, "%d levels", size)
		assert.Equal(t, want, decodeRequest(putMethod, wide).Loss, "%d fields", size)
	}
}

func TestRequest_BoundsPartsOfTxn(t *testing.T) {
	comparison, put := wrap(txnCompare, wrap(compareKey)), wrap(txnSuccess, wrap(opPut, wrap(keyField)))
	nested := wrap(txnFailure, wrap(opTxn, comparison, put))
	for numParts, parts := range map[int][]byte{1: comparison, 2: put, 5: nested} {
		full := slices.Concat(slices.Repeat(comparison, maxTxnParts-numParts), parts)
		assert.Equal(t, NoLoss, decodeRequest(txnMethod, full).Loss, "%d parts", numParts)
		overfull := slices.Concat(comparison, full)
		assert.Equal(t, Unreadable, decodeRequest(txnMethod, overfull).Loss, "%d parts", numParts)
	}
}

// A consumer can then refuse to judge a request with an option of a later etcd.
func TestRequest_KeepsUnknownFields(t *testing.T) {
	request := decodeRequest(rangeMethod, wrap(99))
	require.Equal(t, NoLoss, request.Loss)
	assert.EqualValues(t, wrap(99), request.Message.ProtoReflect().GetUnknown())
}
