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

// noTransfers means that no member has sent a snapshot to another.
var noTransfers quorum.TransferHistory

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

func (s transferTest) sendSnapshot(from, to quorum.MemberID) {
	s.transfers = append(s.transfers, quorum.SnapshotTransfer{From: from, To: to, ObservedAt: s.tick()})
}

// recordDivergentWrite records that each group of members has a different value
// for a key that was just written.
func (s transferTest) recordDivergentWrite(groups ...[]quorum.MemberID) {
	d := verify.Divergence{Key: []byte("/new"), Revision: 20}
	for n, members := range groups {
		kv := &kvcheck.KV{Value: []byte{byte(n)}, ModRevision: 20}
		d.Groups = append(d.Groups, verify.Group{Members: members, State: verify.State{KV: kv}})
	}
	at := s.tick()
	s.RecordResult(kvcheck.Result{Verdict: verify.Divergent, Differences: []verify.Divergence{d}}, at, at)
}

// recordLostLease records that m3 has a lease that is missing on m1 and m2.
func (s transferTest) recordLostLease() {
	s.RecordDivergence(verify.Divergence{Rule: verify.RuleLease, Subject: "7", Groups: []verify.Group{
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
	s.NextEvent(s.tick()) // opens the incident
	for _, m := range s.Status(s.now).Members {
		if !m.IsUnattributed() {
			blamed = append(blamed, m.ID)
		}
	}
	return blamed, s.DivergentMembers(s.now)
}

func TestTracker_SnapshotTransferIsOneVote(t *testing.T) {
	for _, tt := range []struct {
		name   string
		voters int
		run    func(s transferTest)
		want   []quorum.MemberID
	}{
		{"key written after the transfer", 3, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
		}, nil},
		{"key written after a chain of transfers", 5, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.sendSnapshot(2, 3)
			s.recordDivergentWrite([]quorum.MemberID{1, 2, 3}, []quorum.MemberID{4, 5})
		}, nil},
		{"keys are equal before the leases were compared", 3, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.recordCleanScan()
			s.recordLostLease()
		}, nil},
		{"keys are equal while a lease mismatch is unconfirmed", 3, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.recordCleanScan()
			s.SetUnconfirmed(true)
			s.recordLostLease()
			s.SetUnconfirmed(false)
			s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
		}, nil},
		{"all members were found equal after the transfer", 3, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.recordCleanScan()
			s.SetUnconfirmed(false)
			s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
		}, []quorum.MemberID{3}},
		{"all members were found equal only before the transfer", 3, func(s transferTest) {
			s.recordCleanScan()
			s.sendSnapshot(1, 2)
			s.SetUnconfirmed(false)
			s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
		}, nil},
		{"the others are a majority without the receiver", 5, func(s transferTest) {
			s.sendSnapshot(1, 2)
			s.recordDivergentWrite([]quorum.MemberID{1, 2, 3, 4}, []quorum.MemberID{5})
		}, []quorum.MemberID{5}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newTransferTest(tt.voters)
			tt.run(s)
			blamed, drained := s.blamedAndDrained()
			if !slices.Equal(blamed, tt.want) || !slices.Equal(drained, tt.want) {
				t.Errorf("blamed %v and drained %v, want %v", blamed, drained, tt.want)
			}
		})
	}
}

// The first member list establishes the voters, but a divergence stays
// unattributed while the snapshot counters of its members have not been read.
func TestTracker_FirstMemberListDoesNotSettleTransfers(t *testing.T) {
	s := transferTest{newScenario()}
	s.metricsPending = []quorum.MemberID{1, 2}
	s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3})
	s.setVoters(3)
	if blamed, drained := s.blamedAndDrained(); len(blamed)+len(drained) > 0 {
		t.Errorf("blamed %v and drained %v, want none", blamed, drained)
	}
}

func TestTracker_DrainsOnlyWithVerifiedMajority(t *testing.T) {
	diverge := func(s transferTest) { s.recordDivergentWrite([]quorum.MemberID{1, 2}, []quorum.MemberID{3}) }
	restart := func(s transferTest) {
		s.NextEvent(s.tick())
		last := s.Status(s.now).State()
		s.replaceTracker()
		s.Restore(last, s.tick())
		s.setVoters(3)
	}
	const noMajority, withCaveat, drained = "no majority", "reported with a caveat", "drained"
	for _, tt := range []struct {
		name        string
		unavailable []quorum.MemberID
		run         func(s transferTest)
		want        string
	}{
		{"all members", []quorum.MemberID{1, 2, 3}, diverge, withCaveat},
		{"one member of the majority", []quorum.MemberID{1}, diverge, withCaveat},
		{"only the minority", []quorum.MemberID{3}, diverge, drained},
		{"only revisions differ", []quorum.MemberID{1, 2}, func(s transferTest) {
			d := verify.Divergence{Key: []byte("/k"), Groups: []verify.Group{
				{Members: []quorum.MemberID{1, 2}, State: verify.State{KV: &kvcheck.KV{ModRevision: 7}}},
				{Members: []quorum.MemberID{3}, State: verify.State{KV: &kvcheck.KV{ModRevision: 8}}}}}
			result := kvcheck.Result{Verdict: verify.Divergent, Differences: []verify.Divergence{d}}
			s.RecordResult(result, s.now, s.now)
		}, withCaveat},
		{"metrics return without a transfer", []quorum.MemberID{1, 2}, func(s transferTest) {
			diverge(s)
			s.metricsUnavailable = nil
			diverge(s)
		}, drained},
		{"metrics return with a transfer", []quorum.MemberID{1, 2}, func(s transferTest) {
			diverge(s)
			s.metricsUnavailable = nil
			s.sendSnapshot(1, 2)
			diverge(s)
		}, noMajority},
		{"metrics fail after the majority was verified", nil, func(s transferTest) {
			diverge(s)
			s.metricsUnavailable = []quorum.MemberID{1, 2}
			diverge(s)
		}, drained},
		{"restart after a report with the caveat", []quorum.MemberID{1, 2}, func(s transferTest) {
			diverge(s)
			restart(s)
		}, withCaveat},
		{"restart after a drain", nil, func(s transferTest) {
			diverge(s)
			restart(s)
		}, drained},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newTransferTest(3)
			s.metricsUnavailable = tt.unavailable
			tt.run(s)
			blamed, drainedIDs := s.blamedAndDrained()
			caveat := s.Status(s.now).Members[0].MajorityUnverified
			if slices.Equal(blamed, []quorum.MemberID{3}) != (tt.want != noMajority) ||
				caveat != (tt.want == withCaveat) ||
				slices.Equal(drainedIDs, []quorum.MemberID{3}) != (tt.want == drained) {
				t.Errorf("blamed %v, caveat %v, drained %v; want: %s", blamed, caveat, drainedIDs, tt.want)
			}
		})
	}
}

// If m1 becomes equal to m2 while m3 is down, it may have been repaired. It may
// also have sent its damage to m2.
func TestTracker_UnverifiedMajorityResolvesNothing(t *testing.T) {
	for _, unavailable := range [][]quorum.MemberID{nil, {1, 2}} {
		s := newTransferTest(3)
		s.metricsUnavailable = unavailable
		s.recordDivergentWrite([]quorum.MemberID{2, 3}, []quorum.MemberID{1})
		at := s.tick()
		s.RecordResult(kvcheck.Result{
			Verdict:   verify.Consistent,
			Range:     kvcheck.Range{Key: []byte("/new"), Revision: 20},
			Responses: []kvcheck.Response{{MemberID: 1, Epoch: 1}, {MemberID: 2, Epoch: 1}},
		}, at, at)
		if got, want := s.HasMismatch(), unavailable != nil; got != want {
			t.Errorf("with /metrics unavailable on %v, the key still differs: %v, want %v", unavailable, got, want)
		}
	}
}

// A caller that passes no snapshot transfers has not shown that the majority is
// independent, so nothing may be drained or resolved on its word.
func TestTracker_NilTransfersAreUnknown(t *testing.T) {
	s := newTransferTest(3)
	at := s.tick()
	s.Tracker.RecordResult(keysMissingOnMember1("/k%03d", 0, 1), nil, at, at)
	if blamed, drained := s.blamedAndDrained(); len(blamed)+len(drained) > 0 {
		t.Errorf("blamed %v and drained %v, want none", blamed, drained)
	}

	s = newTransferTest(3)
	s.recordDivergentWrite([]quorum.MemberID{2, 3}, []quorum.MemberID{1})
	at = s.tick()
	s.Tracker.RecordResult(kvcheck.Result{
		Verdict:   verify.Consistent,
		Range:     kvcheck.Range{Key: []byte("/new"), Revision: 20},
		Responses: []kvcheck.Response{{MemberID: 1, Epoch: 1}, {MemberID: 2, Epoch: 1}},
	}, nil, at, at)
	if !s.HasMismatch() {
		t.Error("the key was resolved by a majority that is not known to be independent")
	}
}
