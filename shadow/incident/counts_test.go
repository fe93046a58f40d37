package incident_test

import (
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	. "github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A member that has diverged must be scanned before the incident closes, even
// if its divergence was resolved before the next event. That must not depend on
// whether the status happened to be read in the meantime.
func TestTracker_RequiresScanOfBrieflyDivergentMember(t *testing.T) {
	for _, readStatus := range []bool{false, true} {
		s := newTransferTest(5)
		record := func(key, groups string, membersWithoutKey ...quorum.MemberID) {
			at := s.tick()
			s.RecordResult(parseKeyResult(groups, key, 7, membersWithoutKey), at, at)
		}
		closesAfterScanOf := func(members ...quorum.MemberID) bool {
			s.RecordCoverage(coverageSince(s.tick(), members...))
			s.now = s.now.Add(2 * time.Minute)
			event, _ := s.NextEvent(s.now)
			return event != nil && event.Type == EventClosed
		}

		record("/a", "m2,m3,m4,m5 red", 1)
		s.NextEvent(s.now)
		record("/b", "m1,m2,m3,m4 red", 5)
		if readStatus {
			s.Status(s.now)
		}
		record("/a", "", 1, 2, 3, 4, 5)
		record("/b", "", 1, 2, 3, 4, 5)

		if closesAfterScanOf(1, 2, 3, 4) {
			t.Errorf("status read: %t: the incident closed without a scan of m5", readStatus)
		} else if !closesAfterScanOf(1, 2, 3, 4, 5) {
			t.Errorf("status read: %t: the incident is still open after a scan of all members", readStatus)
		}
	}
}

// The methods that take a rule must accept the key rule, which has no category
// of its own. A match under that rule must not replace a full scan.
func TestTracker_AcceptsKeyRule(t *testing.T) {
	s := newTransferTest(3)
	all := []quorum.MemberID{1, 2, 3}
	s.RecordResult(parseKeyResult("m1 red 4\nm2,m3 red 5", "/revisions", 7, nil), s.now, s.now)
	s.RecordDivergence(parseKeyResult("m2,m3 red", "/missing", 7, all[:1]).Differences[0], s.tick())

	if open := s.OpenDivergences(verify.RuleKey); len(open) > 0 {
		t.Errorf("OpenDivergences returned %v, want nothing", open)
	}
	for range 2 {
		s.RecordMatch(verify.RuleKey, "", all, s.tick())
	}

	want := Counts{MissingKeys: 1, RevisionOnlyKeys: 1}
	if got := s.Status(s.now).Members; len(got) != 1 || got[0].Counts != want {
		t.Errorf("got members %+v, want one with %+v", got, want)
	}
}
