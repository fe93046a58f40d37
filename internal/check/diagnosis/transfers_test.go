package diagnosis

import (
	"strings"
	"testing"
	"time"
)

func TestDescribeCounters_ReachBackToLatestStartInMajority(t *testing.T) {
	startedOn := func(day int) *time.Time {
		at := time.Date(2026, time.March, day, 0, 0, 0, 0, time.UTC)
		return &at
	}
	obs := Observations{
		Voters: memberIDs{1, 2, 3},
		Members: []Member{
			{ID: 1, Name: "m1", ProcessStartedAt: startedOn(1)},
			{ID: 2, Name: "m2", ProcessStartedAt: startedOn(2)},
			{ID: 3, Name: "m3", ProcessStartedAt: startedOn(3)},
		},
		Divergences: []Divergence{{Groups: memberGroups(memberIDs{1, 2}, memberIDs{3})}},
	}
	if got, want := obs.DescribeCounters(), "m1 and m2 reach back to 2026-03-02"; !strings.Contains(got, want) {
		t.Errorf("DescribeCounters() = %q, want it to contain %q", got, want)
	}

	obs.Members[0].ProcessStartedAt = nil
	if got, want := obs.DescribeCounters(), "could not all be read"; !strings.Contains(got, want) {
		t.Errorf("DescribeCounters() = %q, want it to contain %q", got, want)
	}
}
