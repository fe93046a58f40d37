package simtest

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Cluster is a set of simulated etcd members that apply the same raft log.
// Its methods, and those of its members, are safe for concurrent use.
type Cluster struct {
	// Version is the etcd version of all members. Set it before the first RPC.
	Version string
	// BehindServiceMesh simulates an intermediate proxy that keeps client
	// connections open while the members behind it restart.
	BehindServiceMesh bool
	// MaxTxnOps is the members' --max-txn-ops. Set it before the first RPC.
	MaxTxnOps int
	// MaxResponseBytes models Parallax's gRPC receive limit: larger Range and Txn responses fail
	// with ResourceExhausted. The default is 8 MiB. Set it before the first RPC.
	MaxResponseBytes int
	// OnUnsafeTxn is called when Parallax sends a transaction that it must never
	// send. By default, it panics. Set it before the first RPC.
	OnUnsafeTxn func(error)

	// mu guards the cluster and all of its members, connections and stores.
	// Unexported methods require it to be held unless they acquire it
	// themselves.
	mu        sync.Mutex
	rng       *rand.Rand
	clusterID uint64
	log       *raftLog
	// members holds the members that are running or may be started again.
	members []*Member
	conns   []*Conn
	// appended is closed and replaced whenever an entry is appended, to wake up watch streams.
	appended chan struct{}
	// numMembersCreated is used to derive the ID, name and URLs of a new
	// member.
	numMembersCreated quorum.MemberID
	// numRollbacks counts the restores that lost a revision.
	numRollbacks int
	// numLogRollbacks counts the restores that lowered the raft index without losing a revision.
	numLogRollbacks int
}

// A raftLog is one history of the cluster. Restoring the cluster from a backup
// replaces it with a new raftLog.
type raftLog struct {
	// firstIndex is the raft index of entries[0].
	firstIndex uint64
	// entries[0] represents everything up to firstIndex, like a raft snapshot.
	entries []logEntry
	// correctStore is shared by all members that apply the log correctly.
	correctStore *store
	// faultyStores holds the stores of members that have an injected fault.
	faultyStores []*store

	// history records where the revisions restored from a backup came from: history[i] is the log
	// that created revision i+2 (an empty store is at revision 1). It lets a later restore tell
	// apart different writes that have the same revision number.
	history []*raftLog

	term   uint64
	leader *Member
	// electionAt is the earliest time of the next election while there is no
	// leader.
	electionAt time.Time
	// leaseExpiry maps the ID of each lease to the time at which it expires.
	leaseExpiry map[int64]time.Time
}

// A logEntry holds the metadata of a raft entry. The request is not retained,
// because it is applied to all stores when the entry is appended.
type logEntry struct {
	appendedAt time.Time
	term       uint64
}

// minRetainedEntries is the number of entries that survive a log truncation. A
// member that restarts further behind than the log reaches receives a snapshot.
const minRetainedEntries = 5000

// New returns a running cluster of n members. The seed determines the cluster's
// random behavior, such as delays and the outcome of elections.
func New(seed uint64, n int) *Cluster {
	c := &Cluster{
		Version:          "3.6.16",
		MaxTxnOps:        defaultMaxTxnOps,
		MaxResponseBytes: 8 << 20,
		OnUnsafeTxn:      func(err error) { panic(err) },
		rng:              rand.New(rand.NewPCG(seed, 1)),
		clusterID:        0xc1,
		appended:         make(chan struct{}),
	}
	var memberList []*pb.Member
	for range n {
		m := c.newMember()
		m.isUp = true
		m.isServing = true
		memberList = append(memberList, m.memberListEntry(false))
	}

	c.log = newRaftLog(newStore(memberList), 5)
	for _, m := range c.members {
		m.resetToEndOfLog(c.log, time.Now())
	}
	return c
}

// newRaftLog returns a log that begins at the given index with the state in s.
func newRaftLog(s *store, index uint64) *raftLog {
	const initialTerm = 2
	s.firstIndex = index
	return &raftLog{
		firstIndex:   index,
		entries:      []logEntry{{appendedAt: time.Now(), term: initialTerm}},
		correctStore: s,
		term:         initialTerm,
		leaseExpiry:  map[int64]time.Time{},
	}
}

func (l *raftLog) lastIndex() uint64 { return l.firstIndex + uint64(len(l.entries)) - 1 }

func (l *raftLog) entryAt(index uint64) *logEntry { return &l.entries[index-l.firstIndex] }

// Members returns the current members, including any that are down.
func (c *Cluster) Members() []*Member {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.members)
}

// URLs returns the client URLs of the current members.
func (c *Cluster) URLs() []string {
	var urls []string
	for _, m := range c.Members() {
		urls = append(urls, m.URL)
	}
	return urls
}

// appendEntry commits request, which is nil for an entry without effect, and
// returns its index. The entry is applied to every store immediately. Members
// lag by reading their store as of an earlier index.
func (c *Cluster) appendEntry(request any, now time.Time) uint64 {
	l := c.log
	l.entries = append(l.entries, logEntry{appendedAt: now, term: l.term})
	close(c.appended)
	c.appended = make(chan struct{})
	l.correctStore.apply(request)
	for _, s := range l.faultyStores {
		s.applyWithFault(request)
	}

	switch r := request.(type) {
	case *pb.LeaseGrantRequest:
		if l.correctStore.stateAt(l.lastIndex()).err == nil {
			l.leaseExpiry[r.GetID()] = now.Add(time.Duration(max(r.GetTTL(), minLeaseTTL)) * time.Second)
		}
	case *pb.LeaseRevokeRequest:
		delete(l.leaseExpiry, r.GetID())
	case *pb.CompactionRequest:
		c.discardCompactedRecords()
	}

	if len(l.entries) > 2*minRetainedEntries {
		c.truncateLog(now)
	}
	return l.lastIndex()
}

// truncateLog discards old entries that no running member still needs. A member
// that is down receives a snapshot if it needs them when it starts.
func (c *Cluster) truncateLog(now time.Time) {
	l := c.log
	newFirst := l.lastIndex() - minRetainedEntries
	for _, m := range c.members {
		m.advanceTo(now)
		if m.isUp && m.log == l && !m.awaitsFirstSnapshot() {
			newFirst = min(newFirst, m.actualAppliedIndex(), m.stateIndex())
		}
	}

	l.entries = slices.Clone(l.entries[newFirst-l.firstIndex:])
	l.firstIndex = newFirst
	for _, s := range c.activeStores() {
		s.discardStatesBefore(newFirst)
	}
}

// discardCompactedRecords frees the records that every member has compacted,
// even if it were to crash and lose its unflushed entries.
func (c *Cluster) discardCompactedRecords() {
	revision := c.log.correctStore.stateAt(c.log.lastIndex()).compactRevision
	for _, m := range c.members {
		if m.log == c.log && m.stateIndex() >= m.store.firstIndex {
			revision = min(revision, m.store.stateAt(m.flushedIndex(maxUnflushedEntries)).compactRevision)
		}
	}
	for _, s := range c.activeStores() {
		s.compact(revision)
	}
}

// activeStores returns the correct store and the faulty stores that are in use.
// It drops the faulty stores that no member uses.
func (c *Cluster) activeStores() []*store {
	l := c.log
	l.faultyStores = slices.DeleteFunc(l.faultyStores, func(s *store) bool {
		return !slices.ContainsFunc(c.members, func(m *Member) bool { return m.store == s })
	})
	return append([]*store{l.correctStore}, l.faultyStores...)
}

// runLeaderTasks elects a leader if necessary. If there is a leader, it then
// revokes expired leases and commits the entries with which starting members
// publish themselves.
func (c *Cluster) runLeaderTasks(now time.Time) {
	c.updateLeader(now)
	if c.log.leader == nil {
		return
	}
	c.revokeExpiredLeases(now)
	for _, m := range c.members {
		if m.needsToPublish(now) {
			m.publishIndex = c.appendEntry(nil, now)
		}
	}
}

// updateLeader deposes a leader that is no longer an active voter. After an
// election timeout of one to two seconds, a quorum elects a random new leader.
func (c *Cluster) updateLeader(now time.Time) {
	l := c.log
	if l.leader != nil && !c.isActiveVoter(l.leader) {
		l.leader = nil
		l.electionAt = now.Add(time.Second + time.Duration(c.rng.Int64N(int64(time.Second))))
	}
	if l.leader != nil || now.Before(l.electionAt) || !c.hasQuorum() {
		return
	}
	candidates := slices.DeleteFunc(slices.Clone(c.members), func(m *Member) bool { return !c.isActiveVoter(m) })
	l.leader = candidates[c.rng.IntN(len(candidates))]
	l.term++
	c.appendEntry(nil, now)
}

func (c *Cluster) revokeExpiredLeases(now time.Time) {
	var expired []int64
	for id, expiry := range c.log.leaseExpiry {
		if now.After(expiry) {
			expired = append(expired, id)
		}
	}
	slices.Sort(expired) // Map order would make the simulation nondeterministic.
	for _, id := range expired {
		c.appendEntry(&pb.LeaseRevokeRequest{ID: id}, now)
	}
}

// isActiveVoter reports whether m is a running voter that can communicate with
// its peers.
func (c *Cluster) isActiveVoter(m *Member) bool {
	return m.isUp && m.log == c.log && !m.isPartitioned && !m.isPaused() && c.isVoter(m.ID)
}

// memberList returns the member list as of the last committed entry.
func (c *Cluster) memberList() []*pb.Member {
	return c.log.correctStore.stateAt(c.log.lastIndex()).members
}

func (c *Cluster) isVoter(id quorum.MemberID) bool {
	return slices.ContainsFunc(c.memberList(), func(m *pb.Member) bool {
		return quorum.MemberID(m.ID) == id && !m.IsLearner
	})
}

// hasQuorum reports whether a majority of the voters are active.
func (c *Cluster) hasQuorum() bool {
	numVoters, numActive := 0, 0
	for _, m := range c.memberList() {
		if !m.IsLearner {
			numVoters++
		}
	}
	for _, m := range c.members {
		if c.isActiveVoter(m) {
			numActive++
		}
	}
	return 2*numActive > numVoters
}

// randomDelay returns a duration below limit. Most results are below limit/16,
// which gives the distribution a long tail.
func (c *Cluster) randomDelay(limit time.Duration) time.Duration {
	d := c.rng.Int64N(int64(limit))
	if c.rng.Uint32()%16 != 0 {
		d /= 16
	}
	return time.Duration(d)
}
