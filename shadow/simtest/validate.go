package simtest

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// defaultMaxTxnOps is etcd's default limit on the number of operations in one
// branch of a transaction.
const defaultMaxTxnOps = 128

// validateRequest performs the checks that etcd makes before it processes a
// request. A request that fails them never reaches the log.
func validateRequest(request any, maxTxnOps int) error {
	switch r := request.(type) {
	case *pb.RangeRequest:
		if len(r.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	case *pb.PutRequest:
		switch {
		case len(r.GetKey()) == 0:
			return rpctypes.ErrGRPCEmptyKey
		case r.GetIgnoreValue() && len(r.GetValue()) > 0:
			return rpctypes.ErrGRPCValueProvided
		case r.GetIgnoreLease() && r.GetLease() != 0:
			return rpctypes.ErrGRPCLeaseProvided
		}
	case *pb.DeleteRangeRequest:
		if len(r.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	case *pb.TxnRequest:
		if err := validateTxn(r, maxTxnOps); err != nil {
			return err
		}
		if _, _, err := checkDuplicateKeys(r.GetSuccess()); err != nil {
			return err
		}
		_, _, err := checkDuplicateKeys(r.GetFailure())
		return err
	}
	return nil
}

// validateTxn validates the operations of r. Its compare, success and failure lists may each have
// up to opLimit entries. A nested transaction gets whatever r's longest list leaves over: with a
// limit of 128 and 100 operations in r, it may have 28.
func validateTxn(r *pb.TxnRequest, opLimit int) error {
	n := max(len(r.GetCompare()), len(r.GetSuccess()), len(r.GetFailure()))
	if n > opLimit {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.GetCompare() {
		if len(c.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	}
	for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
		var err error
		switch {
		case op.GetRequestRange() != nil:
			err = validateRequest(op.GetRequestRange(), opLimit)
		case op.GetRequestPut() != nil:
			err = validateRequest(op.GetRequestPut(), opLimit)
		case op.GetRequestDeleteRange() != nil:
			err = validateRequest(op.GetRequestDeleteRange(), opLimit)
		case op.GetRequestTxn() != nil:
			err = validateTxn(op.GetRequestTxn(), opLimit-n)
		default:
			err = rpctypes.ErrGRPCKeyNotFound
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkDuplicateKeys returns the keys that a transaction branch puts and the
// ranges that it deletes. It returns an error if a key is put twice, or is both
// put and deleted. Like etcd, it misses a deletion in a later nested
// transaction, and so accepts {txn{put a}; txn{delete [a,c)}}.
func checkDuplicateKeys(ops []*pb.RequestOp) (puts map[string]bool, deletes []*pb.DeleteRangeRequest, err error) {
	puts = map[string]bool{}
	for _, op := range ops {
		if d := op.GetRequestDeleteRange(); d != nil {
			deletes = append(deletes, d)
		}
	}
	isDeleted := func(name string) bool {
		return slices.ContainsFunc(deletes, func(d *pb.DeleteRangeRequest) bool { return deletesKey(d, []byte(name)) })
	}

	for _, op := range ops {
		txn := op.GetRequestTxn()
		if txn == nil {
			continue
		}
		successPuts, successDeletes, err := checkDuplicateKeys(txn.GetSuccess())
		if err != nil {
			return nil, nil, err
		}
		failurePuts, failureDeletes, err := checkDuplicateKeys(txn.GetFailure())
		if err != nil {
			return nil, nil, err
		}
		for name := range successPuts {
			if puts[name] || isDeleted(name) {
				return nil, nil, rpctypes.ErrGRPCDuplicateKey
			}
			puts[name] = true
		}
		for name := range failurePuts {
			// Only one branch runs, so both branches may put the same key.
			if (puts[name] && !successPuts[name]) || isDeleted(name) {
				return nil, nil, rpctypes.ErrGRPCDuplicateKey
			}
			puts[name] = true
		}
		deletes = append(append(deletes, successDeletes...), failureDeletes...)
	}

	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			if puts[string(p.GetKey())] || isDeleted(string(p.GetKey())) {
				return nil, nil, rpctypes.ErrGRPCDuplicateKey
			}
			puts[string(p.GetKey())] = true
		}
	}
	return puts, deletes, nil
}

// deletesKey reports whether the duplicate key check considers name to be in
// the range of d.
func deletesKey(d *pb.DeleteRangeRequest, name []byte) bool {
	switch end := d.GetRangeEnd(); {
	case len(end) == 0:
		return bytes.Equal(name, d.GetKey())
	case bytes.Equal(end, []byte{0}):
		// In this check, etcd takes "\x00" literally, so the range is empty.
		return false
	default:
		return bytes.Compare(name, d.GetKey()) >= 0 && bytes.Compare(name, end) < 0
	}
}
