package linearizability

import "github.com/anishathalye/porcupine"

// An opKind identifies the type of a client operation.
type opKind string

const (
	opGet            opKind = "get"
	opPut            opKind = "put"
	opDelete         opKind = "delete"
	opCompareAndSwap opKind = "compare and swap"
	opPutWithLease   opKind = "put with a lease"
	opRevokeLease    opKind = "revoke the lease"
)

// An opInput is the request of a client operation. Written values are unique,
// so a value identifies the write that produced it.
type opInput struct {
	kind          opKind
	key           string
	value         string // the value to write
	expectedValue string // the value that opCompareAndSwap requires; "" if the key must not exist
	leaseID       int64
}

// An opOutput is the result of a client operation.
type opOutput struct {
	indeterminate bool   // the request failed, and etcd may or may not have applied it
	swapped       bool   // the comparison of an opCompareAndSwap succeeded
	value         string // the value that opGet returned; "" if the key does not exist
}

// A keyState is the state of one key in the model. The zero value means that
// the key does not exist.
type keyState struct {
	value   string
	leaseID int64
}

// etcdKeyModel is the sequential specification of a single etcd key. Keys can
// be checked independently, because every operation affects only one key. That
// includes revoking a lease, since each lease is attached to at most one key.
var etcdKeyModel = porcupine.Model{
	Partition: partitionByKey,
	Init:      func() any { return keyState{} },
	Step: func(state, in, out any) (bool, any) {
		return applyOperation(state.(keyState), in.(opInput), out.(opOutput))
	},
}

// applyOperation reports whether out is a legal result of in for a key in the
// given state, and returns the state after the operation.
func applyOperation(state keyState, in opInput, out opOutput) (legal bool, next keyState) {
	switch in.kind {
	case opGet:
		return out.value == state.value, state
	case opPut, opPutWithLease:
		return true, keyState{value: in.value, leaseID: in.leaseID}
	case opDelete:
		return true, keyState{}
	case opCompareAndSwap:
		matches := state.value == in.expectedValue
		if matches {
			state = keyState{value: in.value}
		}
		return out.indeterminate || out.swapped == matches, state
	case opRevokeLease:
		if state.leaseID == in.leaseID {
			state = keyState{}
		}
		return true, state
	}
	return false, state
}

// partitionByKey splits a history into one history per key.
func partitionByKey(history []porcupine.Operation) [][]porcupine.Operation {
	var partitions [][]porcupine.Operation
	indexByKey := make(map[string]int)
	for _, op := range history {
		key := op.Input.(opInput).key
		i, ok := indexByKey[key]
		if !ok {
			i = len(partitions)
			indexByKey[key] = i
			partitions = append(partitions, nil)
		}
		partitions[i] = append(partitions[i], op)
	}
	return partitions
}
