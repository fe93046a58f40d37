package monitor

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// These are the actions that a property test interleaves at random.
const (
	actionCommitEntry = iota
	actionHeartbeat
	actionStepApplyLoop
	actionCatchUp
	actionAdvanceRequest
	actionStartRequest
	actionFlushBackend
	actionCrash
	actionStartReplica
	actionTransferSnapshot
	actionTakeBackup
	actionRestoreCluster
	actionAdvanceKeyCheck
	actionDeliverProbe
)

// runRandomActions performs n random actions of the cluster and the prober.
func (p *prober) runRandomActions(n int) {
	for range n {
		p.runRandomAction(p.replicas[p.IntN(len(p.replicas))], p.replicas[p.IntN(len(p.replicas))])
	}
}

// runRandomAction performs one random action, usually on replica r. A snapshot
// transfer goes from snapshotSender to r.
func (p *prober) runRandomAction(r, snapshotSender *replica) {
	// Replication uses a weighted choice instead of r, so that some replicas
	// consistently lag.
	replicating := p.replicas[p.pickWeighted(p.replicaSpeeds[:len(p.replicas)])]

	switch p.pickWeighted(p.actionWeights) {
	case actionCommitEntry:
		p.commitEntry(p.randomEntry(&p.correctStore))
	case actionHeartbeat:
		p.advanceCommitIndex(replicating, replicating.commitIndex+uint64(p.IntN(8)<<p.IntN(8)))
	case actionStepApplyLoop:
		if replicating.isRunning {
			p.stepApplyLoop(replicating)
		}
	case actionCatchUp:
		p.applyCommittedEntries(replicating)
	case actionAdvanceRequest:
		p.advanceRequest(r)
	case actionStartRequest:
		if r.isRunning && r.request == nil {
			p.startRequestOfType(p.pickWeighted(p.requestWeights), r)
		}
	case actionFlushBackend:
		if r.isRunning {
			p.flushBackend(r, p.IntN(2) == 0)
		}
	case actionCrash:
		p.stopReplica(r)
		if p.IntN(4) != 0 {
			p.startReplica(r)
		}
	case actionStartReplica:
		if !r.isRunning {
			p.startReplica(r)
		}
	case actionTransferSnapshot:
		p.transferSnapshot(r, snapshotSender)
	case actionTakeBackup:
		p.takeBackup()
	case actionRestoreCluster:
		if p.IntN(4) == 0 {
			p.restoreFromBackup(p.randomizer)
		}
	case actionAdvanceKeyCheck:
		p.advanceKeyCheck()
	case actionDeliverProbe:
		if len(p.delayedProbes) > 0 {
			p.receiveStatus(p.delayedProbes[0])
			p.delayedProbes = p.delayedProbes[1:]
		}
	}
}

// applyCommittedEntries makes a replica apply all entries up to its commit
// index. Half of the time, it first raises that index to the end of the log.
func (p *prober) applyCommittedEntries(r *replica) {
	if p.IntN(2) == 0 {
		p.advanceCommitIndex(r, uint64(len(p.log)))
	}
	for r.isRunning && (r.midApply || r.applyPosition < r.commitIndex) {
		p.stepApplyLoop(r)
	}
}

// advanceKeyCheck runs the next step of the key comparison in progress, or starts
// one at a recent revision.
func (p *prober) advanceKeyCheck() {
	if len(p.keyCheckSteps) == 0 {
		p.startKeyCheck(max(2, p.correctStore.revision-int64(p.IntN(8))))
		return
	}
	p.keyCheckSteps[0]()
	p.keyCheckSteps = p.keyCheckSteps[1:]
}

// drawProber returns a prober for a new model cluster of random size.
func drawProber(t *rapid.T) *prober {
	numMembers := rapid.IntRange(2, 4).Draw(t, "members")
	rng := newRandomizer(rapid.Uint64().Draw(t, "seed"))
	return &prober{modelCluster: newModelCluster(numMembers, rng), randomizer: rng, recorder: newRecorder()}
}

// drawNumActions draws the length of a random run. It adds an offset because
// rapid favors small numbers, which shrink well but exercise little.
func drawNumActions(t *rapid.T, label string) int {
	return rapid.SampledFrom([]int{0, 200, 800, 3000}).Draw(t, label) + rapid.IntRange(0, 200).Draw(t, label)
}

// No comparison may report a divergence in a healthy cluster, under any interleaving
// of writes, lag, restarts, snapshot transfers and restores.
func TestEvidence_NoFalsePositivesInRandomRuns(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := drawProber(t)
		p.runRandomActions(drawNumActions(t, "actions"))
		if len(p.findings) > 0 {
			t.Fatalf("finding in a healthy cluster: %+v", p.findings[0])
		}
	})
}

// One fault is injected into one member at a random point. No divergence may be
// reported between healthy members, and once the cluster is idle, each comparison
// must find exactly the differences that exist.
func TestEvidence_DetectsEveryInjectedFault(t *testing.T) {
	faultKinds := []faultKind{faultSkipEntry, faultApplyTwice, faultToggleLease, faultToggleMember}
	rapid.Check(t, func(t *rapid.T) {
		p := drawProber(t)
		p.runRandomActions(drawNumActions(t, "actions before fault") / 4)
		p.pendingFault = applyFault{
			replica: p.replicas[rapid.IntRange(0, len(p.replicas)-1).Draw(t, "faulty replica")],
			kind:    rapid.SampledFrom(faultKinds).Draw(t, "fault"),
		}
		p.runRandomActions(drawNumActions(t, "actions after fault") / 4)
		p.pendingFault = applyFault{}
		p.assertHealthyMembersAgree(t)

		p.catchUpAll()
		for i, a := range p.replicas {
			for _, b := range p.replicas[i+1:] {
				for _, pair := range [][2]*replica{{a, b}, {b, a}} {
					p.verifyRevisionCheckUnderLoad(t, pair[0], pair[1])
					p.verifyRevisionCheckWhenIdle(t, pair[0], pair[1])
				}
				p.verifyKeyCheck(t, a, b)
				verifyListCheck(t, divergence.RuleLease, a, b, a.store.leases[:], b.store.leases[:])
				verifyListCheck(t, divergence.RuleMembership, a, b, listedRolesAndURLs(a), listedRolesAndURLs(b))
			}
		}
	})
}

// assertHealthyMembersAgree fails the test if a reported divergence has two
// groups that both consist of healthy members. That is a false positive even if
// a third member is corrupted.
func (p *prober) assertHealthyMembersAgree(t *rapid.T) {
	allHealthy := func(memberIDs []quorum.MemberID) bool {
		return !slices.ContainsFunc(memberIDs, func(id quorum.MemberID) bool { return p.replicas[id-1].isCorrupted })
	}

	for _, d := range p.findings {
		healthyGroups := 0
		for _, g := range d.Groups {
			if allHealthy(g.Members) {
				healthyGroups++
			}
		}
		if healthyGroups > 1 {
			t.Fatalf("divergence reported between healthy members: %+v", d)
		}
	}
}

// status returns the Status response of a replica that does not change during
// the request.
func (r *replica) status() StatusSample {
	return StatusSample{
		MemberID:     r.id,
		Conn:         r.conn,
		LeaderID:     1,
		IsLearner:    r.isLearner,
		Revision:     r.store.revision,
		RaftIndex:    r.commitIndex,
		AppliedIndex: r.appliedIndex,
	}
}

// putOnAllReplicas commits a put and makes every replica apply it.
func (p *prober) putOnAllReplicas() {
	p.commitEntry(logEntry{kind: entryPut})
	p.catchUpAll()
}

// verifyRevisionCheckUnderLoad samples replica a once and then replica b twice,
// with writes between b's responses. The revision comparison must find a gap
// if and only if a is ahead of b by more revisions than there were writes.
func (p *prober) verifyRevisionCheckUnderLoad(t *rapid.T, a, b *replica) {
	gap := a.store.revision - b.store.revision
	numWrites := rapid.Int64Range(0, max(0, gap)).Draw(t, "writes between samples")

	r := newRecorder()
	r.observe(a.status())
	p.putOnAllReplicas() // makes a's commit index trusted
	ahead, behind := r.observe(a.status()), r.observe(b.status())
	for range numWrites {
		p.putOnAllReplicas()
	}
	r.observe(b.status())

	if got, want := r.gaps[pair{ahead, behind}].RevisionGap, max(0, gap-numWrites); got != want {
		t.Fatalf("member %d is ahead of %d by %d revisions, with %d writes between samples: got gap %d, want %d",
			a.id, b.id, gap, numWrites, got, want)
	}
}

// verifyRevisionCheckWhenIdle samples two replicas without any writes, after a
// linearizable read on a. The revision comparison must find a gap if and only
// if a has the higher revision.
func (p *prober) verifyRevisionCheckWhenIdle(t *rapid.T, a, b *replica) {
	r := newRecorder()
	r.observe(a.status()).recordLinearizableRead(r.now())
	r.observe(a.status())
	r.observe(b.status())
	r.observe(b.status())
	if found := len(r.gaps) > 0; found != (a.store.revision > b.store.revision) {
		t.Fatalf("revisions are %d and %d, gap found: %t", a.store.revision, b.store.revision, found)
	}
}

// verifyKeyCheck compares the verdict of the key comparison at every revision with
// that of an independent comparison. It also verifies that a single round of
// reads never produces a divergent verdict.
func (p *prober) verifyKeyCheck(t *rapid.T, a, b *replica) {
	for revision := int64(2); revision <= max(a.store.revision, b.store.revision); revision++ {
		responses := []compare.Response{a.rangeAt(revision), b.rangeAt(revision)}
		bothSucceeded := responses[0].Status == compare.OK && responses[1].Status == compare.OK
		want := divergence.Inconclusive
		if bothSucceeded && equalKVs(responses[0].KVs, responses[1].KVs) {
			want = divergence.Consistent
		} else if bothSucceeded {
			want = divergence.Divergent
		}

		if got := compare.Responses(allKeysAt(revision), responses, responses).Verdict; got != want {
			t.Fatalf("revision %d: got verdict %v, want %v; responses: %+v", revision, got, want, responses)
		}
		if compare.Responses(allKeysAt(revision), responses, nil).Verdict == divergence.Divergent {
			t.Fatalf("revision %d: divergent verdict without a second round of reads", revision)
		}
	}
}

func equalKVs(a, b []compare.KV) bool {
	formattedByKey := make(map[string]string)
	for _, kv := range a {
		formattedByKey[string(kv.Key)] = fmt.Sprint(kv)
	}
	for _, kv := range b {
		if formattedByKey[string(kv.Key)] != fmt.Sprint(kv) {
			return false
		}
	}
	return len(a) == len(b)
}

// verifyListCheck verifies that exactly the items on which two idle replicas
// differ are reported three passes after they were first listed, and no earlier.
func verifyListCheck[T comparable](t *rapid.T, rule divergence.Rule, a, b *replica, itemsA, itemsB []T) {
	r := newRecorder()
	for _, member := range []*replica{a, b} {
		r.lists[rule].add(member.list(rule, r.observe(member.status())))
	}
	for pass := range 3 {
		if findings := r.listFindings(rule); len(findings) > 0 {
			t.Fatalf("unconfirmed findings after %d passes: %+v", pass, findings)
		}
		for _, member := range []*replica{a, b} {
			source := r.observe(member.status())
			r.lists[rule].add(member.list(rule, source))
			r.lists[rule].place(source, member.status(), member.status())
		}
	}

	var got, want []string
	for _, f := range r.listFindings(rule) {
		got = append(got, f.Subject)
	}
	for i := range itemsA {
		if itemsA[i] != itemsB[i] {
			want = append(want, cluster.FormatID(uint64(i+1)))
		}
	}
	if !slices.Equal(got, want) {
		t.Fatalf("the %s check of %v and %v reported %v, want %v", rule, itemsA, itemsB, got, want)
	}
}

// listedRolesAndURLs returns the role and peer URL of each member that a
// replica lists, and zeros for the others.
func listedRolesAndURLs(r *replica) [][2]uint8 {
	entries := make([][2]uint8, numModelListedMembers)
	for i, role := range r.membership.roles {
		if role == roleLearner || role == roleVoter {
			entries[i] = [2]uint8{role, r.membership.peerURLs[i]}
		}
	}
	return entries
}
