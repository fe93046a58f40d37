package server

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
)

// maxLeaderlessPolls is the number of seconds without a leader after which a
// lost quorum is logged. An election normally takes less time.
const maxLeaderlessPolls = 5

// watchQuorum logs the loss and the return of quorum until ctx is canceled.
func (s *server) watchQuorum(ctx context.Context) {
	logger := quorumLogger{log: s.log}
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			logger.observe(status.Members(s.members))
		}
	}
}

// A quorumLogger logs when the cluster has been without a leader for some time,
// and when it has one again. It does not count the reachable members, because
// Parallax may have been given the addresses of only some of them.
type quorumLogger struct {
	log             *slog.Logger
	leaderlessPolls int
}

func (l *quorumLogger) observe(members []report.Member) {
	if len(members) == 0 {
		return // no endpoint has returned a member list yet
	}

	if i := slices.IndexFunc(members, func(m report.Member) bool { return m.Role == report.RoleLeader }); i >= 0 {
		if l.leaderlessPolls >= maxLeaderlessPolls {
			l.log.Info("etcd cluster has a leader again", "member", members[i].DisplayName())
		}
		l.leaderlessPolls = 0
		return
	}

	l.leaderlessPolls++
	if l.leaderlessPolls == maxLeaderlessPolls {
		l.log.Error("cannot reach any etcd member that has a leader; the cluster may have lost quorum",
			"hint", `run "parallax status" to see the state of each member`)
	}
}
