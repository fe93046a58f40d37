package simtest

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// checkTxnIsSafe returns an error if Parallax must not send req to the member. It deliberately
// shares no code with the checks in package cluster, which it is meant to test. It acquires the
// cluster's lock.
func (m *Member) checkTxnIsSafe(req *pb.TxnRequest) error {
	var (
		isLearner bool
		version   string
	)
	m.withCurrentState(func(time.Time) { isLearner, version = m.isLearner(), m.cluster.Version })
	isOtherOp := func(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() }
	switch {
	case isLearner && !m.cluster.BehindServiceMesh:
		// Behind a service mesh, Parallax cannot tell until its next probe that a learner has taken
		// over a voter's URL. That case is excused, and the learner simply rejects the transaction.
		return fmt.Errorf("a transaction reached the learner %s", m.Name)
	case panicsOnReadOnlyTxn(version):
		return fmt.Errorf("a transaction reached %s, which runs etcd %q", m.Name, version)
	case len(req.GetCompare()) > 0 || len(req.GetFailure()) > 0 || slices.ContainsFunc(req.GetSuccess(), isOtherOp):
		return fmt.Errorf("a transaction to %s contains more than serializable ranges: %v", m.Name, req)
	}
	return nil
}

// panicsOnReadOnlyTxn reports whether a version of etcd may panic on a read-only
// transaction that fails or is canceled.
func panicsOnReadOnlyTxn(version string) bool {
	var minor, patch int
	if _, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch); err != nil || strings.Contains(version, "-") {
		return true
	}
	return minor < 4 || (minor == 4 && patch < 23) || (minor == 5 && patch < 7)
}

// serveBatch handles a read-only transaction from Parallax. Like etcd, it checks
// all permissions and then all revisions before it reads a key, so a
// transaction that fails those checks cannot crash the member.
func (r *rpc) serveBatch(req *pb.TxnRequest, resp *pb.TxnResponse) error {
	var reads []*pb.RangeRequest
	for _, op := range req.GetSuccess() {
		reads = append(reads, op.GetRequestRange())
	}

	m := r.member
	var (
		isForbidden, crashes bool
		readErr              error
	)
	m.withCurrentState(func(time.Time) {
		isForbidden = slices.ContainsFunc(reads, m.isForbidden)
		crashes = slices.ContainsFunc(reads, m.crashesOn)
		readErr = m.readErr
	})
	if isForbidden {
		return rpctypes.ErrGRPCPermissionDenied
	}
	if err := r.serveReadOnlyTxn(req, resp); err != nil {
		return err
	}
	if crashes {
		m.crash() // the call fails while the response is in transit
		return nil
	}
	return readErr
}

// ForbidReads denies Parallax permission to read the given keys from the member. Any request whose
// range includes a forbidden key fails, even if the key does not exist. Each call replaces the set
// of forbidden keys. Ordinary clients can still read them.
func (m *Member) ForbidReads(keys ...[]byte) {
	m.withCurrentState(func(time.Time) { m.forbiddenKeys = keys })
}

// isForbidden reports whether req covers a key given to [Member.ForbidReads].
func (m *Member) isForbidden(req *pb.RangeRequest) bool {
	start, end := req.GetKey(), req.GetRangeEnd()
	return slices.ContainsFunc(m.forbiddenKeys, func(key []byte) bool {
		if len(end) == 0 {
			return bytes.Equal(key, start)
		}
		return bytes.Compare(key, start) >= 0 && (string(end) == "\x00" || bytes.Compare(key, end) < 0)
	})
}
