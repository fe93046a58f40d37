package simtest

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/memberstatus"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A verdictAuditor checks that Parallax never reports a cluster as consistent
// while it has received responses that contradict each other. It compares all
// responses independently of the detector, and watches the divergence log and the
// status page. Every harness has one, but it sees no responses in tests that
// use real gRPC connections.
type verdictAuditor struct {
	h *harness

	mu sync.Mutex
	// rangeResponses groups recent Range RPCs by key range and revision.
	rangeResponses map[string][]recordedRPC
	// rangeOrder lists the keys of rangeResponses, oldest first.
	rangeOrder []string
	// lastLists holds the latest lease list and member list from each URL.
	lastLists map[string]recordedRPC
	// progress holds the latest position of each member, by member ID.
	progress map[quorum.MemberID]observedProgress

	// contradictions is ordered from oldest to newest.
	contradictions []contradiction
	// contradictionAdded wakes up run.
	contradictionAdded chan struct{}
	// violations holds the latest false all-clear for each combination of
	// contradiction and type of message.
	violations map[string]string
}

// A responseOrigin identifies the source of a response. A response from an
// earlier connection, an earlier process, or before a restore is no evidence of
// the member's current state.
type responseOrigin struct {
	member *Member
	conn   *recordingConn
	// processExited identifies the process. It is nil if there is no
	// connection.
	processExited chan struct{}
	log           *raftLog
}

// A contradiction is a pair of responses from different members that cannot
// both be correct.
type contradiction struct {
	// subject describes what the responses disagree on.
	subject string
	a, b    responseOrigin
	// effectiveAt is the time from which Parallax must not report consistency.
	effectiveAt time.Time
	// storesDiffer reports whether two stores really disagree on the subject
	// once both have applied the entire log.
	storesDiffer func(a, b *store) bool
}

const (
	// maxListRoundDuration separates the rounds in which Parallax reads the
	// lease or member lists of all members: a round is shorter than this, and
	// the next one starts later. Lists from different rounds are not compared,
	// because an entry may have been added or removed in between.
	maxListRoundDuration = 4 * time.Second

	// leaseGracePeriod is how long Parallax may take to establish that a lease
	// is lost rather than still being replicated. Only lists taken at the same
	// raft index can be compared directly, because leases change all the time.
	leaseGracePeriod = time.Minute

	// maxTrackedRanges exceeds the number of ranges that Parallax reads
	// concurrently.
	maxTrackedRanges = 1000

	leasesSubject    = "leases"
	revisionsSubject = "revisions"
)

func newVerdictAuditor(h *harness) *verdictAuditor {
	return &verdictAuditor{
		h:                  h,
		rangeResponses:     map[string][]recordedRPC{},
		lastLists:          map[string]recordedRPC{},
		progress:           map[quorum.MemberID]observedProgress{},
		contradictionAdded: make(chan struct{}, 1),
		violations:         map[string]string{},
	}
}

// observe compares the response of a completed RPC with earlier responses.
func (v *verdictAuditor) observe(call recordedRPC) {
	if call.err != nil || call.origin.processExited == nil || call.isMemberDiscovery() {
		return
	}
	v.mu.Lock()
	defer v.mu.Unlock()

	switch resp := call.response.(type) {
	case *pb.RangeResponse:
		switch req := call.request.(*pb.RangeRequest); {
		case !req.GetSerializable():
			v.observeLinearizableRead(call.origin)
		case !req.GetKeysOnly() && req.GetRevision() > 0:
			v.observeRange(call, req, resp)
		}
	case *pb.StatusResponse:
		v.observeStatus(call, resp)
	case *pb.LeaseLeasesResponse, *pb.MemberListResponse:
		for _, other := range v.lastLists {
			if other.method == call.method && call.completedAt.Sub(other.completedAt) < maxListRoundDuration {
				v.compareLists(call, other)
			}
		}
		v.lastLists[call.method+call.url] = call
	}
}

// observeRange compares resp with the other responses for the same key range
// and revision. Counts are compared only with each other.
func (v *verdictAuditor) observeRange(call recordedRPC, req *pb.RangeRequest, resp *pb.RangeResponse) {
	rangeID := fmt.Sprintf("%q %q %d %t", req.GetKey(), req.GetRangeEnd(), req.GetRevision(), req.GetCountOnly())
	if v.rangeResponses[rangeID] == nil {
		v.rangeOrder = append(v.rangeOrder, rangeID)
		if len(v.rangeOrder) > maxTrackedRanges {
			delete(v.rangeResponses, v.rangeOrder[0])
			v.rangeOrder = v.rangeOrder[1:]
		}
	}
	for _, other := range v.rangeResponses[rangeID] {
		otherResp := other.response.(*pb.RangeResponse)
		if req.GetCountOnly() && resp.GetCount() != otherResp.GetCount() {
			v.addContradiction("the number of keys", call, other, func(a, b *store) bool {
				return a.countAt(farFutureRevision) != b.countAt(farFutureRevision)
			})
		}
		for _, key := range mismatchedKeys(resp, otherResp) {
			v.addContradiction(fmt.Sprintf("key %s", key), call, other, func(a, b *store) bool {
				return !recordsEqual(a.latestRecord(key), b.latestRecord(key))
			})
		}
	}
	v.rangeResponses[rangeID] = append(v.rangeResponses[rangeID], call)
}

// mismatchedKeys returns the keys on which two responses disagree. It stops at
// the end of a response that was truncated by its limit.
func mismatchedKeys(a, b *pb.RangeResponse) [][]byte {
	var keys [][]byte
	restA, restB := a.GetKvs(), b.GetKvs()
	for len(restA) > 0 || len(restB) > 0 {
		if (len(restA) == 0 && a.GetMore()) || (len(restB) == 0 && b.GetMore()) {
			break
		}
		// If one response is exhausted, take the next key from the other.
		order := len(restB) - len(restA)
		if len(restA) > 0 && len(restB) > 0 {
			order = bytes.Compare(restA[0].GetKey(), restB[0].GetKey())
		}

		var (
			kvA, kvB *mvccpb.KeyValue
			key      []byte
		)
		if order <= 0 {
			kvA, restA = restA[0], restA[1:]
			key = kvA.GetKey()
		}
		if order >= 0 {
			kvB, restB = restB[0], restB[1:]
			key = kvB.GetKey()
		}
		if !recordsEqual(kvA, kvB) {
			keys = append(keys, key)
		}
	}
	return keys
}

// An observedProgress places a member's revision in the raft log: it is the
// revision after some entry from minIndex to maxIndex. etcd does not read the
// fields of a Status response atomically, so the exact entry is unknown.
type observedProgress struct {
	call     recordedRPC // the latest Status RPC
	revision int64
	// minIndex is the applied index in the preceding response, or zero.
	minIndex uint64
	// maxIndex is the commit index. It can be too low after a restart, so it is
	// valid only once the member has applied a write or served a linearizable
	// read.
	maxIndex        uint64
	isMaxIndexValid bool
	// hasServedRead is set by a linearizable read after this response, which
	// validates only the commit indexes that follow.
	hasServedRead bool
}

// contradicts reports whether p has a higher revision than other, although it
// is no further along in the log.
func (p observedProgress) contradicts(other observedProgress) bool {
	return p.isMaxIndexValid && p.maxIndex <= other.minIndex && p.revision > other.revision
}

// continues reports whether p can result from previous by applying entries, as
// opposed to a restart or a snapshot.
func (p observedProgress) continues(previous observedProgress) bool {
	numWrites := p.revision - previous.revision
	return p.call.origin == previous.call.origin &&
		numWrites >= 0 && previous.minIndex+uint64(numWrites) <= p.maxIndex
}

func (v *verdictAuditor) observeLinearizableRead(origin responseOrigin) {
	if p := v.progress[origin.member.ID]; p.call.origin == origin {
		p.hasServedRead = true
		v.progress[origin.member.ID] = p
	}
}

// observeStatus compares the revision in resp with the latest one of every other
// member. If two Status RPCs to the same member overlap, it ignores the second
// to complete.
func (v *verdictAuditor) observeStatus(call recordedRPC, resp *pb.StatusResponse) {
	previous := v.progress[call.origin.member.ID]
	if call.sentAt.Before(previous.call.completedAt) {
		return
	}
	p := observedProgress{call: call, revision: resp.GetHeader().GetRevision(), maxIndex: resp.GetRaftIndex()}
	if p.continues(previous) {
		p.minIndex = previous.call.response.(*pb.StatusResponse).GetRaftAppliedIndex()
		p.isMaxIndexValid = previous.isMaxIndexValid || previous.hasServedRead || p.revision > previous.revision
	}
	v.progress[call.origin.member.ID] = p

	for _, other := range v.progress {
		if p.contradicts(other) || other.contradicts(p) {
			v.addContradiction(revisionsSubject, call, other.call, func(a, b *store) bool {
				return a.latestState().revision != b.latestState().revision
			})
		}
	}
}

// compareLists compares two lease lists or two member lists.
func (v *verdictAuditor) compareLists(first, second recordedRPC) {
	if slices.Equal(listedIDs(first), listedIDs(second)) {
		return
	}
	if _, ok := first.response.(*pb.LeaseLeasesResponse); ok {
		v.addContradiction(leasesSubject, first, second, func(a, b *store) bool {
			return !slices.Equal(a.latestState().leases, b.latestState().leases)
		})
		return
	}
	v.addContradiction("member lists", first, second, func(a, b *store) bool {
		return len(a.latestState().members) != len(b.latestState().members)
	})
}

// listedIDs returns the lease IDs or member IDs in the response of call.
func listedIDs(call recordedRPC) []int64 {
	var ids []int64
	switch resp := call.response.(type) {
	case *pb.LeaseLeasesResponse:
		for _, lease := range resp.GetLeases() {
			ids = append(ids, lease.GetID())
		}
	case *pb.MemberListResponse:
		for _, m := range resp.GetMembers() {
			ids = append(ids, int64(m.GetID()))
		}
	}
	return ids
}

// addContradiction records that two responses disagree on subject. It ignores
// duplicates, and responses from the same member or from different histories.
// v.mu must be held.
func (v *verdictAuditor) addContradiction(
	subject string, first, second recordedRPC, storesDiffer func(a, b *store) bool,
) {
	a, b := first.origin, second.origin
	isDuplicate := slices.ContainsFunc(v.contradictions, func(c contradiction) bool {
		return c.subject == subject && ((c.a == a && c.b == b) || (c.a == b && c.b == a))
	})
	if isDuplicate || a.log != b.log || a.member == b.member {
		return
	}

	effectiveAt := time.Now()
	if subject == leasesSubject {
		effectiveAt = effectiveAt.Add(leaseGracePeriod)
	}
	v.contradictions = append(v.contradictions,
		contradiction{subject: subject, a: a, b: b, effectiveAt: effectiveAt, storesDiffer: storesDiffer})
	select {
	case v.contradictionAdded <- struct{}{}:
	default:
	}
}

// activeContradictions returns the contradictions that took effect before now.
// It first discards any that a restore, a reconnect, a restart, a repair or the
// removal of a member has made obsolete.
func (v *verdictAuditor) activeContradictions() []contradiction {
	sim := v.h.cluster
	sim.mu.Lock()
	defer sim.mu.Unlock()
	v.mu.Lock()
	defer v.mu.Unlock()

	// The cloned cluster has a separate lock.
	isCurrent := func(o responseOrigin) bool { return o.conn.cluster == sim && o.conn.originLocked() == o }
	v.contradictions = slices.DeleteFunc(v.contradictions, func(c contradiction) bool {
		if !isCurrent(c.a) || !isCurrent(c.b) || c.a.log != sim.log {
			return true
		}
		a, b := c.a.member, c.b.member
		return !c.storesDiffer(a.store, b.store) || a.isRemoved() || b.isRemoved()
	})
	return slices.DeleteFunc(slices.Clone(v.contradictions), func(c contradiction) bool {
		return !c.effectiveAt.Before(time.Now())
	})
}

// run polls the status page for as long as there are active contradictions,
// until ctx ends. The first poll comes one millisecond after a new
// contradiction, which is sooner than any real reader would see the page.
func (v *verdictAuditor) run(ctx context.Context) {
	const minPollInterval, maxPollInterval = time.Millisecond, 100 * time.Millisecond
	for {
		select {
		case <-ctx.Done():
			return
		case <-v.contradictionAdded:
		}

		interval := minPollInterval
		for ctx.Err() == nil {
			select {
			case <-v.contradictionAdded:
				interval = minPollInterval
				time.Sleep(interval)
			case <-time.After(interval):
				interval = min(2*interval, maxPollInterval)
			}
			active := v.activeContradictions()
			if len(active) == 0 {
				break
			}
			v.auditStatusPage(active[0])
		}
	}
}

// auditAllClear records a violation if an event with the given summary declares
// the cluster consistent despite an active contradiction. Log entries are
// permanent, so this must not happen even once.
func (v *verdictAuditor) auditAllClear(summary string) {
	for _, c := range v.activeContradictions() {
		v.recordViolation(c, "log: "+summary)
	}
}

// auditStatusPage records a violation for each line of the status page that
// reports consistency despite c.
func (v *verdictAuditor) auditStatusPage(c contradiction) {
	if r := v.h.statusReport(); r.Status == report.StatusConsistent {
		v.recordViolation(c, "status: "+r.Summary)
	}
	scan := v.h.detector.ScanStatus()
	if v.h.scanInterval != 0 && scan.Verdict == divergence.Consistent {
		v.recordViolation(c, fmt.Sprintf("full scan: %+v", scan))
	}
}

func (v *verdictAuditor) recordViolation(c contradiction, message string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	// The first few bytes are enough to distinguish the types of message.
	key := c.subject + message[:4]
	age := time.Since(c.effectiveAt).Round(time.Millisecond)
	v.violations[key] = fmt.Sprintf("%v after %s and %s disagreed on %s: %s",
		age, c.a.member.Name, c.b.member.Name, c.subject, message)
}

// reportViolations fails the test for each violation. It must be called after
// the simulation has ended.
func (v *verdictAuditor) reportViolations(t *testing.T) {
	for _, key := range slices.Sorted(maps.Keys(v.violations)) {
		t.Errorf("%s, seed %d: %s", msgFalseAllClear, v.h.seed, v.violations[key])
	}
}

// statusReport returns the report that /v1/status would serve now.
func (h *harness) statusReport() *report.Report {
	members := memberstatus.Members(h.tracker)
	return status.Build(status.InstanceState{
		Now:            time.Now(),
		Members:        members,
		MemberProblems: memberstatus.MemberProblems(h.tracker, members),
		Detector:       status.ReadDetectorState(h.detector, h.scanInterval, h.names),
		Names:          h.names,
	})
}

func TestAuditor_NoticesRevisionGap(t *testing.T) {
	for _, fault := range []string{faultSkippedEntry, faultAppliedTwice} {
		simulate(t, 1, 3, func(h *harness) {
			c := h.newClient(0)
			c.putInitialKeys()
			h.mustInject(fault, h.cluster.Members()[2])
			c.put("k1", "v")
			time.Sleep(30 * time.Second)

			isRevisionGap := func(c contradiction) bool { return c.subject == revisionsSubject }
			if !slices.ContainsFunc(h.auditor.activeContradictions(), isRevisionGap) {
				t.Errorf("%s: the auditor saw no contradiction between revisions", fault)
			}
		})
	}
}
