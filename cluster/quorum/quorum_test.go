package quorum

import "testing"

func TestTransferWithin(t *testing.T) {
	for _, tt := range []struct {
		name      string
		transfers []SnapshotTransfer
		want      bool
	}{
		{"no transfers", nil, false},
		{"between the members", []SnapshotTransfer{{From: 1, To: 3}, {From: 2, To: 1}}, true},
		{"to another member", []SnapshotTransfer{{From: 1, To: 3}}, false},
		{"from another member to both", []SnapshotTransfer{{From: 3, To: 1}, {From: 3, To: 2}}, false},
	} {
		if _, got := TransferWithin([]MemberID{1, 2}, tt.transfers); got != tt.want {
			t.Errorf("%s: found a transfer = %v, want %v", tt.name, got, tt.want)
		}
	}
}
