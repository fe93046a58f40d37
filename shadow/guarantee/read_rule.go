package guarantee

import (
	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// This file contains the pure functions of the LinearizableRead rule. Their
// proof is in docs/design/api-guarantees.md.

// judgeRead compares the header revision of a linearizable read with the
// revisions that the members had returned before the read was sent.
//
// watermarks holds the highest such revision for each member, or zero if there
// is none. server is the index of the member that served the read, or -1 if
// that member is unknown. If the read appears to be stale, source is the index
// of the member with the highest watermark. Otherwise it is -1, and skipReason
// is set if the read cannot be judged.
func judgeRead(watermarks []int64, server int, revision int64) (source int, skipReason SkipReason) {
	if server < 0 || watermarks[server] == 0 {
		return -1, SkipUnknownMember
	}
	if revision < watermarks[server] {
		// The revision of a running process never decreases, however stale its reads
		// are. The response comes from a restored member or a copy of the cluster.
		return -1, SkipMemberChanged
	}

	source = -1
	floor := revision
	for i, watermark := range watermarks {
		if watermark > floor {
			source, floor = i, watermark
		}
	}
	return source, ""
}

// A servedRevision is a revision that a member returned in a connection epoch.
type servedRevision struct {
	id       quorum.MemberID
	epoch    uint64
	revision int64
}

// A suspectedRead is a linearizable read that returned a lower revision than
// another member had returned before the read was sent.
type suspectedRead struct {
	endpoint endpoint.Endpoint
	source   servedRevision // the earlier response, whose revision is the floor
	server   servedRevision // the response to the read
}

func (r suspectedRead) violation() Violation {
	return Violation{
		Guarantee:        LinearizableRead,
		Reason:           ReasonStaleRevision,
		Endpoint:         r.endpoint,
		MemberID:         r.server.id,
		Revision:         r.server.revision,
		ExpectedRevision: r.source.revision,
	}
}

// readEvidence describes the members after a suspected stale read.
type readEvidence struct {
	// hasRevisionSkew is true if the members' revisions are known to have diverged.
	hasRevisionSkew bool
	// epochs holds the current connection epoch of each member.
	epochs map[quorum.MemberID]uint64
	// statuses holds the responses to Status requests that were sent after the
	// read had been served. Members that did not respond are absent.
	statuses map[quorum.MemberID]cluster.EpochRevision
	// atIndex holds the revisions after one log entry, if they are known.
	atIndex cluster.RevisionsAtIndex
}

// confirmStaleRead reports whether evidence shows that read was stale. If the
// read has, or may have, another explanation, it returns the reason. It returns
// neither if more evidence is needed.
func confirmStaleRead(read suspectedRead, evidence readEvidence) (isConfirmed bool, skipReason SkipReason) {
	if evidence.hasRevisionSkew {
		return false, SkipRevisionSkew
	}

	isComplete := true
	for _, served := range []servedRevision{read.source, read.server} {
		status, hasResponded := evidence.statuses[served.id]
		if evidence.epochs[served.id] != served.epoch {
			return false, SkipMemberChanged
		}
		if hasResponded && (status.Epoch != served.epoch || status.Revision < served.revision) {
			return false, SkipMemberChanged
		}
		isComplete = isComplete && hasResponded && evidence.atIndex[served.id].Epoch == served.epoch
	}
	if !isComplete {
		return false, ""
	}

	revision := evidence.atIndex[read.source.id].Revision
	if revision != evidence.atIndex[read.server.id].Revision {
		return false, SkipRevisionSkew
	}
	// Equal revisions below the floor do not exclude a skew that arose later.
	return revision >= read.source.revision, ""
}
