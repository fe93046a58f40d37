package monitor

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A replica models one etcd member. It learns the commit index, applies
// entries, persists its state with a delay, and can crash and restart.
type replica struct {
	id        quorum.MemberID
	conn      *cluster.Conn // replaced at each start
	isLearner bool
	isRunning bool

	// membershipFromBackend models etcd 3.6, which starts with the membership
	// in its backend. Older versions rebuild it by replaying the WAL from the
	// last snapshot.
	membershipFromBackend bool

	store      storeState
	membership membershipState

	applyPosition uint64 // index of the last entry that the apply loop has finished
	midApply      bool   // the next entry has changed the state, but not yet the applied index
	appliedIndex  uint64 // as reported by the Status RPC
	commitIndex   uint64 // as reported by the Status RPC
	indexAtStart  uint64 // consistent index of the backend when the process started

	disk          diskImage
	snapshotSteps []func() // remaining steps of installing a raft snapshot
	request       *pendingRequest

	// isCorrupted is set once a fault has been injected into this replica, or
	// it has received a snapshot from a corrupted one.
	isCorrupted bool
}

// A diskImage is the state of a replica that survives a restart. The store is
// at its consistent index, and the WAL is replayed from snapshotIndex, which
// may be older.
type diskImage struct {
	store         storeState
	membership    membershipState
	snapshotIndex uint64
}

// A clusterBackup holds the data from which all replicas can be restored.
type clusterBackup struct {
	diskImage
	log []logEntry
}

// A modelCluster is a set of replicas that share one log, in which every entry
// is committed.
type modelCluster struct {
	log               []logEntry
	correctStore      storeState      // result of applying the entire log without faults
	correctMembership membershipState // likewise for the membership
	replicas          []*replica
	backups           []clusterBackup
	pendingFault      applyFault
}

// An applyFault corrupts one replica when it applies its next log entry.
type applyFault struct {
	replica *replica
	kind    faultKind
}

type faultKind string

const (
	faultSkipEntry    faultKind = "skip"   // etcd #13766, #18667, #11651
	faultApplyTwice   faultKind = "double" // etcd #14685
	faultToggleLease  faultKind = "lease"  // etcd #12535, #11613
	faultToggleMember faultKind = "list"   // etcd #13196, #20967
)

// newModelCluster starts a cluster with the given number of replicas. The
// fourth replica, if any, is a learner.
func newModelCluster(numReplicas int, rng *randomizer) *modelCluster {
	c := &modelCluster{correctStore: storeState{revision: 1}}
	c.correctMembership.roles[0] = roleVoter
	for i := range numReplicas {
		r := &replica{id: quorum.MemberID(i + 1), isLearner: i == 3, membershipFromBackend: rng.IntN(2) == 0}
		r.disk = diskImage{store: c.correctStore.clone(), membership: c.correctMembership}
		c.replicas = append(c.replicas, r)
		c.startReplica(r)
	}
	return c
}

// commitEntry appends an entry to the log. Replicas learn of it later.
func (c *modelCluster) commitEntry(e logEntry) {
	c.log = append(c.log, e)
	c.correctStore.apply(e)
	c.correctStore.consistentIndex++
	c.correctMembership.apply(e)
}

func (c *modelCluster) startReplica(r *replica) {
	r.isRunning = true
	r.conn = new(cluster.Conn)
	r.store = r.disk.store.clone()
	r.membership = r.disk.membership

	// The backend may be ahead of the initial commit index (etcd #20426).
	// Entries up to its consistent index are replayed without effect.
	r.applyPosition = r.disk.snapshotIndex
	r.appliedIndex = r.disk.snapshotIndex
	r.commitIndex = r.disk.snapshotIndex
	r.indexAtStart = r.store.consistentIndex
	r.midApply = false
	r.snapshotSteps = nil
}

func (c *modelCluster) stopReplica(r *replica) {
	r.isRunning = false
	r.request = nil
}

// advanceCommitIndex raises a replica's commit index, as a heartbeat from the
// leader would.
func (c *modelCluster) advanceCommitIndex(r *replica, index uint64) {
	r.commitIndex = max(r.commitIndex, min(index, uint64(len(c.log))))
}

// stepApplyLoop performs one step of a replica's apply loop. As in etcd, an
// entry changes the state in one step and the applied index in the next.
func (c *modelCluster) stepApplyLoop(r *replica) {
	switch {
	case len(r.snapshotSteps) > 0:
		step := r.snapshotSteps[0]
		r.snapshotSteps = r.snapshotSteps[1:]
		step()
	case r.midApply:
		r.midApply = false
		r.applyPosition++
		r.appliedIndex = r.applyPosition
	case r.applyPosition < r.commitIndex:
		r.midApply = true
		index := r.applyPosition + 1
		e := c.log[index-1]
		if index > r.store.consistentIndex || !r.membershipFromBackend {
			r.membership.apply(e)
		}
		if index > r.store.consistentIndex {
			c.applyWithFault(r, e)
			r.store.consistentIndex = index
		}
	}
}

// applyWithFault applies an entry to a replica's store, and injects the pending
// fault if it targets that replica.
func (c *modelCluster) applyWithFault(r *replica, e logEntry) {
	timesToApply := 1
	if c.pendingFault.replica == r {
		r.isCorrupted = true
		switch c.pendingFault.kind {
		case faultSkipEntry:
			timesToApply = 0
		case faultApplyTwice:
			timesToApply = 2
		case faultToggleLease:
			granted := &r.store.leases[e.value%numModelLeases]
			*granted = !*granted
		case faultToggleMember:
			role := &r.membership.roles[e.value%numModelListedMembers]
			if *role == roleVoter || *role == roleLearner {
				*role = roleNotAdded
			} else {
				*role = roleVoter
			}
		}
		c.pendingFault = applyFault{}
	}

	for range timesToApply {
		r.store.apply(e)
	}
}

// flushBackend writes a replica's state to its disk image, like a batch commit
// of the backend. It optionally takes a raft snapshot as well.
func (c *modelCluster) flushBackend(r *replica, takeSnapshot bool) {
	if len(r.snapshotSteps) > 0 {
		return // the disk already holds the snapshot that is being installed
	}

	takeSnapshot = takeSnapshot && !r.midApply
	r.disk.store = r.store.clone()
	if takeSnapshot {
		r.disk.snapshotIndex = r.applyPosition
	}
	if takeSnapshot || r.membershipFromBackend {
		r.disk.membership = r.membership
	}
}

// transferSnapshot sends a raft snapshot to a receiver that is behind the
// sender. As in etcd, the receiver replaces its leases, store and membership in
// separate steps, so requests can observe a mix of old and new state.
func (c *modelCluster) transferSnapshot(receiver, sender *replica) {
	for _, r := range []*replica{receiver, sender} {
		if !r.isRunning || r.midApply || len(r.snapshotSteps) > 0 {
			return
		}
	}
	index := sender.applyPosition
	if sender.store.consistentIndex != index {
		return
	}
	if index <= receiver.store.consistentIndex || index <= receiver.commitIndex {
		return
	}

	snapshot := diskImage{store: sender.store.clone(), membership: sender.membership, snapshotIndex: index}
	receiver.disk = snapshot
	receiver.commitIndex = index
	receiver.isCorrupted = receiver.isCorrupted || sender.isCorrupted
	receiver.snapshotSteps = []func(){
		func() { receiver.store.leases = snapshot.store.leases },
		func() {
			leases := receiver.store.leases
			receiver.store = snapshot.store.clone()
			receiver.store.leases = leases
		},
		func() { receiver.membership = snapshot.membership },
		// The reported applied index does not change until the next entry.
		func() { receiver.applyPosition = index },
	}
}

func (c *modelCluster) takeBackup() {
	image := diskImage{
		store:         c.correctStore.clone(),
		membership:    c.correctMembership,
		snapshotIndex: uint64(len(c.log)),
	}
	c.backups = append(c.backups, clusterBackup{image, slices.Clip(c.log)})
}

// restoreFromBackup stops all replicas and restores them from a random backup.
// Member IDs stay the same, but the processes, connections and log change. It
// models either a restore from a snapshot file, which starts a new log, or from
// disk images, which continue the log of the backup.
func (c *modelCluster) restoreFromBackup(rng *randomizer) {
	if len(c.backups) == 0 {
		return
	}
	backup := c.backups[rng.IntN(len(c.backups))]
	backup.store = backup.store.clone()
	if fromSnapshotFile := rng.IntN(2) == 0; fromSnapshotFile {
		backup.log = nil
		backup.snapshotIndex = 0
		backup.store.consistentIndex = 0
		backup.membership = membershipState{roles: [numModelListedMembers]uint8{roleVoter}}
	}

	oldLogLength := len(c.log)
	c.log = slices.Clone(backup.log)
	c.correctStore = backup.store.clone()
	c.correctMembership = backup.membership
	for _, r := range c.replicas {
		c.stopReplica(r)
		r.disk = backup.diskImage
		r.disk.store = backup.store.clone()
	}

	// The restored cluster may run for a while before it is first queried.
	for range rng.IntN(2*min(oldLogLength, 100) + 1) {
		c.commitEntry(logEntry{kind: entryNoop})
	}
	c.backups = nil
	c.pendingFault = applyFault{}
}

// catchUpAll starts all replicas, aborts their pending requests, and makes them
// apply the entire log.
func (c *modelCluster) catchUpAll() {
	for _, r := range c.replicas {
		if !r.isRunning {
			c.startReplica(r)
		}
		r.request = nil
		c.advanceCommitIndex(r, uint64(len(c.log)))
		for r.applyPosition < uint64(len(c.log)) || r.midApply || len(r.snapshotSteps) > 0 {
			c.stepApplyLoop(r)
		}
	}
}
