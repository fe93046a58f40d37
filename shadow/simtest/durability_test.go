package simtest

import (
	"context"
	"fmt"
	"maps"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// countViolations returns the number of violations that have been detected, by
// reason.
func (h *harness) countViolations() map[guarantee.ViolationReason]int {
	counts := map[guarantee.ViolationReason]int{}
	for _, event := range h.detector.GuaranteeChecker().LatestEvents() {
		counts[event.Reason] += int(event.TotalViolations)
	}
	return counts
}

// watchForFalseViolations records a finding as soon as there is a violation that
// no rollback accounts for. Each rollback accounts for one violation of
// durability, and a restore that only lowers the raft index for one log_rollback.
// It returns when ctx ends.
func (h *harness) watchForFalseViolations(ctx context.Context) {
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		events := h.detector.GuaranteeChecker().LatestEvents()
		h.cluster.mu.Lock()
		numUnreported, numLogRollbacks := int64(h.cluster.numRollbacks), int64(h.cluster.numLogRollbacks)
		h.cluster.mu.Unlock()
		for _, event := range events {
			numUnreported -= event.TotalViolations
			if event.Reason == guarantee.ReasonLogRollback {
				numUnreported += min(event.TotalViolations, numLogRollbacks)
			}
			if event.Guarantee != guarantee.Durability || numUnreported < 0 {
				h.mu.Lock()
				h.findings = append(h.findings, finding{text: fmt.Sprintf("false violation among %+v", events)})
				h.mu.Unlock()
				return
			}
		}
	}
}

// A durabilityTest controls a cluster that has 20 keys and a backup of them. Its
// writes bypass the proxy.
type durabilityTest struct {
	*harness
	backup    *Backup
	numWrites int
}

// settleTime is enough for the detector to follow a switch of clusters and to
// renew its checkpoint.
const settleTime = 30 * time.Second

// write puts n new keys directly, as soon as the cluster accepts writes.
func (d *durabilityTest) write(n int) {
	conn := d.connectDirectly(d.cluster.Members()[0])
	for range n {
		d.numWrites++
		if err := putDirectly(d.ctx, conn, fmt.Sprint("k", d.numWrites), "v"); err != nil {
			panic(err)
		}
	}
}

// writeAndSettle puts n new keys, and lets the detector notice them.
func (d *durabilityTest) writeAndSettle(n int) {
	d.write(n)
	time.Sleep(settleTime)
}

// writeAndRecord puts n new keys, and reads the last through the proxy, so that it
// becomes the record of the checkpoint.
func (d *durabilityTest) writeAndRecord(n int) {
	d.write(n)
	d.newClient(1).get(fmt.Sprint("k", d.numWrites))
	time.Sleep(settleTime)
}

// disableSampling has the effect of --shadow-max-reads-per-second=0.
func (d *durabilityTest) disableSampling() {
	limits := defaultLimits
	limits.Sampled.ReadsPerSecond = 0
	d.detector.SetLimits(limits)
}

// unobserved calls f while the detector cannot reach any member.
func (d *durabilityTest) unobserved(f func()) {
	for _, m := range d.cluster.Members() {
		m.SetBlackholed(true)
	}
	f()
	for _, m := range d.cluster.Members() {
		m.SetBlackholed(false)
	}
}

// rollBackAndWrite loses ten writes, and lets the restored cluster write past
// them and call then before the detector can reach it.
func (d *durabilityTest) rollBackAndWrite(opts RestoreOptions, then func()) {
	d.writeAndRecord(10)
	d.unobserved(func() {
		d.cluster.Restore(d.backup, opts)
		d.numWrites -= 5 // Some of the lost keys are written again, at other revisions.
		d.write(50)
		then()
	})
}

// compact discards all history.
func (d *durabilityTest) compact() { d.newClient(1).compact(0) }

// runAhead makes the last member apply a write twice, and then acknowledge
// writes through the proxy at its higher revisions.
func (d *durabilityTest) runAhead() *Member {
	m := d.cluster.Members()[2]
	d.mustInject(faultAppliedTwice, m)
	c := d.newClient(1)
	for range 20 {
		c.sendPut(m, &pb.PutRequest{Key: []byte("ahead")})
	}
	return m
}

var durabilityScenarios = []struct {
	name string
	// sizes lists the numbers of members. If nil, they are 1 and 3.
	sizes []int
	run   func(d *durabilityTest)
	// want is the reason of the only violation, or empty if there must be none.
	want guarantee.ViolationReason
}{
	{name: "restore", want: guarantee.ReasonRevisionRollback, run: func(d *durabilityTest) {
		d.writeAndSettle(10)
		d.cluster.Restore(d.backup, RestoreOptions{})
	}},
	{name: "reverted disks behind a mesh", want: guarantee.ReasonRevisionRollback, run: func(d *durabilityTest) {
		d.cluster.mu.Lock()
		d.cluster.BehindServiceMesh = true
		d.cluster.mu.Unlock()
		d.writeAndSettle(10)
		d.cluster.Restore(d.backup, RestoreOptions{KeepRaftIndex: true})
	}},
	{name: "restore with new IDs", want: guarantee.ReasonRevisionRollback, run: func(d *durabilityTest) {
		d.writeAndSettle(10)
		d.cluster.Restore(d.backup, RestoreOptions{NewIDs: true})
	}},
	// As in etcd issue 14370, no probe sees the revision that is lost.
	{name: "acknowledged write lost", sizes: []int{1}, want: guarantee.ReasonRevisionRollback,
		run: func(d *durabilityTest) {
			d.unobserved(func() {
				d.newClient(1).put("lost", "v")
				d.cluster.Restore(d.backup, RestoreOptions{KeepRaftIndex: true})
			})
		}},
	{name: "written past", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		d.rollBackAndWrite(RestoreOptions{}, func() {})
	}},
	{name: "written past with new IDs", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		d.rollBackAndWrite(RestoreOptions{NewIDs: true}, func() {})
	}},
	{name: "written past and compacted", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		d.rollBackAndWrite(RestoreOptions{}, d.compact)
	}},
	{name: "written past a deletion", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		c := d.newClient(1)
		c.put("lock", "v")
		c.sendTxn(c.firstMember(), unconditionalTxn(deleteRangeOp("lock", "")))
		time.Sleep(settleTime)
		d.unobserved(func() {
			d.cluster.Restore(d.backup, RestoreOptions{})
			d.write(50)
		})
	}},
	{name: "restore with a bumped revision", want: guarantee.ReasonLogRollback, run: func(d *durabilityTest) {
		d.writeAndRecord(100)
		d.cluster.Restore(d.backup, RestoreOptions{BumpRevision: 1000})
	}},
	{name: "restore without sampling", want: guarantee.ReasonRevisionRollback, run: func(d *durabilityTest) {
		d.disableSampling()
		d.writeAndSettle(10)
		d.cluster.Restore(d.backup, RestoreOptions{})
	}},
	{name: "written past without sampling", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		d.rollBackAndWrite(RestoreOptions{}, d.disableSampling)
	}},
	{name: "record replaces an unreadable one", want: guarantee.ReasonHistoryRewritten, run: func(d *durabilityTest) {
		for _, m := range d.cluster.Members() {
			m.ForbidReads([]byte("k20"))
		}
		d.writeAndRecord(1)
		time.Sleep(settleTime)
		d.rollBackAndWrite(RestoreOptions{}, func() {})
	}},
	{name: "restore while paused", want: guarantee.ReasonRevisionRollback, run: func(d *durabilityTest) {
		d.detector.SetPaused(true)
		d.writeAndSettle(10)
		d.cluster.Restore(d.backup, RestoreOptions{})
		time.Sleep(settleTime)
		if len(d.countViolations()) > 0 {
			panic("members were read while the detector was paused")
		}
		d.detector.SetPaused(false)
	}},

	{name: "restore that loses nothing", run: func(d *durabilityTest) {
		d.cluster.Restore(d.backup, RestoreOptions{})
		time.Sleep(settleTime)
		d.cluster.Restore(d.backup, RestoreOptions{NewIDs: true})
	}},
	{name: "compaction and restart", run: func(d *durabilityTest) {
		d.unobserved(func() {
			d.numWrites -= 5 // Overwrite the key of the record.
			d.write(10)
			d.compact()
			for _, m := range d.cluster.Members() {
				killAndStart(m)
			}
		})
	}},
	{name: "lag and restart", sizes: []int{3}, run: func(d *durabilityTest) {
		for _, m := range d.cluster.Members()[1:] {
			m.SetReplicationLag(10 * time.Second)
		}
		d.newClient(1).putInitialKeys()
		time.Sleep(2 * time.Second)
		killAndStart(d.cluster.Members()[0])
	}},
	{name: "member that runs ahead is replaced", sizes: []int{3}, run: func(d *durabilityTest) {
		m := d.runAhead()
		time.Sleep(settleTime)
		d.replaceMember(m, time.Second, true)
	}},
	{name: "member that runs ahead is restored with the others", sizes: []int{3}, run: func(d *durabilityTest) {
		d.runAhead()
		time.Sleep(settleTime)
		d.cluster.Restore(d.cluster.Backup(), RestoreOptions{})
	}},
	{name: "unrelated cluster is accepted", run: func(d *durabilityTest) {
		d.cluster.Restore(New(1, 1).Backup(), RestoreOptions{NewIDs: true})
		time.Sleep(settleTime)
		d.tracker.SetAcceptClusterFlagValue(routing.AcceptAny)
	}},
}

func TestDetector_ReportsEachRollbackOnce(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, scenario := range durabilityScenarios {
		sizes := scenario.sizes
		if sizes == nil {
			sizes = []int{1, 3}
		}
		if scenario.want == guarantee.ReasonHistoryRewritten {
			sizes = []int{3} // no key of a single member is verified, so it has no record
		}
		for _, size := range sizes {
			t.Run(fmt.Sprintf("%s/%d members", scenario.name, size), func(t *testing.T) {
				simulate(t, firstSeed(), size, func(h *harness) {
					d := &durabilityTest{harness: h}
					d.writeAndSettle(19)
					d.writeAndRecord(1)
					d.backup = h.cluster.Backup()

					scenario.run(d)
					time.Sleep(settleTime)
					d.writeAndSettle(50)
					want := map[guarantee.ViolationReason]int{}
					if scenario.want != "" {
						want[scenario.want] = 1
					}
					if got := h.countViolations(); !maps.Equal(got, want) {
						t.Errorf("violations = %v, want %v", got, want)
					}

					// The rule must have adopted the current history.
					backup := h.cluster.Backup()
					d.writeAndSettle(1)
					h.cluster.Restore(backup, RestoreOptions{})
					time.Sleep(settleTime)
					want[guarantee.ReasonRevisionRollback]++
					if got := h.countViolations(); !maps.Equal(got, want) {
						t.Errorf("violations after another rollback = %v, want %v", got, want)
					}
				})
			})
		}
	}
}
