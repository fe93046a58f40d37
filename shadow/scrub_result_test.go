package shadow

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// newScrubPageResult returns the result for a page with numKeys keys, 2,000 per
// prefix, on three members. Key i is omitted if isDeleted(i) is true, and has a
// different value on the third member if isDivergent(i) is true.
func newScrubPageResult(view *cluster.View, numKeys int, revision int64,
	isDeleted, isDivergent func(i int) bool) kvcheck.Result {
	res := kvcheck.Result{
		Verdict: verify.Consistent,
		Range:   kvcheck.Range{Key: []byte("/"), End: []byte("0"), Revision: revision},
	}
	for _, m := range view.Members {
		res.Responses = append(res.Responses, kvcheck.Response{MemberID: m.ID, Epoch: m.Epoch()})
	}
	for i := range numKeys {
		if isDeleted(i) {
			continue
		}
		majorityKV := kvcheck.KV{
			Key:            fmt.Appendf(nil, "/%d/%04d", i/2000, i%2000),
			Value:          []byte("v"),
			CreateRevision: 2,
			ModRevision:    2,
			Version:        1,
		}
		thirdKV := majorityKV
		if isDivergent(i) {
			thirdKV.Value = []byte("other")
			res.Verdict = verify.Divergent
			res.Differences = append(res.Differences, verify.Finding{
				Key:      majorityKV.Key,
				Revision: revision,
				Fields:   verify.FieldValue,
				Groups: []verify.Group{
					{Members: []quorum.MemberID{view.Members[0].ID, view.Members[1].ID},
						State: verify.State{KV: &majorityKV}},
					{Members: []quorum.MemberID{view.Members[2].ID}, State: verify.State{KV: &thirdKV}},
				},
			})
		}
		for n, kv := range []kvcheck.KV{majorityKV, majorityKV, thirdKV} {
			res.Responses[n].KVs = append(res.Responses[n].KVs, kv)
		}
	}
	return res
}

// A later scrub result resolves every divergent key that it finds equal. That
// includes deleted keys, and keys in a page that still has a divergent key. A
// result resolves nothing if it is older than the divergence or has no response
// from the divergent member.
func TestDetector_ScrubResultResolvesKeysFoundEqual(t *testing.T) {
	const (
		// The incident tracker stores only half of the 2,000 keys of each prefix
		// individually.
		numKeys = 10_000
		// lowerBound counts the tracked keys, plus one for all the others.
		lowerBound = numKeys/2 + 1
		// unrepairedKey is the index of the key that stays divergent.
		unrepairedKey = 234
	)
	f := newDetectorFixture(t)
	// Pass the member list to the incident tracker without waiting for the next
	// poll.
	view := f.members.View()
	f.recordMemberList(view)

	page := func(revision int64, isDeleted, isDivergent func(i int) bool) kvcheck.Result {
		return newScrubPageResult(view, numKeys, revision, isDeleted, isDivergent)
	}
	noKeys := func(int) bool { return false }
	allKeys := func(int) bool { return true }
	numDivergentKeys := func() (n int64) {
		for _, m := range f.incident.Status(time.Now()).Members {
			n += m.DifferentKeys
		}
		return n
	}
	recordFullScan := func(res kvcheck.Result) {
		startedAt := time.Now()
		f.scrubConfig.Sink.RecordResult(view, res, startedAt)
		coverage := map[quorum.MemberID]time.Time{}
		for _, m := range view.Members {
			coverage[m.ID] = startedAt
		}
		f.sink.RecordCoverage(coverage)
	}

	firstScanAt := time.Now()
	f.scrubConfig.Sink.RecordResult(view, page(5, noKeys, allKeys), firstScanAt)
	if got := numDivergentKeys(); got != lowerBound {
		t.Fatalf("got %d divergent keys, want %d", got, lowerBound)
	}

	withoutThirdMember := page(6, noKeys, noKeys)
	withoutThirdMember.Responses = slices.Delete(withoutThirdMember.Responses, 2, 3)
	f.scrubConfig.Sink.RecordResult(view, withoutThirdMember, time.Now())
	f.scrubConfig.Sink.RecordResult(view, page(6, noKeys, noKeys), firstScanAt)
	f.scrubConfig.Sink.RecordResult(view, page(4, noKeys, noKeys), time.Now())
	if got := numDivergentKeys(); got != lowerBound {
		t.Errorf("after incomplete and outdated results: got %d divergent keys, want %d", got, lowerBound)
	}

	recordFullScan(page(6, func(i int) bool { return i%10 == 0 }, func(i int) bool { return i == unrepairedKey }))
	if got := numDivergentKeys(); got != 1 {
		t.Errorf("after a partial repair: got %d divergent keys, want 1", got)
	}

	recordFullScan(page(7, allKeys, noKeys))
	if numDivergentKeys() != 0 || f.hasDivergence() {
		t.Error("the divergence is still open after all keys were deleted")
	}
}
