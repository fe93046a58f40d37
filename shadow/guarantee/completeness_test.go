package guarantee

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/feed"
)

// spanOf returns a span of the revisions in (from, to] in which the watch
// received the events in the format of parseEvents.
func spanOf(selector watchEventSelector, from, to int64, received string) watchSpan {
	span := watchSpan{selector: &selector, afterRevision: from, throughRevision: to}
	for _, e := range parseEvents(received) {
		span.events = append(span.events, watchEvent{
			revision: e.GetKv().GetModRevision(),
			keyHash:  hashKey(e.GetKv().GetKey()),
			isDelete: e.GetType() == mvccpb.Event_DELETE,
		})
	}
	return span
}

func TestJudgeSpan_FindsOnlyMissingEvents(t *testing.T) {
	all, onlyA := watchEventSelector{key: "\x00", rangeEnd: "\x00"}, watchEventSelector{key: "a"}
	onlyPuts := watchEventSelector{key: "a", omitsDeletes: true}
	onlyDeletes := watchEventSelector{key: "a", omitsPuts: true}
	for _, tc := range []struct {
		name, reference string
		span            watchSpan
		wantMissing     string
		wantCovered     int64
		wantConflict    bool
	}{
		{"complete", "2+a 3+a 3+b 4-a", spanOf(all, 1, 4, "2+a 3+a 3+b 4-a"), "", 3, false},
		{"other keys", "2+a 3+b", spanOf(onlyA, 1, 3, "2+a"), "", 2, false},
		{"filtered", "2+a 3-a", spanOf(onlyPuts, 1, 3, "2+a"), "", 2, false},
		{"outside the span", "2+a 3+a 4+a", spanOf(all, 2, 3, "3+a"), "", 1, false},
		{"gap before a later event (17529, PR 20693)", "2+a 3+a 4+a", spanOf(all, 1, 4, "4+a"), "2+a", 3, false},
		{"deletion at the start (18089, 19179)", "2+a 3-a 4+a", spanOf(all, 2, 4, "4+a"), "3-a", 2, false},
		{"gap before a progress notification", "2+b 3+a", spanOf(onlyA, 1, 3, ""), "3+a", 2, false},
		{"part of a transaction", "2+a 2+b", spanOf(all, 1, 2, "2+a"), "2+b", 1, false},
		{"key changed twice", "2-a 2+a", spanOf(all, 1, 2, "2-a 2+a"), "", 1, false},
		{"superseded event was compacted", "2-a 2+a", spanOf(onlyDeletes, 1, 2, ""), "", 1, false},
		{"gap in the reference watch", "2+a 5+a", spanOf(all, 1, 5, "2+a 3+b 5+a"), "", 2, false},
		{"skewed revisions", "2+a 3+b 4+c", spanOf(all, 1, 4, "3+a 4+b"), "", 0, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			ring := referenceEventRing{maxBytes: maxRingBytes}
			addEvents(&ring, parseEvents(tc.reference))
			got := compareSpanToReference(&tc.span, ring.between(tc.span.afterRevision, tc.span.throughRevision))
			var missing string
			if got.firstMissingEvent != nil {
				missing = formatEntries(*got.firstMissingEvent)
			}
			assert.Equal(t, tc.wantMissing, missing)
			assert.Equal(t, tc.wantCovered, got.numComparedRevisions)
			assert.Equal(t, tc.wantConflict, got.hasUnexpectedEvent)
		})
	}
}

// awaitSameHistory returns a sample with which all members have joined the same-history group.
func (f *referenceFixture) awaitSameHistory() (sample clusterStatusSample) {
	rule := f.checker.watchCompleteness
	f.waitFor("all members to join the same-history group", func() bool {
		sample = sampleClusterStatus(f.tracker.View())
		rule.checkForMissingEvents(sample, false, time.Now())
		return len(rule.sameHistoryProcesses.processes) == 3
	})
	return sample
}

func (f *referenceFixture) numSkipped(reason SkipReason) int {
	skipped := f.checker.metrics.skippedChecks.WithLabelValues(string(WatchCompleteness), string(reason))
	return int(testutil.ToFloat64(skipped))
}

func TestCompletenessRule_SkipsSpanOfUnknownHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		rule, sample := f.checker.watchCompleteness, f.awaitSameHistory()
		require.False(t, addFromSource(rule, new(cluster.Conn), parseEvents("11+b")), "an unknown process")
		require.True(t, addFromSource(rule, sample.members[0].conn, parseEvents("11+a 12+a")))

		for name, change := range map[string]func(*watchSpan){
			"other cluster":                  func(s *watchSpan) { s.clusterID++ },
			"other member at the endpoint":   func(s *watchSpan) { s.memberID++ },
			"endpoint of no member":          func(s *watchSpan) { s.endpoint = kvEndpoint },
			"stream older than the group":    func(s *watchSpan) { s.streamStartedAt = time.Now().Add(-time.Hour) },
			"event that the reference lacks": func(s *watchSpan) { s.events[0].keyHash++ },
		} {
			span, before := f.spanFromSecondMember(10, 12, "12+a"), f.numSkipped(SkipUnknownHistory)
			change(&span)
			rule.submitSpan(span)
			rule.checkForMissingEvents(sample, false, time.Now())
			require.Empty(t, rule.suspects, name)
			require.Equal(t, before+1, f.numSkipped(SkipUnknownHistory), name)
		}
	})
}

func TestCompletenessRule_LimitsWaitsForReferenceAndProbes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		rule, sample := f.checker.watchCompleteness, f.awaitSameHistory()
		checkAfter := func(d time.Duration) { rule.checkForMissingEvents(sample, false, time.Now().Add(d)) }

		span := f.spanFromSecondMember(10, 12, "12+a")
		rule.submitSpan(span)
		span.events[0].keyHash++ // the stream reuses its buffer
		rule.submitSpan(f.spanFromSecondMember(12, 13, "13+a"))
		checkAfter(3*time.Second - 1)
		require.Zero(t, f.numSkipped(SkipNotCovered))

		addFromSource(rule, sample.members[0].conn, parseEvents("11+a 12+a"))
		checkAfter(3 * time.Second)
		assert.Equal(t, 1, f.numSkipped(SkipNotCovered), "the reference watch has not reached revision 13")
		assert.Equal(t, 1, int(testutil.ToFloat64(f.checker.metrics.checks[WatchCompleteness])))

		// No probe confirms the missing event within 30 seconds.
		checkAfter(33 * time.Second)
		require.Len(t, rule.suspects, 1)
		checkAfter(34 * time.Second)
		assert.Equal(t, 1, f.numSkipped(SkipUnknownHistory))
		assert.Empty(t, f.checker.LatestEvents())

		// The number of suspects is bounded, and a divergence discards them all.
		for range maxSuspects + 1 {
			rule.submitSpan(f.spanFromSecondMember(10, 12, "12+a"))
		}
		checkAfter(time.Minute)
		assert.Equal(t, 1, f.numSkipped(SkipOverloaded))
		rule.checkForMissingEvents(sample, true, time.Now().Add(time.Minute))
		assert.Equal(t, 1+maxSuspects, f.numSkipped(SkipUnknownHistory))
	})
}

func TestCompletenessRule_ReportsOnlyWithinOneHistory(t *testing.T) {
	for _, tc := range []struct {
		name string
		// change modifies what the rule observes after it has found the event missing.
		change        func(sample *clusterStatusSample, historiesDiffer *bool)
		wantViolation bool
	}{
		{"unchanged", func(*clusterStatusSample, *bool) {}, true},
		{"the source restarts", func(s *clusterStatusSample, _ *bool) { s.members[0].conn = new(cluster.Conn) }, true},
		{"revisions are skewed", func(_ *clusterStatusSample, differ *bool) { *differ = true }, false},
		{"no probe of the member", func(s *clusterStatusSample, _ *bool) {
			s.members[1].probedAt = time.Time{}
		}, false},
		{"no probe of a majority", func(s *clusterStatusSample, _ *bool) {
			s.members[0].probedAt, s.members[2].probedAt = time.Time{}, time.Time{}
		}, false},
		{"the member is probed too soon", func(s *clusterStatusSample, _ *bool) {
			s.members[1].probedAt = time.Now().Add(time.Second)
		}, false},
		{"the member is replaced", func(s *clusterStatusSample, _ *bool) {
			s.members[1].conn, s.members[1].leaderAndTerm = new(cluster.Conn), leaderAndTerm{}
		}, false},
		{"a majority restarts", func(s *clusterStatusSample, _ *bool) {
			s.members[0].conn = new(cluster.Conn)
			s.members[2].conn = new(cluster.Conn)
		}, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newReferenceFixture(t)
				rule, now := f.checker.watchCompleteness, time.Now()
				sample := f.awaitSameHistory()
				addFromSource(rule, sample.members[0].conn, parseEvents("11+a 12+a"))
				rule.submitSpan(f.spanFromSecondMember(10, 12, "12+a"))
				rule.checkForMissingEvents(sample, false, now)
				if events := f.checker.LatestEvents(); len(rule.suspects) != 1 || len(events) > 0 {
					t.Fatalf("got %d suspects and events %v, want only one suspect", len(rule.suspects), events)
				}

				now = now.Add(2 * suspectHoldTime)
				for i := range sample.members {
					sample.members[i].probedAt = now
				}
				historiesDiffer := false
				tc.change(&sample, &historiesDiffer)
				rule.checkForMissingEvents(sample, historiesDiffer, now)
				if got := f.checker.LatestEvents(); (len(got) > 0) != tc.wantViolation {
					t.Errorf("events = %v, want a violation: %v", got, tc.wantViolation)
				}
				wantDiscarded := len(rule.suspects) == 0 && !tc.wantViolation
				if isDiscarded := len(rule.referenceEvents.entries) == 0; isDiscarded != wantDiscarded {
					t.Errorf("the ring has %d entries, with %d suspects",
						len(rule.referenceEvents.entries), len(rule.suspects))
				}
			})
		})
	}
}

func TestCompletenessRule_BoundsQueuedSpans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		rule := f.checker.watchCompleteness
		span := f.spanFromSecondMember(10, 12, "12+a")
		limit := maxQueuedSpanBytes / queuedSpanBytes(&span)
		for range limit + 10 {
			rule.submitSpan(span)
		}
		if len(rule.queue) != limit {
			t.Errorf("%d spans are queued, want %d", len(rule.queue), limit)
		}
		assert.Equal(t, 10, f.numSkipped(SkipOverloaded))
		rule.checkForMissingEvents(sampleClusterStatus(f.tracker.View()), false, time.Now().Add(maxSpanWait))
		if rule.queuedBytes != 0 {
			t.Errorf("queuedBytes = %d after all spans have expired, want 0", rule.queuedBytes)
		}
	})
}

// addFromSource delivers events to the rule from a reference watch on the given process of member 1, and
// reports whether the rule has accepted them.
func addFromSource(rule *watchCompletenessRule, conn *cluster.Conn, events []*mvccpb.Event) bool {
	isAccepted := false
	rule.cfg.OnReferenceEvents = func([]*mvccpb.Event) { isAccepted = true }
	source := &cluster.Member{ID: 1}
	rule.reference = referenceWatch{source: source}
	rule.WatchStarted(source, feed.Position{Conn: conn})
	rule.WatchAdvanced(source, changesOf(events))
	return isAccepted
}
