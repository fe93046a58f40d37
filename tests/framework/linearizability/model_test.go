package linearizability

import (
	"testing"

	"github.com/anishathalye/porcupine"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestModel_AcceptsOnlyLinearizableHistories(t *testing.T) {
	const key = "k"
	type operation struct {
		in                    opInput
		out                   opOutput
		invokedAt, returnedAt int64
	}
	var (
		get           = opInput{kind: opGet, key: key}
		putA          = opInput{kind: opPut, key: key, value: "a"}
		putB          = opInput{kind: opPut, key: key, value: "b"}
		deleteKey     = opInput{kind: opDelete, key: key}
		swapToA       = opInput{kind: opCompareAndSwap, key: key, value: "a"}
		swapToB       = opInput{kind: opCompareAndSwap, key: key, value: "b"}
		putAWithLease = opInput{kind: opPutWithLease, key: key, value: "a", leaseID: 1}
		revokeLease   = opInput{kind: opRevokeLease, key: key, leaseID: 1}

		ok            = opOutput{}
		notFound      = opOutput{}
		valueA        = opOutput{value: "a"}
		swapped       = opOutput{swapped: true}
		notSwapped    = opOutput{}
		indeterminate = opOutput{indeterminate: true}
	)

	tests := map[string]struct {
		history      []operation
		linearizable bool
	}{
		"read returns the preceding write": {
			history:      []operation{{putA, ok, 1, 2}, {get, valueA, 3, 4}},
			linearizable: true,
		},
		"stale read": {
			history: []operation{{putA, ok, 1, 2}, {get, notFound, 3, 4}},
		},
		"read concurrent with a write returns the old state": {
			history:      []operation{{putA, ok, 1, 5}, {get, notFound, 3, 4}},
			linearizable: true,
		},
		"read returns a deleted key": {
			history: []operation{{putA, ok, 1, 2}, {deleteKey, ok, 3, 4}, {get, valueA, 5, 6}},
		},
		"one of two concurrent swaps succeeds": {
			history:      []operation{{swapToA, swapped, 1, 4}, {swapToB, notSwapped, 2, 3}},
			linearizable: true,
		},
		"both concurrent swaps succeed": {
			history: []operation{{swapToA, swapped, 1, 4}, {swapToB, swapped, 2, 3}},
		},
		"swap fails without a conflicting write": {
			history: []operation{{swapToA, notSwapped, 1, 2}},
		},
		"indeterminate put is applied late": {
			history: []operation{
				{putA, indeterminate, 1, neverReturned}, {get, notFound, 3, 4}, {get, valueA, 5, 6},
			},
			linearizable: true,
		},
		"indeterminate put is observed and then lost": {
			history: []operation{{putA, indeterminate, 1, neverReturned}, {get, valueA, 3, 4}, {get, notFound, 5, 6}},
		},
		"revoking a lease deletes its key": {
			history:      []operation{{putAWithLease, ok, 1, 2}, {revokeLease, ok, 3, 4}, {get, notFound, 5, 6}},
			linearizable: true,
		},
		"revoking a lease deletes a key that is no longer attached": {
			history: []operation{
				{putAWithLease, ok, 1, 2}, {putB, ok, 3, 4}, {revokeLease, ok, 5, 6}, {get, notFound, 7, 8},
			},
		},
	}
	for name, tt := range tests {
		var history []porcupine.Operation
		for _, op := range tt.history {
			history = append(history,
				porcupine.Operation{Input: op.in, Output: op.out, Call: op.invokedAt, Return: op.returnedAt})
		}
		if got := porcupine.CheckOperations(etcdKeyModel, history); got != tt.linearizable {
			t.Errorf("%s: linearizable = %v, want %v", name, got, tt.linearizable)
		}
	}
}
