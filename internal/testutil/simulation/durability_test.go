package simulation

import (
	"context"
	"fmt"
	"maps"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/routing"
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
// durability. It returns when ctx ends.
func (h *harness) watchForFalseViolations(ctx context.Context) {
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		events := h.detector.GuaranteeChecker().LatestEvents()
		numUnreported := int64(h.cluster.NumRollbacks())
		for _, event := range events {
			numUnreported -= event.TotalViolations
			if event.Guarantee != guarantee.Durability || numUnreported < 0 {
				h.mu.Lock()
				h.findings = append(h.findings, finding{text: fmt.Sprintf("false violation among %+v", events)})
				h.mu.Unlock()
				return
			}
		}
	}
}

// A durabilityTest controls a cluster that has 20 keys, a backup of them, and
// no client that the detector observes.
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
	d.writeAndSettle(10)
	d.unobserved(func() {
		d.cluster.Restore(d.backup, opts)
		d.numWrites -= 5 // Some of the lost keys are written again, at other revisions.
		d.write(30)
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
			d.write(30)
		})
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
		d.cluster.Restore(d.cluster.Backup(), RestoreOptions{})
	}},
	{name: "unrelated cluster is accepted", run: func(d *durabilityTest) {
		d.cluster.Restore(New(1, 1).Backup(), RestoreOptions{NewIDs: true})
		time.Sleep(settleTime)
		d.tracker.SetAcceptClusterFlagValue(routing.AcceptAny)
	}},
}

func TestDetector_ReportsEachRollbackOnce(t *testing.T) {
	for _, scenario := range durabilityScenarios {
		sizes := scenario.sizes
		if sizes == nil {
			sizes = []int{1, 3}
		}
		for _, size := range sizes {
			t.Run(fmt.Sprintf("%s/%d members", scenario.name, size), func(t *testing.T) {
				simulate(t, *seedFlag, size, func(h *harness) {
					d := &durabilityTest{harness: h}
					d.writeAndSettle(20)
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

// etcd blocks writes while it loads all changes since a watch's start revision.
func TestDetector_DoesNotWatchFromOldRevision(t *testing.T) {
	const writeInterval, lag, maxBacklog = 25 * time.Millisecond, 500 * time.Millisecond, 5
	simulate(t, *seedFlag, 3, func(h *harness) {
		d := &durabilityTest{harness: h}
		d.writeAndSettle(1)
		for _, m := range h.cluster.Members()[1:] {
			m.SetReplicationLag(lag)
		}
		for range settleTime / writeInterval {
			d.write(1)
			time.Sleep(writeInterval)
		}

		h.cluster.mu.Lock()
		defer h.cluster.mu.Unlock()
		if n := len(h.cluster.watchedRevisions); n < 4 {
			t.Errorf("got %d watches, want at least 4", n)
		}
		if got := h.cluster.maxWatchBacklog; got > maxBacklog {
			t.Errorf("a watch started %d revisions in the past, want at most %d", got, maxBacklog)
		}
	})
}
