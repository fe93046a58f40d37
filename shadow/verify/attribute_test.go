package verify

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

type (
	ids       = []quorum.MemberID
	transfers = []quorum.SnapshotTransfer
)

// withVoters returns a config in which the members 1 to n are the voters.
func withVoters(n quorum.MemberID, known ...quorum.SnapshotTransfer) QuorumConfig {
	config := QuorumConfig{Config: quorum.Config{Transfers: known}}
	for id := range n {
		config.VoterIDs = append(config.VoterIDs, id+1)
	}
	return config
}

func transfer(from, to quorum.MemberID) quorum.SnapshotTransfer {
	return quorum.SnapshotTransfer{From: from, To: to}
}

var agreedAt = time.Unix(1000, 0)

// withTimedTransfer returns a config for three voters, in which member 1 sent a
// snapshot to member 3 no earlier than notBefore.
func withTimedTransfer(notBefore, majorityAgreedAt time.Time) QuorumConfig {
	config := withVoters(3, quorum.SnapshotTransfer{From: 1, To: 3, NotBefore: notBefore})
	config.MajorityAgreedAt = majorityAgreedAt
	return config
}

func TestAttribute(t *testing.T) {
	const learner, removed = 9, 8
	for _, tt := range []struct {
		name         string
		config       QuorumConfig
		groups       []ids
		want         Outcome
		wantMajority ids
		wantMinority ids
		wantShared   []ids
	}{
		{"two of three agree", withVoters(3), []ids{{1, 2}, {3}}, Attributed, ids{1, 2}, ids{3}, nil},
		{"two differ and the third did not respond", withVoters(3), []ids{{1}, {2}}, VotesMissing, nil, nil, nil},
		{"majority of the responders only", withVoters(5), []ids{{1, 2}, {3}}, VotesMissing, nil, nil, nil},
		{"all differ", withVoters(3), []ids{{1}, {2}, {3}}, NoMajority, nil, nil, nil},
		{"even split", withVoters(4), []ids{{1, 2}, {3, 4}}, NoMajority, nil, nil, nil},
		{"two of two differ", withVoters(2), []ids{{1}, {2}}, NoMajority, nil, nil, nil},
		{"two minority groups", withVoters(5), []ids{{5}, {1, 2, 3}, {4}}, Attributed, ids{1, 2, 3}, ids{4, 5}, nil},
		{"one group", withVoters(3), []ids{{1, 2}}, Attributed, ids{1, 2}, nil, nil},
		{"no groups", withVoters(3), nil, VotesMissing, nil, nil, nil},
		{"learner has no vote", withVoters(3), []ids{{1, learner}, {2}}, VotesMissing, nil, nil, nil},
		{
			"learner can be in the minority", withVoters(3),
			[]ids{{1, 2}, {3, learner}}, Attributed, ids{1, 2}, ids{3, learner}, nil,
		},
		{"no list of voters", QuorumConfig{}, []ids{{1, 2}, {3}}, VotersUnknown, nil, nil, nil},
		{
			"unconfirmed list of voters", QuorumConfig{Config: withVoters(3).Config, VotersUnknown: true},
			[]ids{{1, 2}, {3}}, VotersUnknown, nil, nil, nil,
		},
		{
			"snapshot counters not read yet", QuorumConfig{Config: withVoters(3).Config, TransfersPending: true},
			[]ids{{1, 2}, {3}}, TransfersPending, nil, nil, nil,
		},
		{
			"snapshot sender and receiver count once", withVoters(3, transfer(1, 3)),
			[]ids{{1, 3}, {2}}, NoMajority, nil, nil, []ids{{1, 3}},
		},
		{
			"chain of transfers counts once", withVoters(5, transfer(1, 3), transfer(3, 4)),
			[]ids{{1, 3, 4}, {2, 5}}, NoMajority, nil, nil, []ids{{1, 3, 4}},
		},
		{
			"receivers from a removed member count once", withVoters(5, transfer(removed, 3), transfer(removed, 4)),
			[]ids{{3, 4, 5}, {1, 2}}, NoMajority, nil, nil, []ids{{3, 4}},
		},
		{
			"majority is not involved in the transfer", withVoters(5, transfer(1, 3)),
			[]ids{{2, 4, 5}, {1, 3}}, Attributed, ids{2, 4, 5}, ids{1, 3}, []ids{{1, 3}},
		},
		{
			"receiver was repaired but the sender was not", withVoters(3, transfer(1, 3)),
			[]ids{{2, 3}, {1}}, Attributed, ids{2, 3}, ids{1}, nil,
		},
		{
			"transfer after the majority agreed", withTimedTransfer(agreedAt.Add(time.Second), agreedAt),
			[]ids{{1, 3}, {2}}, Attributed, ids{1, 3}, ids{2}, nil,
		},
		{
			"transfer at the moment when the majority agreed", withTimedTransfer(agreedAt, agreedAt),
			[]ids{{1, 3}, {2}}, NoMajority, nil, nil, []ids{{1, 3}},
		},
		{
			"transfer at an unknown time", withTimedTransfer(time.Time{}, agreedAt),
			[]ids{{1, 3}, {2}}, NoMajority, nil, nil, []ids{{1, 3}},
		},
		{
			"majority has never agreed", withTimedTransfer(agreedAt, time.Time{}),
			[]ids{{1, 3}, {2}}, NoMajority, nil, nil, []ids{{1, 3}},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			transfersBefore := slices.Clone(tt.config.Transfers)
			got := Attribute(Partition(tt.groups...), tt.config)

			if got.Outcome != tt.want {
				t.Errorf("Outcome = %d, want %d", got.Outcome, tt.want)
			}
			if !slices.Equal(got.Majority(), tt.wantMajority) {
				t.Errorf("Majority() = %v, want %v", got.Majority(), tt.wantMajority)
			}
			if !slices.Equal(got.Minority(), tt.wantMinority) {
				t.Errorf("Minority() = %v, want %v", got.Minority(), tt.wantMinority)
			}
			if !reflect.DeepEqual(got.SharedVotes(), tt.wantShared) {
				t.Errorf("SharedVotes() = %v, want %v", got.SharedVotes(), tt.wantShared)
			}
			wantIndex := slices.IndexFunc(tt.groups, func(g ids) bool { return slices.Equal(g, tt.wantMajority) })
			if index, ok := got.MajorityIndex(); index != wantIndex || ok != (wantIndex >= 0) {
				t.Errorf("MajorityIndex() = %d, %v, want index %d", index, ok, wantIndex)
			}
			if !slices.Equal(tt.config.Transfers, transfersBefore) {
				t.Errorf("the caller's transfers were changed to %v", tt.config.Transfers)
			}
		})
	}
}

func TestAttribution_ZeroValueNamesNoMember(t *testing.T) {
	var a Attribution
	if _, ok := a.MajorityIndex(); ok || a.Minority() != nil || a.IsVerifiedBy(quorum.TransferHistory{}) {
		t.Error("the zero Attribution has a majority or a minority")
	}
}

func TestAttribution_IsVerifiedBy(t *testing.T) {
	type history = quorum.TransferHistory
	lateTransfer := withTimedTransfer(agreedAt.Add(time.Second), agreedAt)
	for _, tt := range []struct {
		name    string
		config  QuorumConfig
		groups  []ids
		history history
		want    bool
	}{
		{"all counters were read", withVoters(3), []ids{{1, 2}, {3}}, history{}, true},
		{"no majority", withVoters(3), []ids{{1}, {2}, {3}}, history{}, false},
		{"minority's counters unavailable", withVoters(3), []ids{{1, 2}, {3}}, history{Unavailable: ids{3}}, true},
		{"majority's counters unavailable", withVoters(3), []ids{{1, 2}, {3}}, history{Unavailable: ids{2}}, false},
		{"majority's counters pending", withVoters(3), []ids{{1, 2}, {3}}, history{Pending: ids{2}}, false},
		{"majority has a vote to spare", withVoters(5), []ids{{1, 2, 3, 4}, {5}}, history{Unavailable: ids{2}}, true},
		{
			"transfer after the majority agreed", lateTransfer,
			[]ids{{1, 3}, {2}}, history{Transfers: transfers{lateTransfer.Transfers[0]}}, false,
		},
	} {
		if got := Attribute(Partition(tt.groups...), tt.config).IsVerifiedBy(tt.history); got != tt.want {
			t.Errorf("%s: IsVerifiedBy() = %v, want %v", tt.name, got, tt.want)
		}
	}
}
