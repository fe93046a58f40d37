package cluster

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// SetTimeUnit scales the Tracker's timeouts so that unit replaces one second.
func (c *Config) SetTimeUnit(unit time.Duration) { c.timeUnit = unit }

// MinLoginInterval is the minimum time between two logins at one endpoint.
const MinLoginInterval = minLoginInterval

// ExclusionReason returns why ep is out of rotation, or routing.ReasonNone.
func (t *Tracker) ExclusionReason(ep endpoint.Endpoint) routing.ExclusionReason {
	decision := t.routes.lastDecision.Load()
	if decision == nil {
		return routing.ReasonUnidentified
	}
	i := slices.IndexFunc(decision.Exclusions, func(e routing.Exclusion) bool { return e.Endpoint == ep })
	if i < 0 {
		return routing.ReasonNone
	}
	return decision.Exclusions[i].Reason
}

// NewConnForTest returns a connection to ep of the kind that t uses itself.
func (t *Tracker) NewConnForTest(ep endpoint.Endpoint, dialTimeout time.Duration) (Conn, error) {
	c, err := t.conns.newEndpointConn(ep, dialTimeout, t.conns.newAuthSession())
	if err != nil {
		return nil, err
	}
	return c.client, nil
}

// Problems returns the current problems of all endpoints and members.
func (t *Tracker) Problems() (problems []Problem) {
	t.problems.mu.Lock()
	defer t.problems.mu.Unlock()
	for _, record := range t.problems.records {
		if record.Kind != "" {
			problems = append(problems, record.Problem)
		}
	}
	return problems
}
