package parallax

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

// An IncidentEvent is a decoded line of the divergence log.
type IncidentEvent struct {
	divergencelog.Event
}

// Decode returns the record's event, which was parsed and validated when the line arrived.
func (r Record) Decode() IncidentEvent { return r.event }

// IsFinding reports whether the event describes a difference between members.
func (e IncidentEvent) IsFinding() bool { return e.Type == divergencelog.Divergence }

// DivergentMemberNames returns the sorted names of the divergent members,
// joined with ", ". It returns "" if the divergence is not attributed to any
// member.
func (e IncidentEvent) DivergentMemberNames() string {
	return strings.Join(slices.Sorted(slices.Values(e.Divergent)), ", ")
}

// GroupOf returns the group that contains the named member, or the zero value
// if there is none.
func (e IncidentEvent) GroupOf(name string) divergencelog.Group {
	for _, g := range e.Groups {
		if slices.Contains(g.Members, name) {
			return g
		}
	}
	return divergencelog.Group{}
}

// DivergentKeys returns the latest finding for each key that this process has
// logged in the open incident.
func (p *Process) DivergentKeys() map[string]IncidentEvent {
	keys := map[string]IncidentEvent{}
	for _, r := range p.Records() {
		switch e := r.event; {
		case e.Type == divergencelog.Resolved:
			clear(keys)
		case e.Kind.IsSingleKey():
			keys[e.Key] = e
		}
	}
	return keys
}

// WaitDivergentKey waits until Parallax has logged key as divergent and attributed it to at least
// one member. It returns the first such event, even from an earlier incident, and the time at which
// the event was received. It fails if ctx is done or Parallax exits first.
func (p *Process) WaitDivergentKey(
	ctx context.Context, key string,
) (reported IncidentEvent, observedAt time.Time, err error) {
	r, err := p.WaitRecord(ctx, func(r Record) bool { return r.event.Key == key && len(r.event.Divergent) > 0 })
	if err != nil {
		return IncidentEvent{}, time.Time{}, fmt.Errorf("wait for %s to be reported as divergent: %w", key, err)
	}
	return r.event, r.ReceivedAt, nil
}

// IsScanOnHold reports whether the status warns that the scan is on hold, as it does for up to ten
// minutes after connections repeatedly break during reads. An operator's pause and a missing spare
// voter don't count. It returns false if the status cannot be fetched.
func (p *Process) IsScanOnHold(ctx context.Context) bool {
	var status report.Report
	body, err := p.adminGet(ctx, "/v1/status")
	// CodeNotYetVerified has other meanings in InconclusiveReasons, but in Warnings it always means
	// that the scan is on hold.
	isOnHold := func(n report.Notice) bool { return n.Code == report.CodeNotYetVerified }
	return err == nil && json.Unmarshal(body, &status) == nil && slices.ContainsFunc(status.Warnings, isOnHold)
}
