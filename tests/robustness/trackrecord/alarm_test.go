package trackrecord

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// describeEtcdCorruptionCheck enables etcd's own periodic corruption check on
// the divergent cluster, and describes which members it raises a CORRUPT alarm
// for.
//
// The leader performs that check by comparing the other members with itself. It
// is therefore run twice: once with a healthy member as the leader, and once
// with the divergent member.
func (t *trial) describeEtcdCorruptionCheck(ctx context.Context) (string, error) {
	isTooOld := func(m *cluster.Member) bool { return binary.IsBefore(m.Version, "3.3.0") }
	if slices.ContainsFunc(t.Cluster.Members, isTooOld) {
		return "none: 3.2 has no such check", nil
	}
	t.stopTraffic()

	var descriptions []string
	healthyMember := t.Cluster.OtherMembers(t.divergentMember)[0]
	for _, leader := range []*cluster.Member{healthyMember, t.divergentMember} {
		alarmedIDs, err := t.runEtcdCorruptionCheck(ctx, leader)
		if err != nil {
			return "", fmt.Errorf("run etcd's corruption check with %s as the leader: %w", leader.Name, err)
		}
		descriptions = append(descriptions, t.describeAlarmedMembers(alarmedIDs))
	}

	withHealthyLeader, withDivergentLeader := descriptions[0], descriptions[1]
	if withHealthyLeader == withDivergentLeader {
		return withHealthyLeader, nil
	}
	return withHealthyLeader + "; while that one led: " + withDivergentLeader, nil
}

// runEtcdCorruptionCheck makes the given member the leader, temporarily enables
// etcd's periodic corruption check on that member only, and returns the member
// IDs in the CORRUPT alarms that are raised.
func (t *trial) runEtcdCorruptionCheck(ctx context.Context, leader *cluster.Member) ([]uint64, error) {
	const (
		checkInterval   = 100 * time.Millisecond
		observationTime = 2 * time.Second
	)
	originalFlags := leader.Flags
	leader.Flags = append(leader.Flags, cluster.CorruptCheckFlag(leader.Version, checkInterval))
	if err := leader.Restart(ctx); err != nil {
		return nil, err
	}
	// Disarm any alarms that the previous leader raised.
	if _, err := leader.Client().AlarmDisarm(ctx, &clientv3.AlarmMember{}); err != nil {
		return nil, err
	}
	if err := t.Cluster.MoveLeader(ctx, leader); err != nil {
		return nil, err
	}

	var alarmedIDs []uint64
	deadline := time.Now().Add(observationTime)
	for time.Now().Before(deadline) {
		resp, err := leader.Client().AlarmList(ctx)
		if err != nil {
			return nil, err
		}
		for _, alarm := range resp.Alarms {
			if alarm.Alarm == etcdserverpb.AlarmType_CORRUPT && !slices.Contains(alarmedIDs, alarm.MemberID) {
				alarmedIDs = append(alarmedIDs, alarm.MemberID)
			}
		}
		wait.Sleep(ctx, checkInterval)
	}

	leader.Flags = originalFlags
	return alarmedIDs, leader.Restart(ctx)
}

// describeAlarmedMembers formats the members that etcd raised an alarm for, as
// a cell of the results table. It distinguishes the divergent member from
// healthy ones.
func (t *trial) describeAlarmedMembers(alarmedIDs []uint64) string {
	if len(alarmedIDs) == 0 {
		return "nobody"
	}

	var phrases []string
	for _, id := range alarmedIDs {
		switch id {
		case t.divergentMember.ID:
			phrases = append(phrases, "the member")
		case 0:
			// Later releases of etcd 3.5 can raise the alarm without a member
			// ID.
			phrases = append(phrases, "nobody, though it was on")
		default:
			phrases = append(phrases, "a healthy one")
		}
	}
	slices.Sort(phrases)
	return strings.Replace(strings.Join(phrases, " and "), "a healthy one and a healthy one", "two healthy ones", 1)
}
