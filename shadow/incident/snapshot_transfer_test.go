package incident_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	. "github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A transferTest drives a Tracker through snapshot transfers and comparisons.
type transferTest struct{ *scenario }

func newTransferTest(voters int) transferTest {
	s := transferTest{newScenario()}
	s.setVoters(voters)
	return s
}

func (s transferTest) setVoters(n int) {
	var members []Member
	for id := range quorum.MemberID(n) {
		members = append(members, Member{ID: id + 1, Name: fmt.Sprint("m", id+1), IsVoter: true})
	}
	s.SetMembers(1, members, true, true, s.now)
}

// tick advances the clock by one second and returns the new time.
func (s transferTest) tick() time.Time {
	s.now = s.now.Add(time.Second)
	return s.now
}

func (s transferTest) sendSnapshotFromFirst(to quorum.MemberID) {
	s.transfers = append(s.transfers, quorum.SnapshotTransfer{From: 1, To: to, ObservedAt: s.tick()})
}

// recordDivergentWrite records that each group of members has a different value
// for a key that was just written.
func (s transferTest) recordDivergentWrite(groups ...[]quorum.MemberID) {
	d := verify.Finding{Key: []byte("/new"), Revision: 20}
	for n, members := range groups {
		kv := &kvcheck.KV{Value: []byte{byte(n)}, ModRevision: 20}
		d.Groups = append(d.Groups, verify.Group{Members: members, State: verify.State{KV: kv}})
	}
	at := s.tick()
	s.RecordResult(kvcheck.Result{Verdict: verify.Divergent, Differences: []verify.Finding{d}}, at, at)
}

// recordLostLease records that m3 has a lease that is missing on m1 and m2.
func (s transferTest) recordLostLease() {
	s.RecordDivergence(verify.Finding{Rule: verify.RuleLease, Subject: "7", Groups: []verify.Group{
		{Members: []quorum.MemberID{1, 2}},
		{Members: []quorum.MemberID{3}, State: verify.State{HasLease: true}},
	}}, s.tick())
}

// recordCleanScan records a full scan that found all keys equal on m1 to m3.
func (s transferTest) recordCleanScan() {
	s.RecordCoverage(coverageSince(s.tick(), 1, 2, 3))
}

// blamedAndDrained returns the members that are reported as divergent, and
// the members that are drained.
func (s transferTest) blamedAndDrained() (blamed, drained []quorum.MemberID) {
	s.pollTransfers()
	s.NextEvent(s.tick()) // opens the incident
	for _, m := range s.Status(s.now).Members {
		if !m.IsUnattributed() {
			blamed = append(blamed, m.ID)
		}
	}
	return blamed, s.DivergentMembers(s.now)
}

func TestRecordTransfers_WithholdsDrainAfterTransferWithinMajority(t *testing.T) {
	m3 := []quorum.MemberID{3}
	diverge := func(s transferTest) { s.recordDivergentWrite([]quorum.MemberID{1, 2}, m3) }
	for _, tt := range []struct {
		name        string
		before      func(s transferTest)
		wantDrained bool
	}{
		{"no transfer", func(transferTest) {}, true},
		{"transfer to the minority", func(s transferTest) { s.sendSnapshotFromFirst(3) }, true},
		{"transfer within the majority", func(s transferTest) { s.sendSnapshotFromFirst(2) }, false},
		{"keys are equal before the leases were compared", func(s transferTest) {
			s.sendSnapshotFromFirst(2)
			s.recordCleanScan()
		}, false},
		{"keys are equal while a lease mismatch is unconfirmed", func(s transferTest) {
			s.sendSnapshotFromFirst(2)
			s.recordCleanScan()
			s.SetUnconfirmed(true)
			s.recordLostLease()
			s.SetUnconfirmed(false)
		}, false},
		{"all members were found equal after the transfer", func(s transferTest) {
			s.sendSnapshotFromFirst(2)
			s.recordCleanScan()
			s.SetUnconfirmed(false)
		}, true},
		{"all members were found equal only before the transfer", func(s transferTest) {
			s.recordCleanScan()
			s.sendSnapshotFromFirst(2)
			s.SetUnconfirmed(false)
		}, false},
		{"the counters are reset after the drain was withheld", func(s transferTest) {
			s.sendSnapshotFromFirst(2)
			diverge(s)
			s.pollTransfers()
			s.transfers = nil
		}, false},
		{"transfer after the drain", func(s transferTest) {
			diverge(s)
			s.pollTransfers()
			s.sendSnapshotFromFirst(2)
		}, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newTransferTest(3)
			tt.before(s)
			diverge(s)
			blamed, drained := s.blamedAndDrained()
			withheld := s.Status(s.now).Members[0].DrainWithheld
			if !slices.Equal(blamed, m3) || slices.Equal(drained, m3) != tt.wantDrained || withheld == tt.wantDrained {
				t.Errorf("blamed %v, drained %v, withheld %v; want m3 blamed, and drained: %v",
					blamed, drained, withheld, tt.wantDrained)
			}
		})
	}
}

func TestRecordTransfers_IgnoresCountersRequestedBeforeDivergence(t *testing.T) {
	s := newTransferTest(3)
	if s.NeedsTransfers() {
		t.Error("transfers are needed without a divergence or a scan")
	}
	requestedAt := s.now
	s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
	s.NextEvent(s.tick())
	s.RecordTransfers(nil, requestedAt)
	if drained := s.DivergentMembers(s.now); len(drained) > 0 {
		t.Errorf("drained %v with outdated counters, want none", drained)
	}
	if _, drained := s.blamedAndDrained(); len(drained) != 1 || s.NeedsTransfers() {
		t.Errorf("drained %v, NeedsTransfers() = %v; want m3 and false", drained, s.NeedsTransfers())
	}
}

func TestRestoreDrained_DrainsListedMemberUntilCleanScan(t *testing.T) {
	const removed = 9
	s := newTransferTest(3)
	s.RestoreDrained([]quorum.MemberID{3, removed}, s.now)
	s.RecordCoverage(coverageSince(s.tick(), 1, 2))
	if _, drained := s.blamedAndDrained(); !slices.Equal(drained, []quorum.MemberID{3}) {
		t.Errorf("drained %v before m3 was scanned, want m3", drained)
	}
	s.recordCleanScan()
	if _, drained := s.blamedAndDrained(); len(drained) > 0 {
		t.Errorf("drained %v after a clean scan, want none", drained)
	}
}
