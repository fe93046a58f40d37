package monitor

import (
	"iter"
	"log/slog"
	"regexp"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Alarms maps each active type of alarm, "CORRUPT" or "NOSPACE", to the sorted IDs of the members
// that it was raised for. etcd uses the ID zero if it cannot attribute an alarm to a member.
type Alarms map[string][]quorum.MemberID

// alarmPattern matches an alarm in the errors field of a Status response, such as
// "memberID:10501334649042878790 alarm:CORRUPT". The whitespace varies between protobuf libraries,
// and even between builds.
var alarmPattern = regexp.MustCompile(`^(?:memberID:(\d+)\s+)?alarm:(CORRUPT|NOSPACE)\s*$`)

// add adds the alarms in the errors field of a Status response, and ignores all other errors.
func (a Alarms) add(statusErrors []string) {
	for _, text := range statusErrors {
		match := alarmPattern.FindStringSubmatch(text)
		if match == nil {
			continue
		}

		// The protobuf text format omits a member ID of zero.
		id, err := strconv.ParseUint("0"+match[1], 10, 64)
		alarm := match[2]
		if i, found := slices.BinarySearch(a[alarm], quorum.MemberID(id)); err == nil && !found {
			a[alarm] = slices.Insert(a[alarm], i, quorum.MemberID(id))
		}
	}
}

// ReportedAlarms returns the alarms in the latest probes of the members of view. It ignores
// unreachable members, whose last response may be out of date, and returns nil if no member is
// reachable.
func ReportedAlarms(view *cluster.View) Alarms {
	alarms := Alarms{}
	isKnown := false
	for _, member := range view.Members {
		if probe := member.LastProbe(); probe.Liveness >= cluster.Responding {
			alarms.add(probe.Status.GetErrors())
			isKnown = true
		}
	}
	if !isKnown {
		return nil
	}
	return alarms
}

// updateAlarms stores the current alarms, logs the changes since the previous poll, and calls
// OnAlarm for each new alarm.
func (m *Monitor) updateAlarms(view *cluster.View) {
	previous := m.Alarms()
	current := ReportedAlarms(view)
	if current == nil {
		// No member is reachable, which does not mean that the alarms were cleared.
		return
	}
	m.withLock(func() { m.alarms = current })

	for alarm, id := range current.except(previous) {
		m.alarmLogger(alarm, id).Warn("etcd raised an alarm", "hint", "see 'parallax runbook alarm'")
		if m.cfg.OnAlarm != nil {
			m.cfg.OnAlarm(alarm)
		}
	}
	for alarm, id := range previous.except(current) {
		m.alarmLogger(alarm, id).Info("etcd alarm was cleared")
	}
}

// except yields the type and the member of each alarm that is in a but not in other.
func (a Alarms) except(other Alarms) iter.Seq2[string, quorum.MemberID] {
	return func(yield func(string, quorum.MemberID) bool) {
		for alarm, ids := range a {
			for _, id := range ids {
				if !slices.Contains(other[alarm], id) && !yield(alarm, id) {
					return
				}
			}
		}
	}
}

func (m *Monitor) alarmLogger(alarm string, id quorum.MemberID) *slog.Logger {
	logger := m.cfg.Logger.With("alarm", alarm)
	if member := m.cfg.Members.View().Member(id); member != nil {
		logger = logger.With("member", member.Name)
	}
	return logger.With("member_id", id.String())
}

// Alarms returns the alarms that were active in the latest poll in which a member responded. The
// caller must not modify them.
func (m *Monitor) Alarms() Alarms {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.alarms
}
