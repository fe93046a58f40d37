package wire

// Field numbers from etcd's rpc.proto and kv.proto.
const (
	KeyField       = 1 // in KeyValue and in the Range, Put and DeleteRange requests
	RangeEndField  = 2 // in the Range and DeleteRange requests
	ResponseHeader = 1 // in every response
	KVModRevision  = 3

	headerClusterID = 1
	headerMemberID  = 2
	HeaderRevision  = 3

	RangeRevision       = 4
	rangeSerializable   = 7
	RangeKeysOnly       = 8
	RangeResponseKVs    = 2
	RangeResponseCount  = 4
	RangeStreamResponse = 1

	PutValue       = 2
	PutIgnoreValue = 5

	TxnCompare           = 1
	TxnSuccess           = 2
	TxnFailure           = 3
	TxnResponseSucceeded = 2
	TxnResponseResults   = 3
	CompareKey           = 3

	// RequestOp and ResponseOp use the same numbers.
	OpRange  = 1
	OpPut    = 2
	OpDelete = 3
	OpTxn    = 4

	WatchResponseEvents = 11
	EventKV             = 2
)
