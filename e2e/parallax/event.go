package parallax

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// An IncidentEvent is a decoded line of the divergence log.
type IncidentEvent struct {
	report.Report
}

// DivergentKeys fetches all keys that Parallax currently tracks as divergent
// from its admin API. The divergence log is no substitute for this, because its
// events are rate limited and contain only a sample of the keys.
func (p *Process) DivergentKeys(ctx context.Context) ([]report.Difference, error) {
	body, err := p.adminGet(ctx, "/v1/incident/keys")
	if err != nil {
		return nil, err
	}
	var keys []report.Difference
	for line := range bytes.Lines(body) {
		var key report.Difference
		if err := json.Unmarshal(line, &key); err != nil {
			return nil, err
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// WaitDivergentKey waits until Parallax reports key as divergent and attributes
// it to at least one member. It returns the report and the time of observing
// it.
func (p *Process) WaitDivergentKey(
	ctx context.Context, key string,
) (reported report.Difference, observedAt time.Time, err error) {
	err = p.pollWhileRunning(ctx, key+" to be reported as divergent", func() error {
		keys, err := p.DivergentKeys(ctx)
		i := slices.IndexFunc(keys, func(k report.Difference) bool {
			return k.Key == key && len(k.DivergentMemberIDs) > 0
		})
		if i < 0 {
			return errors.Join(fmt.Errorf("key is unattributed or not among the %d divergent keys", len(keys)), err)
		}
		reported, observedAt = keys[i], time.Now()
		return nil
	})
	return reported, observedAt, err
}

// Decode returns the record's event.
func (r Record) Decode() IncidentEvent { return r.event }

// IsOpen reports whether the event belongs to an incident that is still open.
func (e IncidentEvent) IsOpen() bool {
	return e.Event == report.EventOpened || e.Event == report.EventUpdated
}

// FindKey returns the event's entry for key, and whether there is one.
func (e IncidentEvent) FindKey(key string) (report.Difference, bool) {
	i := slices.IndexFunc(e.Differences, func(d report.Difference) bool { return d.Type.IsKey() && d.Key == key })
	if i < 0 {
		return report.Difference{}, false
	}
	return e.Differences[i], true
}

// DivergentMemberNames returns the sorted names of the divergent members,
// joined with ", ". It returns "" if the divergence is not attributed to any
// member.
func (e IncidentEvent) DivergentMemberNames() string {
	var names []string
	for _, m := range e.Members {
		if m.Status == report.MemberDivergent {
			names = append(names, m.DisplayName())
		}
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// MemberNamed returns the member with the given name, or the zero value if the
// event does not list it.
func (e IncidentEvent) MemberNamed(name string) report.Member {
	if i := slices.IndexFunc(e.Members, func(m report.Member) bool { return m.Name == name }); i >= 0 {
		return e.Members[i]
	}
	return report.Member{}
}
