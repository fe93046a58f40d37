package trackrecord

import (
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// violationTestCases returns the test cases in which etcd violates an API
// guarantee, together with the violation that Parallax must report for each.
func violationTestCases() []testCase {
	var cases []testCase
	add := func(id, etcdIssue, version, description string, scenario violationScenario) {
		r := reproduction{
			id:           id,
			etcdIssue:    etcdIssue,
			description:  description,
			fixedVersion: binary.Etcd35,
			reproduce:    runViolationScenario,
			violation:    &scenario,
			isSlow:       scenario.relayPeerTraffic,
		}
		if etcdIssue == "" {
			r.fixedVersion = version // the control omits the fault instead
		}
		cases = append(cases, testCase{reproduction: r, version: version})
	}
	singleMember := cluster.Options{Size: 1}
	missingEvent := func(provoke provokeFunc) violationScenario {
		return violationScenario{
			guarantee:   parallax.WatchCompleteness,
			reason:      "missing_event",
			reportDelay: 4 * time.Second,
			cluster:     singleMember,
			provoke:     provoke,
		}
	}
	wrongProgress := func(reason string, provoke provokeFunc) violationScenario {
		return violationScenario{
			guarantee: parallax.WatchOrder,
			reason:    reason,
			cluster:   singleMember,
			provoke:   provoke,
		}
	}
	wrongEventAfterSnapshot := func(reason string, provoke provokeFunc) violationScenario {
		return violationScenario{
			guarantee:        parallax.WatchOrder,
			reason:           reason,
			cluster:          cluster.Options{ElectionTimeout: time.Second, ExtraFlags: []string{snapshotCountFlag}},
			relayPeerTraffic: true,
			singleBackend:    true,
			provoke:          provoke,
		}
	}

	add("20418", "20418", binary.Etcd3521,
		"A leader is deposed, and then receives a follower's delayed messages during a linearizable read",
		violationScenario{
			guarantee:   parallax.LinearizableRead,
			reason:      "stale_revision",
			reportDelay: 5 * time.Second,
			cluster: cluster.Options{
				ElectionTimeout: 150 * time.Millisecond, // an election must fit between two probes
				Prepare:         lengthenElectionTimeoutOfFirstMember,
			},
			relayPeerTraffic: true,
			provoke:          reproduce20418,
		})
	add("rollback", "", binary.Etcd37,
		"All members are restarted from an older copy of their data directories",
		violationScenario{
			guarantee:   parallax.Durability,
			reason:      "revision_rollback",
			reportDelay: 5 * time.Second,
			provoke:     reproduceRollback,
		})
	add("14370", "14370", binary.Etcd34,
		"A single member is killed after it has failed to write a put to its WAL",
		violationScenario{
			guarantee:   parallax.Durability,
			reason:      "revision_rollback",
			reportDelay: 5 * time.Second,
			cluster:     singleMember,
			provoke:     repeatUntilAnomaly(attempt14370),
		})

	add("15220", "15220", binary.Etcd355,
		"A client watches from a past revision and immediately requests a progress notification",
		wrongProgress("event_after_progress_notification", repeatUntilAnomaly(attempt15220)))
	add("15271", "15271", binary.Etcd355,
		"A member that serves a watch is partitioned until it needs a snapshot",
		wrongEventAfterSnapshot("event_out_of_order", reproduce15271))
	add("20221-progress", "20221", binary.Etcd3521,
		"A client watches from a future revision and requests a progress notification",
		wrongProgress("stale_progress_notification", reproduce20221Progress))
	add("20221-snapshot", "20221", binary.Etcd3521,
		"A member that serves a watch from a future revision is partitioned until it needs a snapshot",
		wrongEventAfterSnapshot("event_before_start_revision", reproduce20221Snapshot))

	add("17529", "17529", binary.Etcd355,
		"A client stops reading a stream, and adds a watch from a compacted revision to it",
		missingEvent(repeatUntilAnomaly(attempt17529)))
	add("18089", "18089", binary.Etcd355,
		"A client compacts at the revision of a deletion, and watches from that revision",
		missingEvent(reproduce18089))
	// The other members keep the reference watch valid while one restarts.
	afterCrash := missingEvent(reproduce19179)
	afterCrash.cluster = cluster.Options{Size: 3}
	afterCrash.singleBackend = true
	add("19179", "19179", binary.Etcd3516,
		"A member is killed while it compacts at the revision of a deletion, and a client watches from that revision",
		afterCrash)
	add("20693", "20693", binary.Etcd3521,
		"A client watches from a past revision while another client watches from revision -1",
		missingEvent(repeatUntilAnomaly(attempt20693)))
	return cases
}
