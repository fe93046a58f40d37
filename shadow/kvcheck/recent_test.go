package kvcheck

import (
	"bytes"
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// Two members that are unavailable in turn never respond to the same
// comparison, but their responses can still contradict each other.
func TestChecker_ReportsMismatchBetweenSeparateReads(t *testing.T) {
	for _, tt := range []struct {
		name     string
		value    string
		revision int64
		limit    int64
		restart  bool
		want     []string
	}{
		{name: "different value", value: "y", revision: 7, want: []string{"b"}},
		{name: "same value", value: "x", revision: 7},
		{name: "different revision", value: "y", revision: 8},
		{name: "beyond the limit", value: "y", revision: 7, limit: 1},
		{name: "earlier connection", value: "y", revision: 7, restart: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newCompareFixture(t)
			keys := f.recordMismatchedKeys()
			f.setRecords(0, newRecord("a", "x", 3), newRecord("b", "x", 4))
			f.setRecords(1, newRecord("a", "x", 3), newRecord("b", tt.value, 4))

			first := f.Compare(t.Context(), f.members[:1], rangeAToC, Options{}).Responses[0]
			if tt.restart {
				f.cluster.Members[0].Restart(t)
				hasEnded := func() bool { return f.members[0].Epoch() != first.Epoch }
				testkit.Eventually(t, "the connection to end", hasEnded)
			}
			r := rangeAToC
			r.Revision = tt.revision
			second := f.ReadPage(t.Context(), f.members[1], r, Options{Limit: tt.limit})

			if first.Status != OK || second.Status != OK {
				t.Fatalf("the reads ended with %v and %v", first.Status, second.Status)
			}
			if !slices.Equal(*keys, tt.want) {
				t.Errorf("mismatched keys = %q, want %q", *keys, tt.want)
			}
		})
	}
}

func TestRecentResponses_BoundsMemory(t *testing.T) {
	_, _, members := newTestChecker(t, RateLimit{})
	for _, keyLen := range []int{1, maxRecentBytes / 10, 2 * maxRecentBytes} {
		recent := newRecentResponses()
		resp := Response{MemberID: members[0].ID, Epoch: 1, KVs: []KV{{Key: bytes.Repeat([]byte("a"), keyLen)}}}
		for revision := range int64(2 * maxRecentRanges) {
			recent.add(members[0], rangeRequest{Range: Range{Key: []byte("a"), Revision: revision}}, resp)
		}
		if n := recent.byRequest.Len(); n > maxRecentRanges || n*keyLen > maxRecentBytes {
			t.Errorf("%d responses with keys of %d bytes are retained", n, keyLen)
		}
	}
}
