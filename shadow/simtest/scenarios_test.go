package simtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A regressionScenario reproduces a situation that Parallax once got wrong on a
// real cluster.
type regressionScenario struct {
	name       string
	numMembers int
	// withScan enables periodic scans. They are disabled in scenarios that test
	// another way of finding a divergence, because they would find it too.
	withScan bool
	// run is called once the cluster has the keys k0 to k19 and has been idle
	// for two minutes. m3 is the third member.
	run func(h *harness, c *client, m3 *Member) error
}

var regressionScenarios = []regressionScenario{
	{
		// etcd up to 3.6 keeps the last occurrence of the field, whereas the
		// protobuf standard merges both.
		name:       "put field encoded twice in one operation is not a divergence",
		numMembers: 3,
		run: func(h *harness, _ *client, _ *Member) error {
			const putFieldNumber, successFieldNumber = 2, 2
			key := []byte("k")
			var encodedOp []byte
			for _, put := range []*pb.PutRequest{{Key: key, Value: []byte("not what is stored")}, {Key: key}} {
				encodedOp = protowire.AppendTag(encodedOp, putFieldNumber, protowire.BytesType)
				encodedOp = protowire.AppendBytes(encodedOp, mustMarshal(put))
			}
			encodedTxn := protowire.AppendTag(nil, successFieldNumber, protowire.BytesType)
			encodedTxn = protowire.AppendBytes(encodedTxn, encodedOp)

			const method = pb.KV_Txn_FullMethodName
			m1 := h.cluster.Members()[0]
			resp := &pb.TxnResponse{}
			if err := h.connectDirectly(m1).Invoke(h.ctx, method, unconditionalTxn(putOp(key, nil)), resp); err != nil {
				return err
			}
			inspector, _ := h.startCall(m1, method)
			showCall(inspector, encodedTxn, resp, nil)
			return h.expectNoFindingsFor(time.Minute)
		},
	},
	{
		name:       "check finds a skipped last write in an idle cluster",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultSkippedEntry, m3)
			c.put("k2", "foo")
			time.Sleep(time.Minute)
			return h.expectCheckFindsKey(h.tracker, "k2")
		},
	},
	{
		name:       "member restarts with a corrupt value in an unused key",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.killBetweenReads(m3)
			time.Sleep(10 * time.Second)
			h.mustInject(faultCorruptValue, m3)
			m3.Start()
			return h.waitForKeyBlamedOn(anyKey, m3, time.Minute)
		},
	},
	{
		name:       "both divergent keys are found when a client reads one",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultCorruptValue, m3)
			h.modifyStore(m3, func(s *store) { faultByName(faultLostKey).corruptNow(s, h.cluster.rng) })
			var readKey, unreadKey string
			for _, divergence := range m3.Divergences() {
				readKey, unreadKey = unreadKey, strings.TrimPrefix(divergence, "key ")
			}
			c.get(readKey)
			if err := h.waitForKeyBlamedOn(readKey, m3, time.Minute); err != nil {
				return fmt.Errorf("the key that the client read: %w", err)
			}
			return h.waitForKeyBlamedOn(unreadKey, m3, time.Minute)
		},
	},
	{
		name:       "cloned cluster with the same IDs is recognized as foreign",
		numMembers: 3,
		run: func(h *harness, c *client, _ *Member) error {
			clone := New(2, 3) // Every simulated cluster assigns the same IDs.
			for _, m := range clone.Members() {
				m.URL = strings.Replace(m.URL, ".test", ".copy", 1)
			}
			clone.Restore(h.cluster.Backup(), RestoreOptions{KeepRaftIndex: true})
			h.clonedCluster = clone
			time.Sleep(5 * time.Second)

			foreign := clone.Members()[1]
			for i := range 20 {
				key := fmt.Sprint("k", i)
				c.put(key, "ours")
				_ = putDirectly(h.ctx, clone.ConnectClient(foreign.URL), key, "theirs")
			}
			tracker := h.startSeparateTracker(true, h.cluster.Members()[0], foreign)
			found, err := h.runCheck(tracker)
			if len(found) > 0 {
				return fmt.Errorf("%d keys are reported as divergent within one cluster", len(found))
			}
			if tracker.EndpointProblem(foreign.endpoint()).Cause != cluster.CauseForeignCluster {
				return errors.New("the clone's endpoint is not reported as belonging to another cluster")
			}
			return err
		},
	},
	{
		name:       "member that hangs at startup still counts without discovery",
		numMembers: 3,
		run: func(h *harness, _ *client, m3 *Member) error {
			m3.SetPaused(true)
			defer m3.SetPaused(false)
			tracker := h.startSeparateTracker(false, h.cluster.Members()...)
			ctx, cancel := context.WithTimeout(h.ctx, time.Minute)
			defer cancel()
			if err := waitUntilReady(ctx, tracker); err != nil {
				return err
			}
			// A key counts as consistent if view.Members agree on it, so that
			// list must not omit any member.
			if view := tracker.View(); len(view.Members) < len(view.MemberIDs) {
				return fmt.Errorf("only %d of %d members are compared", len(view.Members), len(view.MemberIDs))
			}
			return nil
		},
	},
	{
		name:       "check finds a divergence while three of five members are down",
		numMembers: 5,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.mustInject(faultCorruptValue, m3)
			members := h.cluster.Members()
			for _, m := range []*Member{members[1], members[3], members[4]} {
				m.Kill()
			}
			return h.expectCheckFindsKey(h.startSeparateTracker(false, members[0], m3), firstDivergentKey(m3))
		},
	},
	{
		name:       "detection resumes after a member is killed during many reads",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			for range 15 {
				for range 20 {
					c.put("k1", "v"+fmt.Sprint(c.rng.Uint32()))
				}
				h.killDuringRead(c, m3)
				m3.Start()
				time.Sleep(3 * time.Second)
			}
			time.Sleep(6 * time.Minute)
			return h.expectNewFaultIsDetected(c, m3)
		},
	},
	{
		name:       "detection resumes after all members lose power during a read",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.killDuringRead(c, h.cluster.Members()...)
			for _, m := range h.cluster.Members() {
				m.Start()
			}
			time.Sleep(6 * time.Minute)
			return h.expectNewFaultIsDetected(c, m3)
		},
	},
	{
		name:       "detection resumes after a member dies during a read and is removed",
		numMembers: 4,
		run: func(h *harness, c *client, m3 *Member) error {
			m2 := h.cluster.Members()[1]
			h.killDuringRead(c, m2)
			h.removeAndDestroy(m2)
			time.Sleep(time.Hour)
			return h.expectNewFaultIsDetected(c, m3)
		},
	},
	{
		name:       "outdated member list of one member does not close an incident",
		numMembers: 5,
		run: func(h *harness, c *client, _ *Member) error {
			h.cluster.mu.Lock()
			h.cluster.Version = "3.4.45" // This version has only local member lists.
			h.cluster.mu.Unlock()
			outdated := h.cluster.Members()[4]
			outdated.SetPartitioned(true)
			outdated.SetBlackholed(true)
			time.Sleep(10 * time.Second) // for an election, if it was the leader

			m6 := h.cluster.AddLearner(nil)
			time.Sleep(20 * time.Second)
			h.cluster.Promote(m6)
			time.Sleep(10 * time.Second)
			if err := h.expectNewFaultIsDetected(c, m6); err != nil {
				return err
			}

			for _, m := range h.cluster.Members() {
				m.SetBlackholed(m != outdated)
			}
			time.Sleep(time.Minute)
			if !h.incidentStatus().IsOpen() {
				return errors.New("the incident was closed because one member does not list the divergent one")
			}
			return nil
		},
	},
	{
		// m1 and m2 respond before the restore, and m3 responds after it, when the
		// same revision holds a different value.
		name:       "cluster is restored while a check waits for a lagging member",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			time.Sleep(5 * time.Second)
			backup := h.cluster.Backup()
			m3.SetReplicationLag(time.Minute)
			c.put("restored", "before")
			time.Sleep(batchWindow + 900*time.Millisecond)
			m3.SetReplicationLag(0)
			h.cluster.Restore(backup, RestoreOptions{})
			c.put("restored", "after")
			return h.expectNoFindingsFor(time.Minute)
		},
	},
	{
		// m3 then reports the last write, which m2 has not received, together with
		// a commit index that m2 has applied (etcd issue 20426).
		name:       "restart with a commit index below the backend is not a divergence",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.cluster.mu.Lock()
			h.cluster.Version = etcd36Alpha
			h.cluster.mu.Unlock()
			time.Sleep(5 * time.Second) // for the probes to report the version
			h.cluster.Members()[1].SetReplicationLag(time.Hour)
			c.put("last", "v")
			time.Sleep(5 * time.Second)
			m3.SetPartitioned(true)
			m3.Kill()
			m3.withCurrentState(func(time.Time) { m3.backendIndex = m3.flushedIndex(0) })
			m3.Start()
			return h.expectNoFindingsFor(time.Minute)
		},
	},
	{
		name:       "incident closes after a restore with a new cluster token",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			backup := h.cluster.Backup()
			if err := h.expectNewFaultIsDetected(c, m3); err != nil {
				return err
			}
			h.cluster.Restore(backup, RestoreOptions{NewIDs: true})
			return h.expectIncidentClosedAfter(5 * time.Minute)
		},
	},
	{
		name:       "disarmed alarm is cleared although a member that reported it is down",
		numMembers: 3,
		run: func(h *harness, _ *client, m3 *Member) error {
			alarm := fmt.Sprintf("memberID:%d alarm:NOSPACE ", m3.ID)
			for _, m := range h.cluster.Members() {
				m.SetAlarms(alarm)
			}
			time.Sleep(10 * time.Second)
			if len(h.detector.Alarms()) == 0 {
				return errors.New("the monitor did not notice the alarm")
			}

			m3.Kill()
			for _, m := range h.cluster.Members() {
				m.SetAlarms()
			}
			time.Sleep(time.Minute)
			if alarms := h.detector.Alarms(); len(alarms) > 0 {
				return fmt.Errorf("alarms %v are still reported a minute after they were disarmed", alarms)
			}
			return nil
		},
	},
	{
		name:       "rollback to disk snapshots behind a service mesh is not a divergence",
		numMembers: 3,
		run:        func(h *harness, _ *client, _ *Member) error { return h.expectRollbackBehindMeshIsTolerated() },
	},
	{
		// No member is seen to go backwards: m3 never had the lost writes, and the
		// others respond only after they have passed their previous revisions.
		name:       "rollback that only the new connections reveal is not a divergence",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			others := h.cluster.Members()[:2]
			backup := h.cluster.Backup()
			m3.SetReplicationLag(time.Hour)
			for range 100 {
				c.putRandomValue("before")
			}
			time.Sleep(3 * time.Second)

			for _, m := range others {
				m.SetBlackholed(true)
			}
			m3.Kill()
			m3.SetReplicationLag(0)
			h.cluster.Restore(backup, RestoreOptions{KeepRaftIndex: true})
			c.putThrough(m3, "after")
			for range 120 {
				h.cluster.ChangeAuth()
			}
			time.Sleep(100 * time.Millisecond)
			m3.SetReplicationLag(20 * time.Second)
			for i := range 150 {
				_ = putDirectly(h.ctx, h.connectDirectly(others[0]), "after", fmt.Sprint(i))
			}

			for _, m := range others {
				m.SetBlackholed(false)
			}
			return h.expectNoFindingsFor(time.Minute)
		},
	},
	{
		// No connection ends, and m3 never had the lost writes. Its new responses
		// contradict the last ones of the others, which do not respond again.
		name:       "rollback that hides behind silent members is not a divergence",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.enableServiceMesh()
			backup := h.cluster.Backup()
			m3.SetReplicationLag(time.Hour)
			for range 20 {
				c.putRandomValue("before")
			}
			time.Sleep(3 * time.Second)

			for _, m := range h.cluster.Members()[:2] {
				m.SetBlackholed(true)
			}
			m3.Kill()
			m3.SetReplicationLag(0)
			h.cluster.Restore(backup, RestoreOptions{KeepRaftIndex: true})
			c.putThrough(m3, "after")
			for range 30 {
				h.cluster.ChangeAuth()
			}
			return h.expectNoFindingsFor(time.Minute)
		},
	},
	{
		name:       "corrupt value in an unused key is found within one scan interval",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.mustInject(faultCorruptValue, m3)
			return h.waitForKeyBlamedOn(anyKey, m3, 70*time.Second)
		},
	},
	{
		name:       "incident closes after a repair while another member is unreachable",
		numMembers: 5,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.mustInject(faultCorruptValue, m3)
			if err := h.waitForKeyBlamedOn(anyKey, m3, 70*time.Second); err != nil {
				return err
			}
			m2 := h.cluster.Members()[1]
			m2.SetBlackholed(true)
			defer m2.SetBlackholed(false)
			h.cluster.Repair(m3)
			time.Sleep(5 * time.Minute)
			isResolvedWithoutM2 := func(e incident.Event) bool {
				return e.Type == incident.Resolved && !slices.Contains(e.Scanned, m2.ID)
			}
			if events := h.allClearEvents(); !slices.ContainsFunc(events, isResolvedWithoutM2) {
				return fmt.Errorf("want a resolution that does not list %s as scanned, got %+v", m2.Name, events)
			}
			return nil
		},
	},
	{
		name:       "loss of 10000 leases neither multiplies lease reads nor starves status reads",
		numMembers: 3,
		run: func(h *harness, _ *client, m3 *Member) error {
			setNumLeases := func(n int) {
				h.modifyStore(m3, func(s *store) {
					state := s.latestState()
					state.leases = nil
					for i := range n {
						state.leases = append(state.leases, 1<<20+int64(i))
					}
				})
			}
			countRPCsInOneMinute := func() (leaseLists, statuses int) {
				leaseLists = h.recorder.countCalls(pb.Lease_LeaseLeases_FullMethodName)
				statuses = h.recorder.countCalls(pb.Maintenance_Status_FullMethodName)
				h.startWriteBurst(1, 100)
				time.Sleep(time.Minute)
				return h.recorder.countCalls(pb.Lease_LeaseLeases_FullMethodName) - leaseLists,
					h.recorder.countCalls(pb.Maintenance_Status_FullMethodName) - statuses
			}

			setNumLeases(10_000) // All members still share one store.
			listsBefore, statusesBefore := countRPCsInOneMinute()
			h.mustInject(faultLostLease, m3)
			setNumLeases(0)
			lists, statuses := countRPCsInOneMinute()
			if !h.incidentStatus().IsOpen() {
				return errors.New("the lost leases were not reported")
			}
			// Count RPCs, because CPU cost is invisible in simulated time.
			const maxLists = 27 // nine for each member
			if lists > maxLists || statuses < statusesBefore {
				return fmt.Errorf("%d lease lists and %d statuses are read per minute, compared with %d and %d before",
					lists, statuses, listsBefore, statusesBefore)
			}
			return nil
		},
	},
	{
		name:       "large write is applied with a wrong value",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultWrongWrite, m3)
			c.put("large", strings.Repeat("x", 1200<<10))
			return h.waitForKeyBlamedOn("large", m3, time.Minute)
		},
	},
	{
		name:       "transaction succeeds on one member only and another write follows",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.spreadCorruptionByTxn(c, m3)
			c.put("k1", "now")
			return h.waitForKeyBlamedOn(spreadKey, m3, time.Minute)
		},
	},
	{
		name:       "transaction succeeds on one member only and no write follows",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.spreadCorruptionByTxn(c, m3)
			return h.waitForKeyBlamedOn(spreadKey, m3, time.Minute)
		},
	},
	{
		name:       "client reads a key that only one member has after a later write",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.spreadCorruptionByTxn(c, m3)
			time.Sleep(10 * time.Second) // Let the comparison of the transaction end.
			c.put("k1", "now")
			c.sendRange(m3, &pb.RangeRequest{Key: []byte(spreadKey), Serializable: true})
			return h.waitForKeyBlamedOn(spreadKey, m3, time.Minute)
		},
	},
	{
		name:       "client reads a key that only one member has without a later write",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.spreadCorruptionByTxn(c, m3)
			c.sendRange(m3, &pb.RangeRequest{Key: []byte(spreadKey), Serializable: true})
			return h.waitForKeyBlamedOn(spreadKey, m3, time.Minute)
		},
	},
	{
		name:       "member skips the last write",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultSkippedEntry, m3)
			c.put("last", "x")
			return h.waitForKeyBlamedOn("last", m3, time.Minute)
		},
	},
	{
		name:       "member skips the last write and is unreachable once its revision gap is found",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultSkippedEntry, m3)
			c.put("last", "x")
			for !h.incidents.HasRevisionSkew() {
				time.Sleep(100 * time.Millisecond)
			}
			m3.SetBlackholed(true)
			time.Sleep(15 * time.Second)
			m3.SetBlackholed(false)
			return h.waitForKeyBlamedOn("last", m3, 5*time.Minute)
		},
	},
	{
		name:       "member applies the last write twice",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultAppliedTwice, m3)
			c.put("last", "x")
			return h.waitForKeyBlamedOn("last", m3, time.Minute)
		},
	},
	{
		name:       "member that skips every write does not hide a lost key on another",
		numMembers: 5,
		withScan:   true,
		run: func(h *harness, c *client, _ *Member) error {
			m4, m5 := h.cluster.Members()[3], h.cluster.Members()[4]
			h.mustInject(faultSkippedEntry, m5)
			for i := range 30 {
				c.put("busy", fmt.Sprint(i))
				h.setPendingFault(m5, skipPut)
				time.Sleep(time.Second)
			}
			h.cluster.InjectFault(loseKeyK7(), m4)
			if err := h.waitForKeyBlamedOn("k7", m4, 2*time.Minute); err != nil {
				return err
			}
			return h.expectRevisionGap(m5, -30)
		},
	},
	{
		name:       "member that skips every write does not hide a lost key under load",
		numMembers: 5,
		withScan:   true,
		run: func(h *harness, _ *client, _ *Member) error {
			m4, m5 := h.cluster.Members()[3], h.cluster.Members()[4]
			h.mustInject(faultSkippedEntry, m5)
			h.setPendingFault(m5, skipEveryPut)
			for _, m := range h.cluster.Members() {
				m.SetLatency(40 * time.Millisecond)
			}

			// These clients make about 46 writes per second in total.
			ctx, cancel := context.WithCancel(h.ctx)
			defer cancel()
			for i := range 4 {
				c := h.newClient(i + 1)
				h.wg.Go(func() {
					for ctx.Err() == nil {
						c.putRandomValue("busy")
						time.Sleep(time.Duration(c.rng.IntN(90)) * time.Millisecond)
					}
				})
			}
			time.Sleep(30 * time.Second)

			h.killBetweenReads(m4)
			h.cluster.InjectFault(loseKeyK7(), m4)
			m4.Start()
			return h.waitForKeyBlamedOn("k7", m4, 2*time.Minute)
		},
	},
	{
		name:       "member skips a last write that bypassed the proxy",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.mustInject(faultSkippedEntry, m3)
			if err := putDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[0]), "last", "x"); err != nil {
				return err
			}
			return h.waitForKeyBlamedOn("last", m3, 2*time.Minute)
		},
	},
	{
		name:       "one member is ahead in revisions and another is behind",
		numMembers: 5,
		run: func(h *harness, c *client, _ *Member) error {
			m4, m5 := h.cluster.Members()[3], h.cluster.Members()[4]
			h.mustInject(faultAppliedTwice, m4)
			c.put("k1", "twice")
			h.setPendingFault(m4, applyPutTwice)
			c.put("k1", "twice again")
			h.mustInject(faultSkippedEntry, m5)
			c.put("k1", "skipped")
			time.Sleep(time.Minute)
			return errors.Join(h.expectRevisionGap(m4, 2), h.expectRevisionGap(m5, -1))
		},
	},
	{
		name:       "member that restarts twice in ten minutes is not consistent until rescanned",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			killAndStart(m3)
			time.Sleep(time.Minute)
			h.killBetweenReads(m3)
			h.mustInject(faultCorruptValue, m3)
			m3.Start()
			for len(h.divergentKeys()) == 0 {
				time.Sleep(time.Second)
				if r := h.statusReport(); m3.IsRunning() && r.Status == report.StatusConsistent {
					return fmt.Errorf("the status is consistent before the member was scanned: %s", r.Summary)
				}
			}
			return nil
		},
	},
	{
		// The key has the same record on all members at every revision that m3 has reached.
		name:       "skipped write of a constantly rewritten key lets the scan rest",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultSkippedEntry, m3)
			h.wg.Go(func() { c.putEverySecond(h.ctx) })
			time.Sleep(20 * time.Second)
			before := h.incidents.RescanAfter()
			time.Sleep(20 * time.Second)
			if h.incidents.RescanAfter().After(before) {
				return errors.New("a known finding triggered another scan")
			}
			return h.waitForKeyBlamedOn(busyKey, m3, time.Second)
		},
	},
	{
		name:       "member that rejects the scan is not reported as consistent",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			m3.ForbidReads([]byte("k1"))
			killAndStart(m3)
			time.Sleep(time.Minute)
			if r := h.statusReport(); r.Status == report.StatusConsistent {
				return fmt.Errorf("the status is consistent before the member was scanned: %s", r.Summary)
			}
			return nil
		},
	},
	{
		name:       "write is applied with a wrong value just before a scan begins",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, c *client, m3 *Member) error {
			h.mustInject(faultWrongWrite, m3)
			for i := range 5 {
				key := fmt.Sprint("k", i)
				c.put(key, "now")
				if err := h.waitForKeyBlamedOn(key, m3, time.Minute); err != nil {
					return err
				}
				// During this time, the auditor checks that the status page
				// does not report all keys as equal.
				time.Sleep(20*time.Second + time.Duration(i)*150*time.Millisecond)
				h.setPendingFault(m3, applyPutWithWrongValue)
			}
			return nil
		},
	},
	{
		// The auditor reads the status page between the first read and the proof.
		name:       "removed member reappears in one list after a clean scan",
		numMembers: 3,
		withScan:   true,
		run: func(h *harness, _ *client, m3 *Member) error {
			h.mustInject(faultZombieMember, m3)
			time.Sleep(time.Minute)
			if got := h.incidentStatus().blamedMembers(); got != m3.Name {
				return fmt.Errorf("the divergence is attributed to %q, want %s", got, m3.Name)
			}
			return nil
		},
	},
	{
		name:       "learner skips the last write in an idle cluster",
		numMembers: 3,
		run: func(h *harness, _ *client, _ *Member) error {
			learner := h.cluster.AddLearner(nil)
			time.Sleep(2 * time.Minute)
			h.mustInject(faultSkippedEntry, learner)
			_ = putDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[0]), "last", "")
			time.Sleep(time.Minute)
			// Reconnecting invalidates all of the learner's earlier responses.
			learner.DropConnections()
			time.Sleep(time.Minute)
			return h.expectRevisionGap(learner, -1)
		},
	},
	{
		name:       "lagging member is not blamed when the revision gap of another closes",
		numMembers: 3,
		run: func(h *harness, c *client, m3 *Member) error {
			members := h.cluster.Members()
			h.mustInject(faultAppliedTwice, m3)
			key := "twice"
			for i := range 30 {
				time.Sleep(100 * time.Millisecond)
				c.put(key, fmt.Sprint(i))
				key = "later"
			}
			time.Sleep(10 * time.Second)
			members[0].SetPartitioned(true)

			// This transaction creates a revision only on the members that
			// applied the first put once, which closes the gap to m3.
			closeGap := &pb.TxnRequest{
				Compare: []*pb.Compare{{
					Key: []byte("twice"), Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 1},
				}},
				Success: []*pb.RequestOp{putOp([]byte("once"), nil)},
			}
			conn := h.connectDirectly(members[1])
			if err := conn.Invoke(h.ctx, pb.KV_Txn_FullMethodName, closeGap, &pb.TxnResponse{}); err != nil {
				return err
			}
			for i := range 60 {
				_ = putDirectly(h.ctx, conn, "later", fmt.Sprint(i))
				time.Sleep(time.Second)
			}

			for _, f := range h.takeFindings() {
				if f.blamesOtherThan(m3.Name) {
					return fmt.Errorf("the divergence is attributed to %s: %.900s", f.blamedMembers(), f.text)
				}
			}
			return nil
		},
	},
}

func TestDetector_RegressionScenarios(t *testing.T) {
	testutil.SkipIfShort(t)
	const seed = 1
	for _, scenario := range regressionScenarios {
		t.Run(scenario.name, func(t *testing.T) {
			var configure []func(*harness)
			if !scenario.withScan {
				configure = append(configure, withoutScan)
			}
			simulate(t, seed, scenario.numMembers, func(h *harness) {
				c := h.newClient(0)
				c.putInitialKeys()
				// Wait until the first scan is complete and the keys no longer
				// count as recently verified.
				time.Sleep(2 * time.Minute)
				if err := scenario.run(h, c, h.cluster.Members()[2]); err != nil {
					t.Error(err)
					t.Error(describeRerun(seed))
				}
			}, configure...)
		})
	}
}

// enableServiceMesh puts a running cluster behind a service mesh.
func (h *harness) enableServiceMesh() {
	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	h.cluster.BehindServiceMesh = true
}

// expectRollbackBehindMeshIsTolerated rolls the whole cluster back to disk
// snapshots while all connections stay open, and expects no finding. Parallax
// gets no responses from most members until they have passed their previous
// indexes. The remaining member then reports as many entries as before, but
// fewer revisions.
func (h *harness) expectRollbackBehindMeshIsTolerated() error {
	h.enableServiceMesh()
	members := h.cluster.Members()
	c := h.newClient(1)
	backup := h.cluster.Backup()
	for i := range 100 {
		c.put("before", fmt.Sprint(i))
	}
	time.Sleep(3 * time.Second)

	for _, m := range members[1:] {
		m.SetBlackholed(true)
	}
	h.cluster.Restore(backup, RestoreOptions{KeepRaftIndex: true})
	c.put("after", "") // This call waits for a leader.
	for range 120 {
		h.cluster.ChangeAuth()
	}
	time.Sleep(100 * time.Millisecond)
	members[0].SetReplicationLag(20 * time.Second)
	for i := range 150 {
		_ = putDirectly(h.ctx, h.connectDirectly(members[1]), "after", fmt.Sprint(i))
	}

	for _, m := range members[1:] {
		m.SetBlackholed(false)
	}
	return h.expectNoFindingsFor(time.Minute)
}

// loseKeyK7 returns a fault that erases the key k7.
func loseKeyK7() Fault {
	return Fault{corruptNow: func(s *store, _ *rand.Rand) bool {
		s.eraseKey(s.keysByName["k7"])
		return true
	}}
}

// skipEveryPut is an applyFault that skips all further puts, as a member does
// after etcd issue 11651.
func skipEveryPut(s *store, request any) bool {
	s.pendingFault = skipEveryPut
	return skipPut(s, request)
}

// spreadKey is the key that spreadCorruptionByTxn creates on one member.
const spreadKey = "job/1"

// spreadCorruptionByTxn corrupts a value on m, and then sends a transaction
// that is conditional on the corrupt value, so that only m creates spreadKey.
func (h *harness) spreadCorruptionByTxn(c *client, m *Member) {
	h.mustInject(faultCorruptValue, m)
	key := firstDivergentKey(m)
	c.sendTxn(c.firstMember(), &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key:         []byte(key),
			Target:      pb.Compare_VALUE,
			TargetUnion: &pb.Compare_Value{Value: corruptedValue([]byte("v"))},
		}},
		Success: []*pb.RequestOp{putOp([]byte(spreadKey), []byte("x"))},
	})
}
