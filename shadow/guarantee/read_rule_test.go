package guarantee

import (
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

func TestJudgeRead_ComparesWithWatermarks(t *testing.T) {
	for name, tc := range map[string]struct {
		watermarks []int64
		server     int
		revision   int64
		wantSource int
		wantSkip   SkipReason
	}{
		"at the floor":                     {[]int64{9, 10, 8}, 0, 10, -1, ""},
		"above the floor":                  {[]int64{9, 10, 8}, 2, 11, -1, ""},
		"just below the floor":             {[]int64{9, 10, 8}, 0, 9, 1, ""},
		"below several members":            {[]int64{7, 10, 8}, 0, 7, 1, ""},
		"another member has no watermark":  {[]int64{9, 0, 10}, 0, 9, 2, ""},
		"below the member's own watermark": {[]int64{9, 10, 8}, 0, 8, -1, SkipUnknownHistory},
		"single member that was restored":  {[]int64{10}, 0, 3, -1, SkipUnknownHistory},
		"member has just reconnected":      {[]int64{0, 10, 10}, 0, 3, -1, SkipNotCovered},
		"member of another cluster":        {[]int64{10, 10, 10}, -1, 3, -1, SkipNotCovered},
	} {
		source, skip := judgeRead(tc.watermarks, tc.server, tc.revision)
		if source != tc.wantSource || skip != tc.wantSkip {
			t.Errorf("%s: judgeRead() = %d, %q; want %d, %q", name, source, skip, tc.wantSource, tc.wantSkip)
		}
	}
}

func TestConfirmStaleRead_ExcludesOtherExplanations(t *testing.T) {
	const source, server, other quorum.MemberID = 1, 2, 3
	read := suspectedRead{
		earlierResponse: responseHeaderSummary{source, &conns[11], 10},
		readResponse:    responseHeaderSummary{server, &conns[12], 9},
	}
	at := func(conn int, revision int64) cluster.ConnRevision {
		return cluster.ConnRevision{Conn: &conns[conn], Revision: revision}
	}
	for name, tc := range map[string]struct {
		modify        func(*staleReadEvidence)
		wantConfirmed bool
		wantSkip      SkipReason
	}{
		"stale read":           {func(*staleReadEvidence) {}, true, ""},
		"third member is down": {func(e *staleReadEvidence) { e.conns[other] = nil }, true, ""},
		"source reconnected": {func(e *staleReadEvidence) { e.conns[source] = &conns[14] }, false,
			SkipUnknownHistory},
		"server is down": {func(e *staleReadEvidence) { e.conns[server] = nil }, false,
			SkipUnknownHistory},
		"source was removed": {func(e *staleReadEvidence) { delete(e.conns, source) }, false,
			SkipUnknownHistory},
		"status of other connection": {
			func(e *staleReadEvidence) { e.statusRevisions[server] = at(14, 10) }, false, SkipUnknownHistory,
		},
		"source went back": {
			func(e *staleReadEvidence) { e.statusRevisions[source] = at(11, 9) }, false, SkipUnknownHistory,
		},
		"server went back": {
			func(e *staleReadEvidence) { e.statusRevisions[server] = at(12, 8) }, false, SkipUnknownHistory,
		},
		"known skew": {func(e *staleReadEvidence) { e.hasRevisionSkew = true }, false, SkipUnknownHistory},
		"source runs ahead": {
			func(e *staleReadEvidence) { e.revisionsAtIndex[source] = at(11, 11) }, false, SkipUnknownHistory,
		},
		"server runs behind": {
			func(e *staleReadEvidence) { e.revisionsAtIndex[server] = at(12, 9) }, false, SkipUnknownHistory,
		},
		"source is silent":    {func(e *staleReadEvidence) { delete(e.statusRevisions, source) }, false, ""},
		"server is silent":    {func(e *staleReadEvidence) { delete(e.statusRevisions, server) }, false, ""},
		"no common log index": {func(e *staleReadEvidence) { e.revisionsAtIndex = nil }, false, ""},
		"index of other connection": {
			func(e *staleReadEvidence) { e.revisionsAtIndex[server] = at(14, 10) }, false, "",
		},
		"equal only below the floor": {
			func(e *staleReadEvidence) {
				e.revisionsAtIndex = cluster.RevisionsAtIndex{source: at(11, 9), server: at(12, 9)}
			},
			false, "",
		},
	} {
		evidence := staleReadEvidence{
			conns:            map[quorum.MemberID]*cluster.Conn{source: &conns[11], server: &conns[12]},
			statusRevisions:  map[quorum.MemberID]cluster.ConnRevision{source: at(11, 10), server: at(12, 10)},
			revisionsAtIndex: cluster.RevisionsAtIndex{source: at(11, 10), server: at(12, 10)},
		}
		tc.modify(&evidence)
		isConfirmed, skip := confirmStaleRead(read, evidence)
		if isConfirmed != tc.wantConfirmed || skip != tc.wantSkip {
			t.Errorf("%s: confirmStaleRead() = %v, %q; want %v, %q",
				name, isConfirmed, skip, tc.wantConfirmed, tc.wantSkip)
		}
	}
}
