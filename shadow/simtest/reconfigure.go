package simtest

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// proposeMembershipChange acquires the lock and commits change. It reports
// false if the cluster has no leader or no quorum.
func (c *Cluster) proposeMembershipChange(change membershipChange) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	c.runLeaderTasks(now)
	if c.log.leader == nil || !c.hasQuorum() {
		return false
	}
	c.appendEntry(change, now)
	return true
}

// addAsLearner returns a change that appends m to the member list as a learner.
func addAsLearner(m *Member) membershipChange {
	return func(list []*pb.Member) []*pb.Member { return append(list, m.memberListEntry(true)) }
}

// AddLearner adds and starts a learner with an empty data directory. The
// learner takes over the URLs of predecessor, which must have been removed, or
// gets new URLs if predecessor is nil. The result is nil if there is no quorum.
func (c *Cluster) AddLearner(predecessor *Member) *Member {
	c.mu.Lock()
	m := c.newMember()
	if predecessor != nil {
		m.URL = predecessor.URL
		m.peerURL = predecessor.peerURL
	}
	c.mu.Unlock()

	added := c.proposeMembershipChange(addAsLearner(m))

	c.mu.Lock()
	defer c.mu.Unlock()
	if !added {
		c.forgetMember(m)
		return nil
	}

	now := time.Now()
	m.log = c.log
	m.store = newStore(nil)
	m.isUp = true
	m.startedAt = now
	m.firstSnapshotAt = now.Add(c.randomDelay(10 * time.Second))
	return m
}

// AddUnstartedLearner adds a learner to the member list, if there is a quorum,
// without creating a process for it. [Cluster.Members] does not include it.
func (c *Cluster) AddUnstartedLearner() *Member {
	c.mu.Lock()
	m := c.newMember()
	c.forgetMember(m)
	c.mu.Unlock()
	c.proposeMembershipChange(addAsLearner(m))
	return m
}

// forgetMember deletes m from c.members without changing the member list.
func (c *Cluster) forgetMember(m *Member) {
	c.members = slices.DeleteFunc(c.members, func(other *Member) bool { return other == m })
}

// Promote makes the learner m a voter. It reports whether the change was
// committed.
func (c *Cluster) Promote(m *Member) bool {
	return c.proposeMembershipChange(func(list []*pb.Member) []*pb.Member {
		for i, entry := range list {
			if quorum.MemberID(entry.ID) == m.ID {
				list[i] = m.memberListEntry(false)
			}
		}
		return list
	})
}

// Remove removes m from the member list, unless it is the last voter, and
// reports whether the change was committed. The member receives no later
// entries, but keeps serving requests until [Cluster.Destroy] is called.
func (c *Cluster) Remove(m *Member) bool {
	c.mu.Lock()
	hasOtherVoter := slices.ContainsFunc(c.memberList(), func(entry *pb.Member) bool {
		return quorum.MemberID(entry.ID) != m.ID && !entry.IsLearner
	})
	c.mu.Unlock()
	if !hasOtherVoter {
		return false
	}
	return c.proposeMembershipChange(func(list []*pb.Member) []*pb.Member {
		return slices.DeleteFunc(list, func(entry *pb.Member) bool { return quorum.MemberID(entry.ID) == m.ID })
	})
}

// MoveLeader transfers leadership to m. It reports false if the cluster has no
// leader, or if m is not a running voter that can reach its peers.
func (c *Cluster) MoveLeader(m *Member) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	c.runLeaderTasks(now)
	if c.log.leader == nil || !c.hasQuorum() || !c.isActiveVoter(m) {
		return false
	}
	c.log.leader = m
	c.log.term++
	c.appendEntry(nil, now)
	return true
}

// Destroy kills m permanently and drops it from [Cluster.Members]. It does not
// change the member list.
func (c *Cluster) Destroy(m *Member) {
	m.Kill()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.forgetMember(m)
}

// UpdatePeerURL changes the peer URL of m in the member list. It reports
// whether the change was committed.
func (c *Cluster) UpdatePeerURL(m *Member, peerURL string) bool {
	return c.proposeMembershipChange(func(list []*pb.Member) []*pb.Member {
		for i, entry := range list {
			if quorum.MemberID(entry.ID) == m.ID {
				m.peerURL = peerURL
				list[i] = m.memberListEntry(entry.IsLearner)
			}
		}
		return list
	})
}

// ChangeAuth commits an entry that stands for a change of users or roles. It
// advances the raft index but not the revision. Without a quorum, it does
// nothing.
func (c *Cluster) ChangeAuth() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.log.leader != nil && c.hasQuorum() {
		c.appendEntry(authChange{}, time.Now())
	}
}

// A Backup is a copy of a cluster's correct state at one raft index.
type Backup struct {
	store *store
	index uint64
	// history identifies the log that created each revision; see raftLog.history.
	history []*raftLog
}

// Backup returns a copy of the cluster's latest correct state.
func (c *Cluster) Backup() *Backup {
	c.mu.Lock()
	defer c.mu.Unlock()
	index := c.log.lastIndex()
	return &Backup{store: c.log.correctStore.cloneAt(index), index: index, history: c.log.fullHistory()}
}

// fullHistory returns the log that created each revision since the first write.
func (l *raftLog) fullHistory() []*raftLog {
	numWrites := int(l.correctStore.stateAt(l.lastIndex()).revision) - 1
	return slices.Concat(l.history, slices.Repeat([]*raftLog{l}, numWrites-len(l.history)))
}

// NumRollbacks returns the number of restores that lost a committed revision.
func (c *Cluster) NumRollbacks() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.numRollbacks
}

// RestoreOptions controls how [Cluster.Restore] restores a backup.
type RestoreOptions struct {
	// NewIDs gives the cluster and its members new IDs, as restoring with a
	// different cluster token does.
	NewIDs bool
	// KeepRaftIndex continues the log at the index of the backup, as rolling
	// back to disk snapshots does. Otherwise, the log starts over, as it does
	// after "etcdutl snapshot restore".
	KeepRaftIndex bool
	// BumpRevision, if positive, is added to the restored revision, and all earlier revisions are
	// marked as compacted. It models etcdutl's --bump-revision with --mark-compacted.
	BumpRevision int64
}

// Restore kills all members, replaces their data with backup, and starts them
// again as voters.
func (c *Cluster) Restore(backup *Backup, opts RestoreOptions) {
	for _, m := range c.Members() {
		m.Kill()
	}
	c.replaceLogWithBackup(backup, opts)
	for _, m := range c.Members() {
		m.Start()
	}
}

// replaceLogWithBackup acquires the lock, starts a new log from backup, and
// moves all members to that log.
func (c *Cluster) replaceLogWithBackup(backup *Backup, opts RestoreOptions) {
	c.mu.Lock()
	defer c.mu.Unlock()

	index := backup.index
	if !opts.KeepRaftIndex {
		index = uint64(len(c.members)) + 1
	}

	// No write is lost only if the current history is a prefix of the backup's history. Comparing
	// revision numbers isn't enough, because an earlier restore may have caused them to be reused.
	history := c.log.fullHistory()
	if len(history) > len(backup.history) || !slices.Equal(history, backup.history[:len(history)]) {
		c.numRollbacks++
	} else if index < c.log.lastIndex() {
		c.numLogRollbacks++
	}

	if opts.NewIDs {
		c.clusterID++
	}
	var memberList []*pb.Member
	for _, m := range c.members {
		if opts.NewIDs {
			m.ID += 0x10000
		}
		memberList = append(memberList, m.memberListEntry(false))
	}
	slices.SortFunc(memberList, func(a, b *pb.Member) int { return int(a.ID) - int(b.ID) })

	restored := backup.store.cloneAt(backup.index)
	restored.states[0].members = memberList
	if opts.BumpRevision > 0 {
		restored.states[0].revision += opts.BumpRevision
		restored.states[0].compactRevision = restored.states[0].revision
	}
	c.log = newRaftLog(restored, index)
	c.log.history = backup.history

	now := time.Now()
	for _, id := range restored.states[0].leases {
		c.log.leaseExpiry[id] = now.Add(time.Minute)
	}
	for _, m := range c.members {
		m.resetToEndOfLog(c.log, now)
		m.firstSnapshotAt = time.Time{}
		m.isPartitioned = false
	}
}
