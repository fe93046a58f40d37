package cluster

import (
	"slices"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// SetTimeUnit scales the Tracker's timeouts so that unit replaces one second.
func (c *Config) SetTimeUnit(unit time.Duration) { c.timeUnit = unit }

// MinLoginInterval is the minimum time between two logins at one endpoint.
const MinLoginInterval = minLoginInterval

// ExclusionReason returns why ep is out of rotation, or routing.ReasonNone.
func (t *Tracker) ExclusionReason(ep endpoint.Endpoint) routing.ExclusionReason {
	decision := t.RoutingDecision()
	if len(decision.Priority)+len(decision.Exclusions) == 0 { // before the first update
		return routing.ReasonUnidentified
	}
	i := slices.IndexFunc(decision.Exclusions, func(e routing.Exclusion) bool { return e.Endpoint == ep })
	if i < 0 {
		return routing.ReasonNone
	}
	return decision.Exclusions[i].Reason
}

// NumReachable returns the number of reachable endpoints that are not foreign.
func (t *Tracker) NumReachable() (n int) {
	for _, p := range t.probers.all() {
		if t.EndpointLiveness(p.endpoint) >= Listening && !p.isForeign.Load() {
			n++
		}
	}
	return n
}

// NewConnForTest returns a connection to ep that is closed when the test ends.
func NewConnForTest(t *testing.T, ep endpoint.Endpoint) *Conn {
	conn := NewTracker(Config{DialTimeout: time.Minute}).newProber(ep).newConn(nil)
	t.Cleanup(conn.close)
	return conn
}

// RunProbeRound lets a test take the place of Run. The connections are closed when
// the test ends.
func (t *Tracker) RunProbeRound(test *testing.T) {
	test.Cleanup(t.closeAllConns)
	t.runProbeRound(test.Context())
	t.probes.Wait()
	t.routes.update()
}

// Problems returns the current problems of all endpoints and members.
func (t *Tracker) Problems() (problems []Problem) {
	t.problems.mu.Lock()
	defer t.problems.mu.Unlock()
	for _, record := range t.problems.records {
		if record.Cause != "" {
			problems = append(problems, record.Problem)
		}
	}
	return problems
}
