package server

import (
	"context"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
)

// maxRefreshesPerSecond limits the load that status requests put on the members, and refreshTimeout
// limits how long a slow member can delay a status response.
const (
	maxRefreshesPerSecond = 5
	refreshTimeout        = 250 * time.Millisecond
)

// refreshRevisions asks the members for their current revisions and stores them in r, so that the
// status reflects a write made just before it was requested. A member that does not respond in time
// keeps the revision from its latest probe.
func (s *server) refreshRevisions(ctx context.Context, r *report.Report) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()

	var wg sync.WaitGroup
	for _, member := range s.members.View().Members {
		if m := r.Member(member.ID.String()); m != nil && member.Liveness() == cluster.Up {
			wg.Go(func() {
				if resp := member.Status(ctx); resp.Err == nil {
					m.Revision = resp.Body.GetHeader().GetRevision()
				}
			})
		}
	}
	wg.Wait()
}
