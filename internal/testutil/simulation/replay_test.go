package simulation

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

var recordingFlag = flag.String("answers", "", "recording of a failed simulation, for TestReplay_RecordingFile")

// A replayer feeds recorded responses to the pure checks, and collects the
// divergences that they find.
type replayer struct {
	revisionChecker   monitor.RevisionChecker
	leaseChecker      monitor.LeaseChecker
	membershipChecker monitor.MembershipChecker

	// lastSample holds the latest status of each member, by member ID.
	lastSample map[quorum.MemberID]monitor.StatusSample
	// lastStatusAt holds the time at which each of those samples arrived.
	lastStatusAt map[quorum.MemberID]time.Time
	// unconfirmed holds the revision violations that await newer samples.
	unconfirmed []*unconfirmedViolation
	// pendingLists holds the lists that await their member's next status.
	pendingLists []pendingList
	// memberListRound holds at most one member list sample per member.
	memberListRound []monitor.MemberListSample

	// divergences is the set of descriptions of the divergences found so far.
	divergences map[string]bool
}

// An unconfirmedViolation is a revision violation that needs a newer sample
// from each of its two members before it can be confirmed.
type unconfirmedViolation struct {
	monitor.RevisionMismatch
	observedAt time.Time
	// aheadSample and behindSample are nil until they have been received.
	aheadSample  *monitor.StatusSample
	behindSample *monitor.StatusSample
}

// A pendingList is a lease list or a member list. The checks need it bracketed
// by two status samples of the same member, of which the second is outstanding.
type pendingList struct {
	call         recordedRPC
	sampleBefore monitor.StatusSample
}

// replay passes rpcs to the pure checks in order, and returns a sorted
// description of each distinct divergence. The result does not depend on the
// clock, on randomness or on goroutine scheduling.
func replay(rpcs []recordedRPC) []string {
	r := &replayer{
		lastSample:   map[quorum.MemberID]monitor.StatusSample{},
		lastStatusAt: map[quorum.MemberID]time.Time{},
		divergences:  map[string]bool{},
	}
	// The checks need epochs that are unique across all URLs.
	uniqueEpochs := map[string]uint64{}
	rangesByRevision := map[int64][]recordedRPC{}
	var unbatched []recordedRPC
	for _, call := range rpcs {
		unbatched = append(unbatched, call.splitBatch()...)
	}
	for _, call := range unbatched {
		if call.err != nil || call.epoch == 0 {
			continue
		}
		connID := fmt.Sprint(call.url, " ", call.epoch)
		if uniqueEpochs[connID] == 0 {
			uniqueEpochs[connID] = uint64(len(uniqueEpochs) + 1)
		}
		call.epoch = uniqueEpochs[connID]

		switch resp := call.response.(type) {
		case *pb.StatusResponse:
			r.replayStatus(call, resp)
		case *pb.LeaseLeasesResponse, *pb.MemberListResponse:
			if !call.isMemberDiscovery() {
				r.pendingLists = append(r.pendingLists,
					pendingList{call: call, sampleBefore: r.lastSample[call.responderID()]})
			}
		case *pb.RangeResponse:
			if req := call.request.(*pb.RangeRequest); req.GetSerializable() {
				rangesByRevision[req.GetRevision()] = append(rangesByRevision[req.GetRevision()], call)
			} else {
				r.revisionChecker.ObserveLinearizableRead(call.responderID(), call.epoch)
			}
		}
	}
	for revision, calls := range rangesByRevision {
		r.replayRanges(revision, calls)
	}
	return slices.Sorted(maps.Keys(r.divergences))
}

// responderID returns the member ID in the header of the response.
func (r recordedRPC) responderID() quorum.MemberID {
	return quorum.MemberID(r.response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetMemberId())
}

func (r *replayer) recordDivergence(d verify.Finding) {
	description := string(d.Rule) + " " + d.Subject
	for _, group := range d.Groups {
		description += fmt.Sprintf(" %s", group.Members)
	}
	r.divergences[description] = true
}

// replayStatus passes a Status response to the checks. They require that RPCs
// to one member do not overlap, so it skips an RPC that overlaps the previous.
func (r *replayer) replayStatus(call recordedRPC, resp *pb.StatusResponse) {
	id := call.responderID()
	if call.sentAt.Before(r.lastStatusAt[id]) {
		return
	}
	sample := monitor.StatusSample{
		MemberID:     id,
		Epoch:        call.epoch,
		Revision:     resp.GetHeader().GetRevision(),
		RaftIndex:    resp.GetRaftIndex(),
		AppliedIndex: resp.GetRaftAppliedIndex(),
		RaftTerm:     resp.GetRaftTerm(),
		LeaderID:     quorum.MemberID(resp.GetLeader()),
		IsLearner:    resp.GetIsLearner(),
	}
	r.lastSample[id] = sample
	r.lastStatusAt[id] = call.completedAt

	for _, violation := range r.revisionChecker.Observe(sample) {
		r.unconfirmed = append(r.unconfirmed,
			&unconfirmedViolation{RevisionMismatch: violation, observedAt: call.completedAt})
	}
	r.confirmViolations(call, sample)

	r.pendingLists = slices.DeleteFunc(r.pendingLists, func(list pendingList) bool {
		if list.call.responderID() != id || call.sentAt.Before(list.call.completedAt) {
			return false
		}
		if list.sampleBefore.Epoch == list.call.epoch && sample.Epoch == list.call.epoch {
			r.replayList(list, sample)
		}
		return true
	})
}

// confirmViolations offers the sample from call to the violations that were
// observed before call was sent, and settles every violation with both samples.
func (r *replayer) confirmViolations(call recordedRPC, sample monitor.StatusSample) {
	r.unconfirmed = slices.DeleteFunc(r.unconfirmed, func(v *unconfirmedViolation) bool {
		if !call.sentAt.Before(v.observedAt) && !call.completedAt.Equal(v.observedAt) {
			switch sample.MemberID {
			case v.AheadID:
				v.aheadSample = &sample
			case v.BehindID:
				v.behindSample = &sample
			}
		}
		if v.aheadSample == nil || v.behindSample == nil {
			return false
		}
		if divergence,
			ok := r.revisionChecker.ConfirmMismatch(v.RevisionMismatch, *v.aheadSample, *v.behindSample); ok {
			r.recordDivergence(divergence)
		}
		return true
	})
}

// replayList passes a list and the status samples around it to the lease check
// or the membership check.
func (r *replayer) replayList(list pendingList, after monitor.StatusSample) {
	isTrusted := r.revisionChecker.CommitIndexTrusted(after.MemberID, after.Epoch)
	switch resp := list.call.response.(type) {
	case *pb.LeaseLeasesResponse:
		sample := monitor.LeaseSample{
			MemberID: after.MemberID, Epoch: after.Epoch, CommitIndexTrusted: isTrusted,
			AppliedBefore: list.sampleBefore.AppliedIndex, Revision: after.Revision, CommittedAfter: after.RaftIndex,
			LeaseIDs: listedIDs(list.call),
		}
		for _, divergence := range r.leaseChecker.Observe(sample) {
			r.recordDivergence(divergence)
		}

	case *pb.MemberListResponse:
		sample := monitor.MemberListSample{
			MemberID: after.MemberID, Epoch: after.Epoch, CommitIndexTrusted: isTrusted,
			AppliedBefore: list.sampleBefore.AppliedIndex, Revision: after.Revision, CommittedAfter: after.RaftIndex,
		}
		for _, m := range resp.GetMembers() {
			sample.Members = append(sample.Members, monitor.MemberInfo{
				ID: quorum.MemberID(m.GetID()), Name: m.GetName(), IsLearner: m.GetIsLearner(),
				PeerURLs: m.GetPeerURLs(),
			})
		}
		// A second list from the same member marks the start of a new round.
		isSameMember := func(other monitor.MemberListSample) bool { return other.MemberID == sample.MemberID }
		if slices.ContainsFunc(r.memberListRound, isSameMember) {
			for _, divergence := range r.membershipChecker.Observe(r.memberListRound, 0) {
				r.recordDivergence(divergence)
			}
			r.memberListRound = nil
		}
		r.memberListRound = append(r.memberListRound, sample)
	}
}

// replayRanges runs the key check on every key in calls, which are the Range
// RPCs at one revision.
func (r *replayer) replayRanges(revision int64, calls []recordedRPC) {
	slices.SortStableFunc(calls, func(a, b recordedRPC) int { return a.completedAt.Compare(b.completedAt) })
	keys := map[string]bool{}
	for _, call := range calls {
		for _, kv := range call.response.(*pb.RangeResponse).GetKvs() {
			keys[string(kv.GetKey())] = true
		}
	}
	for key := range keys {
		r.replayKey(kvcheck.Range{Key: []byte(key), Revision: revision}, calls)
	}
}

// replayKey runs the key check on a single key. The recording does not show
// which RPCs belonged to the same check, so it tries every split point: the
// responses up to that point form the first round, and the RPCs sent after it
// form the confirmation round.
func (r *replayer) replayKey(key kvcheck.Range, calls []recordedRPC) {
	var (
		responses []kvcheck.Response
		sources   []recordedRPC // the RPC of each response
	)
	for _, call := range calls {
		if response, ok := responseForKey(key.Key, call); ok {
			responses = append(responses, response)
			sources = append(sources, call)
		}
	}
	if !kvcheck.HasMismatch(responses) {
		return
	}

	for split := range responses {
		firstRound, secondRound := map[quorum.MemberID]kvcheck.Response{}, map[quorum.MemberID]kvcheck.Response{}
		for i, response := range responses {
			_, hasSecond := secondRound[response.MemberID]
			if i <= split {
				firstRound[response.MemberID] = response
			} else if !hasSecond && !sources[i].sentAt.Before(sources[split].completedAt) {
				secondRound[response.MemberID] = response
			}
		}
		result := kvcheck.CompareResponses(key, sortedByMember(firstRound), sortedByMember(secondRound))
		for _, d := range result.Differences {
			description := fmt.Sprintf("%s %s", verify.RuleKey, d.Key)
			for _, group := range d.Groups {
				description += fmt.Sprintf(" %s", group.Members)
			}
			r.divergences[description] = true
		}
	}
}

func sortedByMember(responses map[quorum.MemberID]kvcheck.Response) []kvcheck.Response {
	return slices.SortedFunc(maps.Values(responses), func(a, b kvcheck.Response) int {
		return cmp.Compare(a.MemberID, b.MemberID)
	})
}

// responseForKey reduces the response of a Range RPC to a single key. It
// reports false if the request did not include the key, or if the response was
// truncated before it.
func responseForKey(key []byte, call recordedRPC) (kvcheck.Response, bool) {
	req, resp := call.request.(*pb.RangeRequest), call.response.(*pb.RangeResponse)
	requested := kvcheck.Range{Key: req.GetKey(), End: req.GetRangeEnd()}
	if !requested.Overlaps(kvcheck.Range{Key: key}) {
		return kvcheck.Response{}, false
	}
	kvs := kvcheck.KVsFromProto(resp.GetKvs())
	if resp.GetMore() && bytes.Compare(kvs[len(kvs)-1].Key, key) < 0 {
		return kvcheck.Response{}, false
	}

	response := kvcheck.Response{MemberID: call.responderID(), Epoch: call.epoch}
	for _, kv := range kvs {
		if bytes.Equal(kv.Key, key) {
			response.KVs = []kvcheck.KV{kv}
		}
	}
	return response, true
}

// TestReplay_RecordingFile is a debugging tool. It logs the divergences that
// the pure checks find in the recording given with -answers.
func TestReplay_RecordingFile(t *testing.T) {
	if *recordingFlag == "" {
		t.Skip("-answers is not set")
	}
	f, err := os.Open(*recordingFlag)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	rpcs, err := readRecording(f)
	if err != nil {
		t.Fatal(err)
	}
	for _, divergence := range replay(rpcs) {
		t.Log(divergence)
	}
}

// Replaying a saved recording must find the divergence that the detector
// reported, and nothing in the recording of a healthy cluster.
func TestReplay_ReproducesDivergences(t *testing.T) {
	testkit.SkipIfShort(t)
	for fault, wantPrefix := range map[string]string{
		"":                "",
		faultCorruptValue: string(verify.RuleKey) + " /",
		faultSkippedEntry: string(verify.RuleRevision) + " ",
		faultLostLease:    string(verify.RuleLease) + " ",
		faultZombieMember: string(verify.RuleMembership) + " dead",
	} {
		t.Run(cmp.Or(fault, "no fault"), func(t *testing.T) {
			wantDivergence := fault != ""
			isWanted := func(divergence string) bool { return strings.HasPrefix(divergence, wantPrefix) }
			replayed, detected := simulateAndReplay(t, 3, fault)
			// Try further seeds if clients overwrote the fault, or if a
			// different check found it first.
			for seed := uint64(4); wantDivergence && !slices.ContainsFunc(replayed, isWanted) && seed < 15; seed++ {
				replayed, detected = simulateAndReplay(t, seed, fault)
			}
			if detected != wantDivergence || slices.ContainsFunc(replayed, isWanted) != wantDivergence {
				t.Errorf("replay found %q, want prefix %q; the detector reported a divergence: %v",
					replayed, wantPrefix, detected)
			}
		})
	}
}

// simulateAndReplay simulates four minutes with the named fault, or with none
// if fault is empty. It serializes and replays the recording, and also reports
// whether the detector found a divergence.
func simulateAndReplay(t *testing.T, seed uint64, fault string) (replayed []string, detected bool) {
	var recorder *rpcRecorder
	simulate(t, seed, 3, func(h *harness) {
		recorder = h.recorder
		ctx, cancel := context.WithTimeout(h.ctx, 4*time.Minute)
		defer cancel()
		h.startTraffic(ctx, 2)
		time.Sleep(time.Minute)
		for fault != "" && !h.cluster.InjectFault(faultByName(fault), h.cluster.Members()[0]) {
			time.Sleep(time.Second)
		}
		<-ctx.Done()
		detected = len(h.takeFindings()) > 0
	})

	var recording bytes.Buffer
	if err := recorder.writeRecording(&recording); err != nil {
		t.Fatal(err)
	}
	rpcs, err := readRecording(&recording)
	if err != nil {
		t.Fatal(err)
	}
	return replay(rpcs), detected
}
