package guarantee

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// A DurabilityCheckpoint holds facts about a cluster's history that a quorum of its members has
// confirmed: a revision that was reached, and the state of a recently changed key. A cluster that
// later contradicts them has lost committed writes. A checkpoint contains key names that are not
// redacted, so it must be stored privately and never be logged.
type DurabilityCheckpoint struct {
	// ClusterLineageID identifies the cluster that the checkpoint describes, together with any
	// cluster that is restored from it. It is the LineageID of the pinned cluster, to which
	// Parallax routes clients, and changes only when an unrelated cluster is pinned.
	ClusterLineageID int64 `json:"lineage"`
	// QuorumRevision is the highest revision that a quorum has reached.
	QuorumRevision int64 `json:"revision"`
	// QuorumIndex is the highest raft index that a quorum has applied.
	QuorumIndex int64 `json:"raft_index"`
	// Record describes a recent write, or is nil. It reveals a rollback even after new writes have
	// brought the cluster back to QuorumRevision and QuorumIndex.
	Record *CheckpointKeyState `json:"record,omitempty"`
}

// A CheckpointKeyState is the state that a quorum returned for one key at one revision.
type CheckpointKeyState struct {
	Key []byte `json:"key"`
	// ReadAtRevision is the revision at which the key was read.
	ReadAtRevision int64    `json:"revision"`
	State          KeyState `json:"state"`
}

// A KeyState describes a key at some revision without its value. The zero value means that the key
// does not exist.
type KeyState struct {
	CreateRevision int64 `json:"create_revision"`
	ModRevision    int64 `json:"mod_revision"`
	Version        int64 `json:"version"`
	// ValueAndLeaseHash is the SHA-256 hash of the lease ID and the value.
	ValueAndLeaseHash string `json:"digest"`
}

// newKeyState returns the state of a key, given the key-value pairs that a read of only that key
// returned.
func newKeyState(singleKeyResult []compare.KV) KeyState {
	if len(singleKeyResult) == 0 {
		return KeyState{}
	}

	kv := singleKeyResult[0]
	hash := sha256.New()
	hash.Write(fmt.Appendf(nil, "%d:", kv.Lease))
	hash.Write(kv.Value)
	return KeyState{
		CreateRevision:    kv.CreateRevision,
		ModRevision:       kv.ModRevision,
		Version:           kv.Version,
		ValueAndLeaseHash: hex.EncodeToString(hash.Sum(nil)),
	}
}

// isContradictedBy reports whether state, the state of r.Key at revision, contradicts r. It does if
// no sequence of writes could have led from r.State to state. revision must not be lower than
// r.ReadAtRevision.
func (r CheckpointKeyState) isContradictedBy(state KeyState, revision int64) bool {
	switch {
	case revision == r.ReadAtRevision:
		return state != r.State
	case state == KeyState{} || state.CreateRevision > r.ReadAtRevision:
		// The key may have been deleted, and possibly created again, after r.ReadAtRevision. That
		// is consistent with any record.
		return false
	case state.ModRevision <= r.ReadAtRevision:
		// The key has not changed since r.ReadAtRevision, so its state must equal the recorded one.
		return state != r.State
	}
	// The key has existed since r.ReadAtRevision and was modified later. It must therefore have the
	// recorded create revision and, because each put increments the version, a higher version.
	return state.CreateRevision != r.State.CreateRevision || state.Version <= r.State.Version
}

// quorumRevision returns the highest revision that a majority of voters has reached, or 0 if
// revisions does not include a majority. For voters at 7, 9 and 50 it returns 9, so a divergent
// minority that runs ahead cannot raise the result. It works for raft indexes too.
func quorumRevision(revisions map[quorum.MemberID]int64, voters []quorum.MemberID) int64 {
	if len(voters) == 0 {
		return 0
	}

	sorted := make([]int64, len(voters))
	for i, id := range voters {
		sorted[i] = revisions[id]
	}
	slices.Sort(sorted)
	return sorted[len(sorted)-quorum.MajoritySize(len(sorted))]
}

// A progressVerdict says where a quorum stands relative to a [DurabilityCheckpoint]. A quorum that
// is behind may merely lag, so a verdict alone never proves a violation.
type progressVerdict int

const (
	progressUnknown        progressVerdict = iota // fewer than a quorum of voters have responded
	progressRevisionBehind                        // the revision is below the checkpoint's
	progressResumedIntact                         // a new raft log starts at exactly the checkpoint's revision
	progressIndexBehind                           // only the raft index is below the checkpoint's
	progressOK                                    // neither is below the checkpoint's
)

// judgeProgress compares the voters' revisions and applied indexes with checkpoint. It also returns
// the checkpoint, advanced to what a quorum has reached.
func judgeProgress(
	checkpoint DurabilityCheckpoint, revisions, indexes map[quorum.MemberID]int64, voters []quorum.MemberID,
) (DurabilityCheckpoint, progressVerdict) {
	revision, index := quorumRevision(revisions, voters), quorumRevision(indexes, voters)
	if revision == 0 {
		return checkpoint, progressUnknown
	}

	// Leave the checkpoint alone while the raft index is behind. After a restore with
	// --bump-revision, adopting the higher revision would make the cluster pass resumesIntact
	// below, and hide the rollback.
	if index >= checkpoint.QuorumIndex {
		checkpoint.QuorumRevision = max(checkpoint.QuorumRevision, revision)
		checkpoint.QuorumIndex = index
	}

	// A restore starts a new raft log, so the index drops even if the backup had every write. A
	// member that resumes at exactly the checkpoint's revision is taken to have lost nothing.
	resumesIntact := func(id quorum.MemberID) bool {
		return revisions[id] == checkpoint.QuorumRevision && indexes[id] < checkpoint.QuorumIndex
	}
	switch {
	case revision < checkpoint.QuorumRevision:
		return checkpoint, progressRevisionBehind
	case isMajorityOf(voters, resumesIntact):
		return checkpoint, progressResumedIntact
	case index < checkpoint.QuorumIndex:
		return checkpoint, progressIndexBehind
	default:
		return checkpoint, progressOK
	}
}

// A memberDurabilityVerdict is the result of testing whether one member's data contradicts a
// [DurabilityCheckpoint].
type memberDurabilityVerdict struct {
	// conn identifies the connection on which the member responded.
	conn *cluster.Conn
	// memberRevision is the revision at which the member responded.
	memberRevision        int64
	contradictsCheckpoint bool
}

// confirmCommittedWriteLoss reports whether the cluster has lost committed writes, given the
// verdicts of two consecutive rounds of tests. That is the case if a majority of voters
// contradicted the checkpoint in both rounds, each without reconnecting in between. It also returns
// the highest revision at which those voters responded in the second round.
func confirmCommittedWriteLoss(
	first, second map[quorum.MemberID]memberDurabilityVerdict, voters []quorum.MemberID,
) (revision int64, isLost bool) {
	numConfirmed := 0
	for _, id := range voters {
		a := first[id]
		b := second[id]
		// An unchanged connection shows that one process sent both responses. The counted voters
		// were thus all running between the two rounds, and no restore lies between their
		// responses.
		if a.contradictsCheckpoint && b.contradictsCheckpoint && a.conn == b.conn {
			numConfirmed++
			revision = max(revision, b.memberRevision)
		}
	}
	return revision, quorum.IsMajority(numConfirmed, len(voters))
}
