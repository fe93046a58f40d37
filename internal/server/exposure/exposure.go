// Package exposure keeps the evidence for the status's claim that an incident lost no writes.
//
// An incident's exposure is the last time that a write may have been acknowledged without a majority.
// The incident's suspects, the members that it involves, could have lost such a write. The time is
// frozen when the incident closes or its last suspect is removed. Otherwise, an unprotected write long
// after the repair would make the status withdraw its claim. See "The status" in
// docs/design/majority.md.
package exposure

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// Config holds the inputs of a [Tracker]. All are required, and must be safe for concurrent use.
type Config struct {
	Incident             func() incident.History  // see [incident.Tracker.History]
	MemberIDs            func() []quorum.MemberID // the cluster's current members
	LastUnprotectedWrite func() time.Time         // see [status.MajorityState.LastUnprotectedWrite]
}

// A Tracker freezes the exposure of the latest incident. It is safe for concurrent use.
type Tracker struct {
	cfg     Config
	changed chan struct{}                   // from Notify to Run
	frozen  atomic.Pointer[status.Exposure] // written only by Run
}

// New returns a Tracker. It does no I/O.
func New(cfg Config) *Tracker {
	return &Tracker{cfg: cfg, changed: make(chan struct{}, 1)}
}

// Notify tells Run that an incident may have closed, or that the members may have changed. It neither
// blocks nor reads the inputs, so the caller may hold their locks. It does nothing if t is nil.
func (t *Tracker) Notify() {
	if t == nil {
		return
	}
	select {
	case t.changed <- struct{}{}:
	default: // an update is already due
	}
}

// Run updates the exposure after each call of Notify, until ctx is canceled.
func (t *Tracker) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.changed:
			t.update()
		}
	}
}

func (t *Tracker) update() {
	if id := t.containedIncidentID(); id == "" {
		t.frozen.Store(nil)
	} else if old := t.frozen.Load(); old == nil || old.IncidentID != id {
		t.frozen.Store(&status.Exposure{IncidentID: id, UnprotectedWriteAt: t.cfg.LastUnprotectedWrite()})
	}
}

// Frozen returns the exposure of the latest incident, or nil if it is not frozen. Every unprotected
// write then counts against the claim. Frozen changes no state, and the caller must not modify the result.
func (t *Tracker) Frozen() *status.Exposure {
	// An open incident may have gained a suspect since the last update.
	if e := t.frozen.Load(); e != nil && e.IncidentID == t.containedIncidentID() {
		return e
	}
	return nil
}

// containedIncidentID returns the ID of the latest incident, if it can lose no more writes. It returns ""
// if there has been no incident, or if the incident is open and a suspect is still in the cluster.
func (t *Tracker) containedIncidentID() string {
	latest, members := t.cfg.Incident(), t.cfg.MemberIDs()
	isListed := func(id quorum.MemberID) bool { return slices.Contains(members, id) }
	if latest.ClosedAt.IsZero() && slices.ContainsFunc(slices.Concat(latest.Suspects, latest.Divergent), isListed) {
		return ""
	}
	return latest.ID
}
