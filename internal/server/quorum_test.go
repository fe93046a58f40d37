package server

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
)

func TestQuorumLogger_LogsEachOutageOnce(t *testing.T) {
	var log strings.Builder
	logger := quorumLogger{log: slog.New(slog.NewTextHandler(&log, nil))}
	withLeader := []report.Member{{Name: "m1", Role: report.RoleLeader}}
	withoutLeader := []report.Member{{Name: "m1", Role: report.RoleFollower}}

	for _, step := range []struct {
		name                      string
		members                   []report.Member
		polls                     int
		wantLosses, wantRecovered int
	}{
		{"startup", nil, 2 * maxLeaderlessPolls, 0, 0},
		{"election", withoutLeader, maxLeaderlessPolls - 1, 0, 0},
		{"end of the election", withLeader, 1, 0, 0},
		{"outage", withoutLeader, 3 * maxLeaderlessPolls, 1, 0},
		{"end of the outage", withLeader, 2, 1, 1},
	} {
		for range step.polls {
			logger.observe(step.members)
		}
		if strings.Count(log.String(), "lost quorum") != step.wantLosses ||
			strings.Count(log.String(), "has a leader again") != step.wantRecovered {
			t.Fatalf("unexpected log after the %s:\n%s", step.name, &log)
		}
	}
}
