package guarantee

import (
	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// This file contains the pure functions of the LinearizableRead rule. Their proof is in
// docs/design/api-guarantees.md.

// judgeRead compares the header revision of a linearizable read with the revisions that the members
// had returned before the read was sent.
//
// memberRevisionsAtStart holds the highest such revision for each member, or zero if there is none.
// servingMemberIndex is the index of the member that served the read, or -1 if that member is
// unknown. If the read appears to be stale, aheadMemberIndex is the index of the member with the
// highest revision. Otherwise it is -1, and skipReason is set if the read cannot be judged.
func judgeRead(
	memberRevisionsAtStart []int64, servingMemberIndex int, revision int64,
) (aheadMemberIndex int, skipReason SkipReason) {
	if servingMemberIndex < 0 || memberRevisionsAtStart[servingMemberIndex] == 0 {
		// A restored or cloned member is recognized by a revision below its own watermark. Without
		// that watermark, its response could be mistaken for a stale read.
		return -1, SkipNotCovered
	}
	if revision < memberRevisionsAtStart[servingMemberIndex] {
		// The revision of a running process never decreases, however stale its reads are. The
		// response must therefore come from a restored member or a copy of the cluster, and is not
		// judged as a stale read.
		return -1, SkipUnknownHistory
	}

	aheadMemberIndex = -1
	floor := revision
	for i, watermark := range memberRevisionsAtStart {
		if watermark > floor {
			aheadMemberIndex = i
			floor = watermark
		}
	}
	return aheadMemberIndex, ""
}

// A responseHeaderSummary is a revision that a member returned in a response header, together with
// the member's connection at the time, which identifies the etcd process that responded.
type responseHeaderSummary struct {
	memberID quorum.MemberID
	conn     *cluster.Conn
	revision int64
}

// A suspectedRead is a linearizable read that returned a lower revision than another member had
// returned before the read was sent.
type suspectedRead struct {
	// endpoint is the endpoint to which the read was relayed.
	endpoint endpoint.Endpoint
	// earlierResponse has the highest revision that any member had returned before the read was
	// sent, which is the lowest that the read may return.
	earlierResponse responseHeaderSummary
	// readResponse is the response to the read.
	readResponse responseHeaderSummary
}

func (r suspectedRead) violation() Violation {
	return Violation{
		Guarantee:          LinearizableRead,
		Reason:             ReasonStaleRevision,
		Endpoint:           r.endpoint,
		MemberID:           r.readResponse.memberID,
		Revision:           r.readResponse.revision,
		MinAllowedRevision: r.earlierResponse.revision,
	}
}

// staleReadEvidence describes the state of the members after a suspected stale read.
// [confirmStaleRead] uses it to rule out other explanations, such as a restored member or diverged
// revisions.
type staleReadEvidence struct {
	// hasRevisionSkew is true if the members' revisions are known to have diverged.
	hasRevisionSkew bool
	// conns holds the current connection of each member. If it is unchanged, the etcd process has
	// not restarted.
	conns map[quorum.MemberID]*cluster.Conn
	// statusRevisions holds the responses to Status requests that were sent after the read had been
	// served. Members that did not respond are absent.
	statusRevisions map[quorum.MemberID]cluster.ConnRevision
	// revisionsAtIndex holds the revision that each member had after applying the same raft log
	// entry. It is nil if these revisions are unknown.
	revisionsAtIndex cluster.RevisionsAtIndex
}

// confirmStaleRead reports whether evidence shows that read was stale. If the read's low revision
// has, or may have, another explanation, skipReason names that explanation. The results are false
// and "" if more evidence is needed.
func confirmStaleRead(read suspectedRead, evidence staleReadEvidence) (isConfirmed bool, skipReason SkipReason) {
	if evidence.hasRevisionSkew {
		// If members number the same write differently, a lower revision need not be an older
		// state.
		return false, SkipUnknownHistory
	}

	// Both members must still be the processes that sent the two responses.
	isComplete := true
	for _, served := range []responseHeaderSummary{read.earlierResponse, read.readResponse} {
		status, hasResponded := evidence.statusRevisions[served.memberID]
		if evidence.conns[served.memberID] != served.conn {
			// The connection has ended, so the member may have been restored.
			return false, SkipUnknownHistory
		}
		if hasResponded && (status.Conn != served.conn || status.Revision < served.revision) {
			// Another process answered, or the member is below a revision that it supposedly
			// returned. The client may have reached a clone, or an intermediary may hide a restore.
			return false, SkipUnknownHistory
		}
		isComplete = isComplete && hasResponded &&
			evidence.revisionsAtIndex[served.memberID].Conn == served.conn
	}
	if !isComplete {
		return false, ""
	}

	revision := evidence.revisionsAtIndex[read.earlierResponse.memberID].Revision
	if revision != evidence.revisionsAtIndex[read.readResponse.memberID].Revision {
		// The revisions are skewed, although the skew has not been reported yet.
		return false, SkipUnknownHistory
	}

	// The two members have the same revision at the same log index. That confirms the stale read
	// only if this revision is at least that of the earlier response. Otherwise, their revisions
	// may have diverged after that index, and more evidence is needed.
	return revision >= read.earlierResponse.revision, ""
}
