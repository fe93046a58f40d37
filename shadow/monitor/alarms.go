package monitor

import (
	"log/slog"
	"regexp"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// An alarm is an etcd alarm that is raised for a member.
type alarm struct {
	memberID  quorum.MemberID
	alarmType string // "CORRUPT" or "NOSPACE"
}

// alarmPattern matches an alarm in the errors field of a Status response, such
// as "memberID:10501334649042878790 alarm:CORRUPT". The whitespace varies
// between protobuf libraries, and even between builds.
var alarmPattern = regexp.MustCompile(`^(?:memberID:(\d+)\s+)?alarm:(CORRUPT|NOSPACE)\s*$`)

// parseAlarms returns the alarms in the errors field of a Status response and
// ignores all other errors.
func parseAlarms(statusErrors []string) []alarm {
	var alarms []alarm
	for _, text := range statusErrors {
		match := alarmPattern.FindStringSubmatch(text)
		if match == nil {
			continue
		}
		// The protobuf text format omits a member ID of zero.
		id, err := strconv.ParseUint("0"+match[1], 10, 64)
		if err == nil {
			alarms = append(alarms, alarm{quorum.MemberID(id), match[2]})
		}
	}
	return alarms
}

// ReportedAlarms returns the alarms in the latest probes of the reachable members
// of view. It maps each type of alarm to the members that it was raised for. That
// list is empty if etcd could not attribute the alarm to a member.
func ReportedAlarms(view *cluster.View) (alarmedMembersByType map[string][]quorum.MemberID) {
	alarmedMembersByType = map[string][]quorum.MemberID{}
	for _, member := range view.Members {
		probe := member.LastProbe()
		if !probe.Reachable {
			continue
		}
		for _, a := range parseAlarms(probe.Status.GetErrors()) {
			ids := alarmedMembersByType[a.alarmType]
			if a.memberID != 0 && !slices.Contains(ids, a.memberID) {
				ids = append(ids, a.memberID)
			}
			alarmedMembersByType[a.alarmType] = ids
		}
	}
	return alarmedMembersByType
}

// updateAlarms logs the alarms that were raised or cleared since the previous
// poll. It ignores unreachable members, whose last response may be out of date.
func (m *Monitor) updateAlarms(view *cluster.View) {
	current, anyResponded := map[alarm]bool{}, false
	for _, member := range view.Members {
		if probe := member.LastProbe(); probe.Reachable {
			anyResponded = true
			for _, a := range parseAlarms(probe.Status.GetErrors()) {
				current[a] = true
			}
		}
	}
	if !anyResponded {
		return
	}

	var previous map[alarm]bool
	m.withLock(func() { previous, m.alarms = m.alarms, current })
	for a := range current {
		if previous[a] {
			continue
		}
		m.alarmLogger(a).Warn("etcd raised an alarm", "hint", "see 'parallax runbook alarm'")
		if m.cfg.OnAlarm != nil {
			m.cfg.OnAlarm(a.alarmType)
		}
	}
	for a := range previous {
		if !current[a] {
			m.alarmLogger(a).Info("etcd alarm was cleared")
		}
	}
}

// alarmLogger returns a logger whose fields identify a and its member.
func (m *Monitor) alarmLogger(a alarm) *slog.Logger {
	logger := m.cfg.Logger.With("alarm", a.alarmType)
	if member := m.cfg.Members.View().Member(a.memberID); member != nil {
		logger = logger.With("member", member.Name)
	}
	return logger.With("member_id", a.memberID.String())
}

// Alarms returns the sorted types of the active etcd alarms, keyed by the ID of
// the member for which they were raised. It may be called concurrently with
// Run.
func (m *Monitor) Alarms() map[quorum.MemberID][]string {
	m.mu.Lock()
	defer m.mu.Unlock()

	byMember := map[quorum.MemberID][]string{}
	for a := range m.alarms {
		byMember[a.memberID] = append(byMember[a.memberID], a.alarmType)
		slices.Sort(byMember[a.memberID])
	}
	return byMember
}
