package quorum

import (
	"testing"

	"pgregory.net/rapid"
)

func TestConfig_Tally(t *testing.T) {
	group := func(ids ...MemberID) Group { return Group{Members: ids} }
	for _, tt := range []struct {
		name       string
		numVoters  int
		transfers  []SnapshotTransfer
		groups     []Group
		wantResult VoteResult
		wantWinner int
	}{
		{"two of three agree", 3, nil, []Group{group(1, 2), group(3)}, VoteWon, 0},
		{"two differ and the third did not respond", 3, nil, []Group{group(1), group(2)}, VotePending, -1},
		{"all differ", 3, nil, []Group{group(1), group(2), group(3)}, VoteLost, -1},
		{"even split", 4, nil, []Group{group(1, 2), group(3, 4)}, VoteLost, -1},
		{"two of two differ", 2, nil, []Group{group(1), group(2)}, VoteLost, -1},
		{"two minority groups", 5, nil, []Group{group(4), group(1, 2, 3), group(5)}, VoteWon, 1},
		{"learner has no vote", 3, nil, []Group{group(1, 9), group(2)}, VotePending, -1},
		{"learner in the losing group", 3, nil, []Group{group(1, 2), group(3, 9)}, VoteWon, 0},
		{"voters unknown", 0, nil, []Group{group(1, 2), group(3)}, VotePending, -1},

		{
			"snapshot sender and receiver count once", 3, []SnapshotTransfer{{From: 1, To: 3}},
			[]Group{group(1, 3), group(2)}, VoteLost, -1,
		},
		{
			"chain of transfers counts once", 5, []SnapshotTransfer{{From: 1, To: 3}, {From: 3, To: 4}},
			[]Group{group(1, 3, 4), group(2, 5)}, VoteLost, -1,
		},
		{
			"receivers from a removed member count once", 5, []SnapshotTransfer{{From: 9, To: 3}, {From: 9, To: 4}},
			[]Group{group(3, 4, 5), group(1, 2)}, VoteLost, -1,
		},
		{
			"majority is not involved in the transfer", 5, []SnapshotTransfer{{From: 1, To: 3}},
			[]Group{group(2, 4, 5), group(1, 3)}, VoteWon, 0,
		},
		{
			"receiver was repaired but the sender was not", 3, []SnapshotTransfer{{From: 1, To: 3}},
			[]Group{group(2, 3), group(1)}, VoteWon, 0,
		},
	} {
		config := Config{Transfers: tt.transfers}
		for i := range tt.numVoters {
			config.VoterIDs = append(config.VoterIDs, MemberID(i+1))
		}
		winner, result := config.Tally(tt.groups...)
		if result != tt.wantResult || winner != tt.wantWinner {
			t.Errorf("%s: got result %d and winner %d, want %d and %d",
				tt.name, result, winner, tt.wantResult, tt.wantWinner)
		}
	}
}

// Later responses never overturn a vote that is won or lost, and a snapshot
// transfer never helps a group to win.
func TestConfig_TallyResultIsFinal(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var config Config
		numVoters := MemberID(rapid.IntRange(1, 7).Draw(t, "voters"))
		for id := range numVoters {
			config.VoterIDs = append(config.VoterIDs, id)
		}
		memberID := rapid.Uint64Range(0, uint64(numVoters-1))
		for range rapid.IntRange(0, 3).Draw(t, "transfers") {
			transfer := SnapshotTransfer{From: MemberID(memberID.Draw(t, "from")), To: MemberID(memberID.Draw(t, "to"))}
			config.Transfers = append(config.Transfers, transfer)
		}
		withoutTransfers := Config{VoterIDs: config.VoterIDs}

		groups := make([]Group, 3)
		prevWinner, prevResult := -1, VotePending
		for id := range numVoters {
			group := &groups[rapid.IntRange(0, 2).Draw(t, "group")]
			group.Members = append(group.Members, id)

			winner, result := config.Tally(groups...)
			if prevResult != VotePending && (result != prevResult || winner != prevWinner) {
				t.Fatalf("result for groups %v of %v changed from %d to %d", groups, config, prevResult, result)
			}
			plainWinner, plainResult := withoutTransfers.Tally(groups...)
			if result == VoteWon && (plainResult != VoteWon || plainWinner != winner) {
				t.Fatalf("groups %v of %v have a winner only because of the transfers", groups, config)
			}
			prevWinner, prevResult = winner, result
		}
		if prevResult == VotePending {
			t.Fatalf("vote of groups %v of %v is pending although all voters responded", groups, config)
		}
	})
}
