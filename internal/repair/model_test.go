package repair

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A clusterModel is a small model of an etcd cluster and its hosts. Members are
// added, removed, started and promoted under the same conditions as in etcd,
// and a member that is far behind receives a snapshot from the leader.
type clusterModel struct {
	rng *rand.Rand
	now time.Time

	// hosts holds one host for each peer URL.
	hosts      []*modelHost
	memberList []*memberEntry
	// leader is zero if there is no leader.
	leader ID
	// lastID is the member ID that was assigned most recently.
	lastID ID
	// numStarts counts process starts, to give each a distinct start time.
	numStarts int

	// logLen is the number of writes in the raft log.
	logLen int
	// numForeignWrites is the number of writes to rebootstrapped members. They
	// are numbered downward from maxWrites, to keep them apart from the log.
	numForeignWrites int
	// acknowledged holds all writes that were acknowledged to clients.
	acknowledged writeSet
	// mustSurvive holds the writes that a quorum of members once had. Every
	// member must have them when the repair is complete.
	mustSurvive writeSet

	corruptAlarm bool
	// hasKubernetesData is true if the cluster stores a Kubernetes control plane.
	hasKubernetesData  bool
	controllersStopped bool
	// apiServerCacheIsStale is true if a member has been removed since every
	// kube-apiserver last restarted.
	apiServerCacheIsStale bool
	// initialCorruptCheck models the etcd flag, set by kubeadm, that prevents a
	// member from starting if its data differs from a running member's.
	initialCorruptCheck bool
	// numLearnersToCorrupt is how many more learners lose a write to a faulty
	// disk when they catch up.
	numLearnersToCorrupt int

	// transfers lists the snapshot transfers that a member still remembers.
	transfers []quorum.SnapshotTransfer
	// partlyForgotten lists the transfers whose sender or receiver has exited
	// since.
	partlyForgotten []quorum.SnapshotTransfer

	// skipPromotionCheck promotes learners without comparing their keys.
	skipPromotionCheck bool
	// hideTransfers withholds all snapshot transfers from the planner.
	hideTransfers bool
	// isUndisturbed disables lag, timeouts, crashes and operator mistakes.
	isUndisturbed bool
}

// A memberEntry is an entry in the model's member list.
type memberEntry struct {
	id         ID
	hostIndex  int
	hasStarted bool
	isLearner  bool
}

// A modelHost is a host that runs at most one etcd process.
type modelHost struct {
	// data is DATA_DIR/member, or nil if that does not exist.
	data *dataDir
	// movedAside holds the DATA_DIR/member.ID directories of stopped members.
	movedAside []*dataDir
	// latestCopy is the DATA_DIR/copy.ID directory made before the last start.
	latestCopy *dataDir
	// backedUp holds the writes in all snapshot files and directory copies.
	backedUp writeSet

	isRunning bool
	// isServing is true if etcd responds to clients, which it does once it has
	// seen a leader since it started.
	isServing bool
	// autoStart is true if the service manager starts etcd by itself.
	autoStart bool
	// crashLoops is true if etcd crashes and restarts repeatedly.
	crashLoops bool
	// configChanged is true if the manifest contains temporary changes.
	configChanged bool
	startTime     time.Time
}

// A dataDir is the content of a member's data directory.
type dataDir struct {
	memberID ID
	// writes holds the writes that are in the database.
	writes writeSet
	// logLen is the number of raft log entries that the member has applied.
	logLen int
	// isRebootstrapped is true if the data belongs to a new single-member
	// cluster.
	isRebootstrapped bool
	// failsToStart is true if etcd exits whenever it starts with this data.
	failsToStart bool
}

// A writeSet is a bit set of writes, which are identified by their position in
// the log.
type writeSet [8]uint64

// maxWrites is the capacity of a writeSet.
const maxWrites = 8 * 64

func (w *writeSet) add(n int)          { w[n/64] |= 1 << (n % 64) }
func (w *writeSet) remove(n int)       { w[n/64] &^= 1 << (n % 64) }
func (w writeSet) contains(n int) bool { return w[n/64]>>(n%64)&1 == 1 }
func (w writeSet) isEmpty() bool       { return w == writeSet{} }

func (w writeSet) union(other writeSet) writeSet {
	for i := range w {
		w[i] |= other[i]
	}
	return w
}

func (w writeSet) difference(other writeSet) writeSet {
	for i := range w {
		w[i] &^= other[i]
	}
	return w
}

// truncate returns the writes in w whose log position is less than n.
func (w writeSet) truncate(n int) writeSet {
	for i := range w {
		if bitsToKeep := n - i*64; bitsToKeep < 64 {
			w[i] &= 1<<max(bitsToKeep, 0) - 1
		}
	}
	return w
}

func (w writeSet) count() int {
	n := 0
	for _, word := range w {
		n += bits.OnesCount64(word)
	}
	return n
}

const (
	// snapshotCatchUpEntries is how far a member may be behind and still catch
	// up from the leader's log instead of from a snapshot.
	snapshotCatchUpEntries = 5
	// numInitialWrites is the number of writes in a new clusterModel.
	numInitialWrites = 20
)

func newClusterModel(seed uint64, numMembers int) *clusterModel {
	c := &clusterModel{rng: rand.New(rand.NewPCG(seed, 0)), lastID: 0x10}
	for i := range numMembers {
		c.lastID++
		c.hosts = append(c.hosts, &modelHost{
			data: &dataDir{memberID: c.lastID}, isRunning: true, autoStart: true, startTime: time.Unix(1, 0),
		})
		c.memberList = append(c.memberList, &memberEntry{id: c.lastID, hostIndex: i, hasStarted: true})
	}
	c.electAndReplicate()
	c.acceptWrites(numInitialWrites)
	return c
}

// oneIn returns true with probability 1/n.
func (c *clusterModel) oneIn(n int) bool { return c.rng.IntN(n) == 0 }

// isDisturbedOneIn returns true with probability 1/n, unless disturbances are
// disabled.
func (c *clusterModel) isDisturbedOneIn(n int) bool { return !c.isUndisturbed && c.oneIn(n) }

// runningData returns the data of the given member if the member is running and
// is in the member list, and nil otherwise.
func (c *clusterModel) runningData(id ID) *dataDir {
	for _, e := range c.memberList {
		h := c.hosts[e.hostIndex]
		if e.id == id && h.isRunning && h.data.memberID == id && !h.data.isRebootstrapped {
			return h.data
		}
	}
	return nil
}

// findEntry returns the member list entry with the given ID, or nil.
func (c *clusterModel) findEntry(id ID) *memberEntry {
	if i := slices.IndexFunc(c.memberList, func(e *memberEntry) bool { return e.id == id }); i >= 0 {
		return c.memberList[i]
	}
	return nil
}

// voters returns all voters in the member list, and the running voters.
func (c *clusterModel) voters() (all, running []*memberEntry) {
	for _, e := range c.memberList {
		if e.isLearner {
			continue
		}
		all = append(all, e)
		if c.runningData(e.id) != nil {
			running = append(running, e)
		}
	}
	return all, running
}

// electAndReplicate elects a random voter with a complete log if a quorum is
// running and has no leader, and then brings all running members up to date.
func (c *clusterModel) electAndReplicate() {
	all, running := c.voters()
	if !quorum.IsMajority(len(running), len(all)) {
		c.leader = 0
		return
	}
	candidates := slices.DeleteFunc(running, func(e *memberEntry) bool { return c.runningData(e.id).logLen < c.logLen })
	if len(candidates) == 0 {
		panic("a quorum is missing acknowledged writes")
	}
	if !slices.ContainsFunc(candidates, func(e *memberEntry) bool { return e.id == c.leader }) {
		c.leader = candidates[c.rng.IntN(len(candidates))].id
	}

	leader := c.runningData(c.leader)
	for _, e := range c.memberList {
		follower := c.runningData(e.id)
		if follower == nil {
			continue
		}
		c.hosts[e.hostIndex].isServing = true
		if follower.logLen == c.logLen {
			continue
		}

		if follower.logLen+snapshotCatchUpEntries < c.logLen {
			follower.writes = leader.writes
			c.transfers = append(c.transfers,
				quorum.SnapshotTransfer{From: leader.memberID, To: follower.memberID})
		} else {
			for n := follower.logLen; n < c.logLen; n++ {
				follower.writes.add(n)
			}
		}
		follower.logLen = c.logLen

		// The disk that caused the original corruption may still be faulty.
		if e.isLearner && c.numLearnersToCorrupt > 0 {
			c.numLearnersToCorrupt--
			follower.writes.remove(c.rng.IntN(numInitialWrites))
		}
	}
}

// acceptWrites simulates up to n client writes to the cluster and to every
// running rebootstrapped member.
func (c *clusterModel) acceptWrites(n int) {
	for range n {
		if c.logLen+c.numForeignWrites >= maxWrites {
			return
		}
		for _, h := range c.hosts {
			if h.isRunning && h.data.isRebootstrapped {
				c.numForeignWrites++
				c.acknowledged.add(maxWrites - c.numForeignWrites)
				h.data.writes.add(maxWrites - c.numForeignWrites)
			}
		}
		if c.leader == 0 || c.corruptAlarm {
			return
		}

		c.acknowledged.add(c.logLen)
		c.mustSurvive.add(c.logLen)
		for _, e := range c.memberList {
			if data := c.runningData(e.id); data != nil {
				data.writes.add(c.logLen)
				data.logLen = c.logLen + 1
			}
		}
		c.logLen++
	}
}

// startEtcd tries to start etcd on h with the data that is there. The start
// fails if the member has been removed or fails the initial corruption check.
func (c *clusterModel) startEtcd(h *modelHost) {
	if h.data == nil || h.isRunning || h.data.failsToStart {
		return
	}
	if !h.data.isRebootstrapped && (c.findEntry(h.data.memberID) == nil || c.failsCorruptCheck(h.data)) {
		return
	}
	h.isRunning = true
	h.isServing = false
	c.numStarts++
	h.startTime = time.Unix(int64(c.numStarts)*60, 0)
	c.electAndReplicate()
}

// failsCorruptCheck reports whether the initial corruption check is enabled and
// data differs from that of a running member.
func (c *clusterModel) failsCorruptCheck(data *dataDir) bool {
	if !c.initialCorruptCheck {
		return false
	}
	for _, e := range c.memberList {
		if other := c.runningData(e.id); other != nil && !agreeOnCommonLog(data, other) {
			return true
		}
	}
	return false
}

// agreeOnCommonLog reports whether a and b have the same writes from the part
// of the log that both have applied.
func agreeOnCommonLog(a, b *dataDir) bool {
	n := min(a.logLen, b.logLen)
	return a.writes.truncate(n) == b.writes.truncate(n)
}

// stopEtcd ends the etcd process on h. Only the processes of the sender and the
// receiver remember a snapshot transfer, so it is forgotten on the second exit.
func (c *clusterModel) stopEtcd(h *modelHost) {
	if h.isRunning && h.data != nil {
		id := h.data.memberID
		c.transfers = slices.DeleteFunc(c.transfers, func(t quorum.SnapshotTransfer) bool {
			if t.From != id && t.To != id {
				return false
			}
			isSecondExit := slices.Contains(c.partlyForgotten, t)
			c.partlyForgotten = append(c.partlyForgotten, t)
			return isSecondExit
		})
	}
	h.isRunning = false
	c.electAndReplicate()
}

func hostPeerURL(hostIndex int) string { return fmt.Sprintf("https://10.0.0.%d:2380", hostIndex+1) }

func hostMemberName(hostIndex int) string { return fmt.Sprintf("e%d", hostIndex+1) }

// observeState returns the state that a run would observe. A short
// run may miss a divergence. Occasionally, a running member does not respond in
// time or is behind.
func (c *clusterModel) observeState(isShortRun bool) ClusterState {
	state := ClusterState{
		Now:             c.now,
		CorruptAlarm:    c.corruptAlarm,
		ScanComplete:    !isShortRun,
		MonitorComplete: !isShortRun,
		// etcd forgets snapshot transfers, so one can never be ruled out.
		QuorumCaveat:      "snapshot history is unknown",
		HasKubernetesData: c.hasKubernetesData,
	}
	if !c.hideTransfers {
		state.RaftSnapshotTransfers = slices.Clone(c.transfers)
	}
	unresponsiveHost, laggingHost := -1, -1
	if c.isDisturbedOneIn(8) {
		unresponsiveHost = c.rng.IntN(len(c.hosts))
	}
	if c.isDisturbedOneIn(8) {
		laggingHost = c.rng.IntN(len(c.hosts))
	}

	var readable []*dataDir
	for _, e := range c.memberList {
		m := Member{ID: e.id, PeerURL: hostPeerURL(e.hostIndex), IsLearner: e.isLearner, IsLeader: e.id == c.leader}
		if e.hasStarted {
			m.Name = hostMemberName(e.hostIndex)
		}
		h := c.hosts[e.hostIndex]
		data := c.runningData(e.id)
		switch {
		case data == nil || e.hostIndex == unresponsiveHost:
			// The member appears to be down.
		case !h.isServing:
			m.AwaitingLeader = true
		default:
			m.Reachable = true
			m.StartTime = h.startTime
			m.OutOfSync = c.leader == 0 || e.hostIndex == laggingHost && !m.IsLeader
			readable = append(readable, data)
		}
		state.Members = append(state.Members, m)
	}

	for i, h := range c.hosts {
		if h.isRunning && h.data.isRebootstrapped && i != unresponsiveHost {
			state.Rebootstrapped = append(state.Rebootstrapped,
				Member{ID: h.data.memberID, Name: hostMemberName(i), PeerURL: hostPeerURL(i)})
		}
	}
	state.Divergences = c.findDivergences(readable, isShortRun)
	return state
}

// findDivergences returns one divergence for each distinct set of members that
// has a write which the others are missing. A short run misses each of them
// with probability 1/2.
func (c *clusterModel) findDivergences(readable []*dataDir, isShortRun bool) []Divergence {
	if !slices.ContainsFunc(readable, func(data *dataDir) bool { return data.writes != readable[0].writes }) {
		return nil
	}

	var divergences []Divergence
	seenHolders := map[writeSet]bool{}
	for n := range c.logLen {
		var holders, others []ID
		var holderSet writeSet // used as a bit set of member IDs
		for _, data := range readable {
			switch {
			case n >= data.logLen:
				// The member has not applied this write yet.
			case data.writes.contains(n):
				holders = append(holders, data.memberID)
				holderSet.add(int(data.memberID))
			default:
				others = append(others, data.memberID)
			}
		}
		if holders == nil || others == nil || seenHolders[holderSet] {
			continue
		}
		seenHolders[holderSet] = true
		if isShortRun && c.oneIn(2) {
			continue
		}
		divergences = append(divergences, divergenceOfWrite(n, holders, others))
	}
	return divergences
}

// divergenceOfWrite returns the divergence that results if holders have write n
// and others do not. Even writes create a key. Odd writes update one, so that
// the others have a different value.
func divergenceOfWrite(n int, holders, others []ID) Divergence {
	d := Divergence{
		Subject: fmt.Sprint("write ", n), AgreeingGroups: [][]ID{holders, others}, ValueHashes: map[ID]string{},
	}
	for _, id := range holders {
		d.ValueHashes[id] = "written"
	}
	if n%2 == 1 {
		for _, id := range others {
			d.ValueHashes[id] = "different"
		}
	}
	return d
}

// A printedCommand is the command of a step, together with what the planner
// knew when it printed the command.
type printedCommand struct {
	Step
	// hostIndex is the host of the step's member, or -1 if there is none.
	hostIndex int
	// predecessors lists the earlier members at the same peer URL.
	predecessors []ID
}

// intendedHost returns the index of the host on which the command should run.
// A command that concerns no particular host runs on the first one.
func (p printedCommand) intendedHost() int { return max(p.hostIndex, 0) }

// runCommand runs cmd on the given host. Like the real commands, it first
// checks that the host has the data of the right member.
func (c *clusterModel) runCommand(cmd printedCommand, hostIndex int) {
	h := c.hosts[hostIndex]
	switch cmd.Action {
	case ActionStop:
		if h.hasDataOf(cmd.Member) && (cmd.AllowsQuorumLoss || c.hasQuorumWithout(cmd.Member)) {
			h.moveDataAside()
			h.autoStart = false
			c.stopEtcd(h)
		}
	case ActionStart:
		c.runStartCommand(cmd, h)
	case ActionStartLearner:
		c.runStartLearnerCommand(cmd, h)
	case ActionRemove:
		c.removeMember(cmd.Member)
	case ActionAddLearner:
		c.addLearner(cmd.hostIndex)
	case ActionPromoteLearner:
		c.checkAndPromote(cmd.Member)
	case ActionMoveLeader:
		if c.leader != 0 && c.runningData(cmd.Member) != nil && !c.findEntry(cmd.Member).isLearner {
			c.leader = cmd.Member
		}
	case ActionDisarmAlarm:
		c.corruptAlarm = false
	}
}

// hasQuorumWithout reports whether the running voters other than the given
// member are a quorum.
func (c *clusterModel) hasQuorumWithout(id ID) bool {
	all, running := c.voters()
	others := slices.DeleteFunc(running, func(e *memberEntry) bool { return e.id == id })
	return quorum.IsMajority(len(others), len(all))
}

func (h *modelHost) hasDataOf(id ID) bool { return h.data != nil && h.data.memberID == id }

func (h *modelHost) moveDataAside() {
	h.movedAside = append(h.movedAside, h.data)
	h.data = nil
}

// moveDataBack restores the first matching directory that was moved aside,
// unless the host has a data directory. It reports whether it did.
func (h *modelHost) moveDataBack(match func(*dataDir) bool) bool {
	i := slices.IndexFunc(h.movedAside, match)
	if h.data != nil || i < 0 {
		return false
	}
	h.data = h.movedAside[i]
	h.movedAside = slices.Delete(h.movedAside, i, i+1)
	return true
}

// runStartCommand copies the member's data directory and starts the member.
func (c *clusterModel) runStartCommand(cmd printedCommand, h *modelHost) {
	if cmd.SkipCorruptCheck {
		h.moveDataBack(func(data *dataDir) bool { return data.memberID == cmd.Member && !data.isRebootstrapped })
	}
	if !h.hasDataOf(cmd.Member) {
		return
	}
	h.autoStart = true
	h.backedUp = h.backedUp.union(h.data.writes)
	if !h.isRunning {
		dataCopy := *h.data
		h.latestCopy = &dataCopy
	}

	wasEnabled := c.initialCorruptCheck
	c.initialCorruptCheck = wasEnabled && !cmd.SkipCorruptCheck
	c.startEtcd(h)
	c.initialCorruptCheck = wasEnabled
}

// runStartLearnerCommand moves a predecessor's data aside and starts the
// learner with an empty data directory.
func (c *clusterModel) runStartLearnerCommand(cmd printedCommand, h *modelHost) {
	if h.isRunning {
		return
	}
	if h.data != nil && slices.Contains(cmd.predecessors, h.data.memberID) {
		h.moveDataAside()
	}
	isOwnData := func(data *dataDir) bool { return data.memberID == cmd.Member }
	if h.data != nil && !isOwnData(h.data) || slices.ContainsFunc(h.movedAside, isOwnData) {
		return
	}

	e := c.findEntry(cmd.Member)
	if h.data == nil {
		// etcd exits if its peer URL is not the one in the member list.
		if e == nil || c.hosts[e.hostIndex] != h {
			return
		}
		if e.hasStarted {
			panic("a member that once had data was started with an empty data directory")
		}
		h.data = &dataDir{memberID: cmd.Member}
	}
	if e != nil && c.leader != 0 {
		e.hasStarted = true
		h.autoStart = true
		c.startEtcd(h)
	}
}

// rollBack undoes cmd on the given host.
func (c *clusterModel) rollBack(cmd printedCommand, hostIndex int) {
	h := c.hosts[hostIndex]
	switch cmd.Action {
	case ActionStop:
		if h.moveDataBack(func(data *dataDir) bool { return data.memberID == cmd.Member }) {
			h.autoStart = true
			c.startEtcd(h)
		}
	case ActionStart:
		if h.latestCopy != nil && h.hasDataOf(h.latestCopy.memberID) {
			c.stopEtcd(h)
			restored := *h.latestCopy
			h.data = &restored
			c.startEtcd(h)
		}
	case ActionAddLearner, ActionPromoteLearner, ActionStartLearner:
		if cmd.Action == ActionStartLearner && h.isRunning && h.data.memberID == cmd.Member {
			c.stopEtcd(h)
		}
		c.removeMember(cmd.Member)
	}
}

// removeMember removes a member from the member list. Like etcd, it does
// nothing if there is no leader or if the removal would lose quorum.
func (c *clusterModel) removeMember(id ID) {
	e := c.findEntry(id)
	if e == nil || c.leader == 0 {
		return
	}
	all, running := c.voters()
	isRunningVoter := !e.isLearner && c.runningData(id) != nil
	if isRunningVoter && len(running)-1 < 1+(len(all)-1)/2 {
		return
	}

	// The leader of a two-member cluster may exit before the other member
	// learns that the removal was committed and that it is now a quorum.
	h := c.hosts[e.hostIndex]
	if c.leader == id && len(all) == 2 && c.oneIn(2) {
		h.data.failsToStart = true
		c.stopEtcd(h)
		return
	}

	if c.hasKubernetesData && !e.isLearner {
		c.apiServerCacheIsStale = true
	}
	c.memberList = slices.DeleteFunc(c.memberList, func(other *memberEntry) bool { return other == e })
	if h.isRunning && h.data.memberID == id && !h.data.isRebootstrapped {
		h.isRunning = false
	}
	c.electAndReplicate()
}

// addLearner adds a learner on the given host. Like etcd, it requires that all
// voters are running, that there is no other learner, and that the peer URL is
// not in use.
func (c *clusterModel) addLearner(hostIndex int) {
	all, running := c.voters()
	if c.leader == 0 || len(running) < len(all) {
		return
	}
	if slices.ContainsFunc(c.memberList, func(e *memberEntry) bool { return e.isLearner || e.hostIndex == hostIndex }) {
		return
	}
	c.lastID++
	c.memberList = append(c.memberList, &memberEntry{id: c.lastID, hostIndex: hostIndex, isLearner: true})
}

// checkAndPromote promotes a learner if all running members have the same data,
// and removes it otherwise.
func (c *clusterModel) checkAndPromote(id ID) {
	e, data := c.findEntry(id), c.runningData(id)
	if e == nil || data == nil || !e.isLearner || c.leader == 0 {
		return
	}
	for _, other := range c.memberList {
		otherData := c.runningData(other.id)
		if otherData != nil && otherData.writes != data.writes && !c.skipPromotionCheck {
			c.removeMember(id)
			return
		}
	}
	e.isLearner = false
}
