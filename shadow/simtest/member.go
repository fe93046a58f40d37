package simtest

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Member is a simulated etcd process with its data directory. Its methods are safe for concurrent
// use; Cluster.mu guards its mutable fields.
type Member struct {
	ID   quorum.MemberID
	Name string
	// URL is the member's client URL.
	URL     string
	peerURL string

	cluster *Cluster
	// log is the history that the member's data belongs to.
	log   *raftLog
	store *store

	// isUp is true if the process exists, even if it is paused.
	isUp bool
	// exited is closed when the process exits. Each start creates a new
	// channel, so the channel also identifies the process.
	exited chan struct{}
	// pauseEnded is nil unless the process is paused, and is closed when the
	// process resumes or is killed.
	pauseEnded chan struct{}

	// isPartitioned is true if the member cannot reach its peers.
	isPartitioned bool
	// isBlackholed is true if Parallax's RPCs to the member hang.
	isBlackholed bool
	// latency is added to every RPC.
	latency time.Duration
	// bytesPerSecond, if not zero, is the rate at which responses are sent.
	bytesPerSecond int
	// replicationLag is how long after its commit an entry reaches the member.
	replicationLag time.Duration
	// readErr, if not nil, is returned for every Range request and for every
	// transaction from Parallax.
	readErr error
	// forbiddenKeys lists the keys that Parallax has no permission to read.
	forbiddenKeys [][]byte
	// servesStaleReads is true if linearizable reads do not wait for the member
	// to catch up (etcd issue 20418).
	servesStaleReads bool
	// alarms is reported in the errors field of Status responses.
	alarms []string
	// crashKeys lists the keys that make the process exit when they are read.
	crashKeys [][]byte
	// exitDelay is how long the connections stay open after such a read.
	exitDelay time.Duration
	// firstSnapshotAt is when a new member receives its first snapshot. Until
	// then, its store is empty. It is zero once the member has data.
	firstSnapshotAt time.Time

	startedAt time.Time
	// publishIndex is the index of the entry that the member proposed after it
	// started, or zero if that entry has not been committed yet.
	publishIndex uint64
	// isServing is true once the member has applied the entry at publishIndex.
	// Until then, it accepts connections but serves no requests, so clients
	// never see the state that it started from. etcd's embed/serve.go waits in
	// this way in every version except etcd36Alpha.
	isServing bool

	// backendIndex is the last entry that was in the backend when the process
	// exited. After a restart, it can exceed the commit index that the member
	// knows of.
	backendIndex uint64
	// kvIndex is the last entry that the running process has applied to its
	// state.
	kvIndex uint64
	// reportedAppliedIndex is the raftAppliedIndex of Status responses.
	reportedAppliedIndex uint64
	// unreportedSnapshotIndex is the index of a snapshot that the member has
	// installed but that raftAppliedIndex does not reflect until the next entry
	// is applied. It is zero otherwise.
	unreportedSnapshotIndex uint64
	// lastSnapshotIndex is the index of the last installed snapshot. A restart
	// never takes the member back before it.
	lastSnapshotIndex uint64
	// pendingApplies schedules the entries that the member knows to be
	// committed but has not yet reported as applied.
	pendingApplies []applySchedule
	// nextCommitAt is when the member learns that the next entry is committed,
	// or zero if that time has not been chosen yet.
	nextCommitAt time.Time
	// earliestCommitAt is a lower bound for nextCommitAt. It is normally the
	// time at which the member learned of the previous entry.
	earliestCommitAt time.Time
}

// An applySchedule holds the times at which a member applies one entry.
type applySchedule struct {
	// stateChangesAt is when reads begin to see the entry.
	stateChangesAt time.Time
	// reportedAt is when the reported applied index begins to include it.
	reportedAt time.Time
}

const (
	// etcd36Alpha is the only etcd version whose members serve requests five
	// seconds after they start, no matter what: from the state in their
	// backend, without a quorum, or as learners that are still empty (etcd
	// issue 16666).
	etcd36Alpha = "3.6.0-alpha.0"

	// snapshotCatchUpEntries is how many entries a member may miss during a
	// partition and still catch up without a snapshot.
	snapshotCatchUpEntries = 100

	// maxUnflushedEntries is how many applied entries may be missing from a
	// member's backend when it crashes.
	maxUnflushedEntries = 20
)

// newMember adds a member that is not running to c.members.
func (c *Cluster) newMember() *Member {
	c.numMembersCreated++
	n := c.numMembersCreated
	m := &Member{
		ID:      0x1000 + n,
		Name:    fmt.Sprintf("m%d", n),
		URL:     fmt.Sprintf("http://m%d.test:2379", n),
		peerURL: fmt.Sprintf("http://m%d.test:2380", n),
		cluster: c,
		log:     c.log,
		exited:  make(chan struct{}),
	}
	c.members = append(c.members, m)
	return m
}

func (m *Member) memberListEntry(isLearner bool) *pb.Member {
	return &pb.Member{
		ID: uint64(m.ID), Name: m.Name, PeerURLs: []string{m.peerURL}, ClientURLs: []string{m.URL},
		IsLearner: isLearner,
	}
}

// resetToEndOfLog gives the member the correct state of l, with every entry
// applied.
func (m *Member) resetToEndOfLog(l *raftLog, now time.Time) {
	m.log = l
	m.store = l.correctStore
	m.backendIndex = l.lastIndex()
	m.kvIndex = l.lastIndex()
	m.reportedAppliedIndex = l.lastIndex()
	m.unreportedSnapshotIndex = 0
	m.lastSnapshotIndex = 0
	m.pendingApplies = nil
	m.delayCommitsUntil(now)
}

// delayCommitsUntil keeps the member from learning of further entries before t.
func (m *Member) delayCommitsUntil(t time.Time) {
	m.nextCommitAt = time.Time{}
	m.earliestCommitAt = t
}

func (m *Member) isPaused() bool { return m.pauseEnded != nil }

func (m *Member) awaitsFirstSnapshot() bool { return !m.firstSnapshotAt.IsZero() }

// commitIndex returns the highest index that the member knows to be committed.
func (m *Member) commitIndex() uint64 { return m.actualAppliedIndex() + uint64(len(m.pendingApplies)) }

// actualAppliedIndex returns the reported applied index, corrected for a
// snapshot that it does not reflect yet.
func (m *Member) actualAppliedIndex() uint64 {
	return max(m.reportedAppliedIndex, m.unreportedSnapshotIndex)
}

// stateIndex returns the index of the last entry that reads from the member
// see.
func (m *Member) stateIndex() uint64 {
	return max(m.backendIndex, m.kvIndex, m.unreportedSnapshotIndex)
}

// currentState returns the state that reads from the member see.
func (m *Member) currentState() *appliedState { return m.store.stateAt(m.stateIndex()) }

// advanceTo performs all replication and apply work that the member would have
// done by now. The simulation has no background goroutines for this, so it must
// be called before the member's state is used.
func (m *Member) advanceTo(now time.Time) {
	if !m.isUp || m.isPaused() {
		return
	}
	if m.cluster.Version == etcd36Alpha && now.Sub(m.startedAt) > 5*time.Second {
		m.isServing = true
	}
	if m.awaitsFirstSnapshot() {
		if now.Before(m.firstSnapshotAt) || m.isPartitioned || m.isRemoved() {
			return
		}
		m.firstSnapshotAt = time.Time{}
		m.installSnapshot(now)
	}

	m.receiveCommits(now)
	m.applyPending(now)
	if m.publishIndex > m.unreportedSnapshotIndex && m.kvIndex >= m.publishIndex {
		m.isServing = true
	}
}

// receiveCommits schedules the entries that have reached the member by now.
func (m *Member) receiveCommits(now time.Time) {
	c := m.cluster
	for !m.isPartitioned && m.commitIndex() < m.log.lastIndex() && !m.isRemovedAt(m.commitIndex()) {
		if m.nextCommitAt.IsZero() {
			arrival := m.log.entryAt(m.commitIndex() + 1).appendedAt.Add(m.replicationLag)
			m.nextCommitAt = maxTime(arrival, m.earliestCommitAt)
			if m.log.leader != m {
				m.nextCommitAt = m.nextCommitAt.Add(100*time.Microsecond + c.randomDelay(8*time.Millisecond))
			}
		}
		if m.nextCommitAt.After(now) {
			return
		}

		stateChangesAt := m.nextCommitAt.Add(c.randomDelay(500 * time.Microsecond))
		if n := len(m.pendingApplies); n > 0 {
			stateChangesAt = maxTime(stateChangesAt, m.pendingApplies[n-1].reportedAt)
		}
		m.pendingApplies = append(m.pendingApplies, applySchedule{
			stateChangesAt: stateChangesAt,
			reportedAt:     stateChangesAt.Add(c.randomDelay(500 * time.Microsecond)),
		})
		m.delayCommitsUntil(m.nextCommitAt)
	}
}

// applyPending applies the scheduled entries that are due by now.
func (m *Member) applyPending(now time.Time) {
	applied := m.actualAppliedIndex()
	numReported := 0
	for i, schedule := range m.pendingApplies {
		if schedule.stateChangesAt.After(now) {
			break
		}
		m.kvIndex = applied + uint64(i) + 1
		if !schedule.reportedAt.After(now) {
			numReported = i + 1
		}
	}
	if numReported > 0 {
		m.reportedAppliedIndex = applied + uint64(numReported)
		m.unreportedSnapshotIndex = 0
		m.pendingApplies = m.pendingApplies[numReported:]
	}
}

func maxTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// needsToPublish reports whether the member is starting and can now propose the
// entry that it must apply before it serves requests. It proposes the entry as
// soon as it knows the leader. It does so again if the entry arrived as part of
// a snapshot, because the member then never sees it being applied.
func (m *Member) needsToPublish(now time.Time) bool {
	if m.isServing || !m.isUp || m.isPaused() || m.awaitsFirstSnapshot() {
		return false
	}
	return !now.Before(m.earliestCommitAt) && m.publishIndex <= m.unreportedSnapshotIndex && m.canPropose()
}

// checkApplied reports whether the member has applied the entry at index. If it
// has not, retryAt is the next time at which it may have made progress.
func (m *Member) checkApplied(index uint64, now time.Time) (retryAt time.Time, isApplied bool) {
	m.advanceTo(now)
	applied := m.actualAppliedIndex()
	switch {
	case m.kvIndex >= index || applied >= index:
		return now, true
	case m.commitIndex() >= index:
		return m.pendingApplies[index-applied-1].stateChangesAt, false
	case m.nextCommitAt.After(now):
		return m.nextCommitAt, false
	}
	return now.Add(10 * time.Millisecond), false
}

// installSnapshot gives the member the latest correct state. As in etcd, the
// reported applied index does not reflect it until the next entry is applied.
func (m *Member) installSnapshot(now time.Time) {
	index := m.log.lastIndex()
	m.store = m.log.correctStore
	m.kvIndex = index
	m.unreportedSnapshotIndex = index
	m.lastSnapshotIndex = index
	m.pendingApplies = nil
	m.delayCommitsUntil(now)
}

// withCurrentState acquires the cluster's lock, brings the cluster and the
// member up to the current time, and calls f.
func (m *Member) withCurrentState(f func(now time.Time)) {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()
	now := time.Now()
	m.cluster.runLeaderTasks(now)
	m.advanceTo(now)
	f(now)
}

// flushedIndex returns the last index in the member's backend, assuming that up
// to numUnflushed applied entries have not been written to it.
func (m *Member) flushedIndex(numUnflushed int) uint64 {
	return max(m.store.firstIndex, m.lastSnapshotIndex, subtractOrZero(m.stateIndex(), numUnflushed))
}

func subtractOrZero(index uint64, n int) uint64 { return index - min(index, uint64(n)) }

// Kill terminates the process. A random number of recently applied entries are
// missing from its backend, and are applied again after the next start.
func (m *Member) Kill() {
	m.withCurrentState(func(now time.Time) {
		if !m.isUp {
			return
		}
		m.isUp = false
		m.backendIndex = m.flushedIndex(m.cluster.rng.IntN(maxUnflushedEntries + 1))
		close(m.exited)
		if m.isPaused() {
			close(m.pauseEnded)
			m.pauseEnded = nil
		}
		m.cluster.runLeaderTasks(now)
		m.cluster.breakConnections(m)
	})
}

// Start starts the process again. It does nothing if the member is up or has
// been removed: a removed etcd member exits before it serves any request.
func (m *Member) Start() {
	m.withCurrentState(func(now time.Time) {
		if m.isUp || !slices.Contains(m.cluster.members, m) || m.isRemoved() {
			return
		}

		m.isUp = true
		m.exited = make(chan struct{})
		m.startedAt = now
		m.publishIndex = 0
		m.isServing = false

		if m.log != m.cluster.log || m.backendIndex < m.log.firstIndex {
			// The log no longer has the entries that the member needs.
			m.log = m.cluster.log
			m.backendIndex = m.log.firstIndex
			m.installSnapshot(now)
		} else {
			m.scheduleLogReplay(now)
		}
		// The leader's first message takes a while to arrive.
		m.delayCommitsUntil(now.Add(m.cluster.randomDelay(time.Second)))
	})
}

// scheduleLogReplay makes a restarted member replay its log from an earlier snapshot. Its initial
// commit index is roughly what it was before the restart, and may be lower than the last index in
// its backend (etcd issue 20426).
func (m *Member) scheduleLogReplay(now time.Time) {
	const maxCommitIndexLoss, maxReplayedEntries = 40, 300
	rng := m.cluster.rng
	floor := max(m.log.firstIndex, m.lastSnapshotIndex)
	commitIndex := max(floor, subtractOrZero(m.backendIndex, rng.IntN(maxCommitIndexLoss)))
	m.reportedAppliedIndex = max(floor, subtractOrZero(commitIndex, rng.IntN(maxReplayedEntries)))
	m.kvIndex = m.reportedAppliedIndex
	m.unreportedSnapshotIndex = 0

	m.pendingApplies = nil
	at := now
	for range commitIndex - m.reportedAppliedIndex {
		at = at.Add(20 * time.Microsecond)
		m.pendingApplies = append(m.pendingApplies, applySchedule{stateChangesAt: at, reportedAt: at})
	}
}

// SetPaused suspends or resumes the process, like SIGSTOP and SIGCONT.
func (m *Member) SetPaused(paused bool) {
	m.withCurrentState(func(now time.Time) {
		switch {
		case paused && m.isUp && !m.isPaused():
			m.pauseEnded = make(chan struct{})
		case !paused && m.isPaused():
			close(m.pauseEnded)
			m.pauseEnded = nil
			m.earliestCommitAt = now
		}
	})
}

// SetPartitioned disconnects the member from its peers or reconnects it.
// Clients can still reach a partitioned member. A member that has missed many
// entries receives a snapshot when the partition ends.
func (m *Member) SetPartitioned(partitioned bool) {
	m.withCurrentState(func(now time.Time) {
		m.isPartitioned = partitioned
		m.delayCommitsUntil(maxTime(m.earliestCommitAt, now))
		if partitioned || !m.isUp || m.log != m.cluster.log {
			return
		}
		if m.log.lastIndex()-m.commitIndex() > snapshotCatchUpEntries && !m.isRemoved() {
			m.installSnapshot(now)
		}
	})
}

// SetBlackholed sets whether RPCs to the member hang on the connections made
// with [Cluster.Connect]. Peers and other clients are not affected.
func (m *Member) SetBlackholed(blackholed bool) {
	m.withCurrentState(func(time.Time) { m.isBlackholed = blackholed })
}

// DropConnections breaks all client connections to the member.
func (m *Member) DropConnections() {
	m.withCurrentState(func(time.Time) { m.cluster.breakConnections(m) })
}

// SetLatency adds d to the round-trip time of every RPC to the member, replacing any earlier
// setting. It does not affect replication; see [Member.SetReplicationLag].
func (m *Member) SetLatency(d time.Duration) {
	m.withCurrentState(func(time.Time) { m.latency = d })
}

// SetBandwidth delays each response by the time that it takes to send at the
// given rate. Zero removes the limit.
func (m *Member) SetBandwidth(bytesPerSecond int) {
	m.withCurrentState(func(time.Time) { m.bytesPerSecond = bytesPerSecond })
}

// SetReplicationLag makes each committed entry reach the member d later.
func (m *Member) SetReplicationLag(d time.Duration) {
	m.withCurrentState(func(time.Time) { m.replicationLag = d })
}

// FailReads makes every Range request to the member, and every transaction from
// Parallax, fail with err. A nil err restores normal behavior.
func (m *Member) FailReads(err error) {
	m.withCurrentState(func(time.Time) { m.readErr = err })
}

// CrashOnRead makes the member exit when it reads one of keys, as etcd does
// when its index refers to a record that is missing from the backend. Calling
// it without keys restores normal behavior.
func (m *Member) CrashOnRead(keys ...[]byte) {
	m.withCurrentState(func(time.Time) { m.crashKeys = keys })
}

// SetExitDelay makes a member that crashes on a read stop responding at once, but close its
// connections only after d. Linux frees the memory of a process before it closes the sockets, which
// takes longer the larger the member is. The default is zero.
func (m *Member) SetExitDelay(d time.Duration) {
	m.withCurrentState(func(time.Time) { m.exitDelay = d })
}

// crash ends the process after a fatal read. It acquires the cluster's lock.
func (m *Member) crash() {
	var (
		delay  time.Duration
		exited chan struct{}
	)
	m.withCurrentState(func(time.Time) { delay, exited = m.exitDelay, m.exited })
	if delay == 0 {
		m.Kill()
		return
	}

	// From the outside, a process that is exiting looks like a paused process.
	m.SetPaused(true)
	go func() {
		select {
		case <-time.After(delay):
			m.Kill()
		case <-exited:
		}
	}()
}

// SetStaleReads sets whether the member serves linearizable reads from its
// current state without catching up, as happened briefly in etcd issue 20418.
func (m *Member) SetStaleReads(stale bool) {
	m.withCurrentState(func(time.Time) { m.servesStaleReads = stale })
}

// SetAlarms sets the alarms that the member reports, in the format of the
// errors field of a Status response.
func (m *Member) SetAlarms(alarms ...string) {
	m.withCurrentState(func(time.Time) { m.alarms = alarms })
}

// IsRunning reports whether the process is up and is not paused.
func (m *Member) IsRunning() bool {
	var isRunning bool
	m.withCurrentState(func(time.Time) { isRunning = m.isUp && !m.isPaused() })
	return isRunning
}

// isRemovedAt reports whether the member is absent from the member list as of
// the given index. Its peers send it no later entries and accept no proposals
// from it.
func (m *Member) isRemovedAt(index uint64) bool {
	memberList := m.log.correctStore.stateAt(index).members
	return !slices.ContainsFunc(memberList, func(entry *pb.Member) bool { return quorum.MemberID(entry.ID) == m.ID })
}

// isRemoved reports whether the member's removal has been committed.
func (m *Member) isRemoved() bool { return m.isRemovedAt(m.log.lastIndex()) }

// knownLeaderID returns the ID of the leader that the member follows, or zero.
func (m *Member) knownLeaderID() quorum.MemberID {
	if m.log.leader == nil || m.isPartitioned || m.isRemoved() {
		return 0
	}
	return m.log.leader.ID
}

// canPropose reports whether the member can reach a leader with a quorum, as
// proposals and linearizable reads require.
func (m *Member) canPropose() bool {
	return m.knownLeaderID() != 0 && m.cluster.hasQuorum() && m.log == m.cluster.log
}

// isLearner reports whether the member is a learner in its own member list.
func (m *Member) isLearner() bool {
	return slices.ContainsFunc(m.currentState().members, func(entry *pb.Member) bool {
		return quorum.MemberID(entry.ID) == m.ID && entry.IsLearner
	})
}
