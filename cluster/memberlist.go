package cluster

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A memberLister reads the member list and determines whether a quorum agrees on the voters. Only
// the [Tracker.Run] goroutine uses it.
type memberLister struct {
	cfg      *Config
	listedAt time.Time // when a list was last obtained
}

// isDue reports whether the member list must be read in this round. A stable cluster's list is
// reused for MemberListInterval, because each linearizable request makes the leader exchange
// messages with all members.
func (l *memberLister) isDue(view *View, probers []*prober, clusterID uint64) bool {
	// Treat anything unusual as a possible membership change: a recent failure, a connection that
	// is newer than the list, a learner, or a member that is not a confirmed voter.
	mayHaveChanged := func(p *prober) bool {
		state := p.state.Load()
		isSteady := state.hasPassedAsVoter() && state.previous.passed && state.conn.openedAt.Before(l.listedAt)
		return !isSteady || !slices.Contains(view.VoterIDs, state.memberID)
	}

	// Members is shorter than MemberIDs while a member has been added but has not started.
	return time.Since(l.listedAt) >= l.cfg.MemberListInterval || view.ClusterID != clusterID ||
		len(view.Members) < len(view.MemberIDs) || slices.ContainsFunc(probers, mayHaveChanged)
}

// fetch requests the member list from all reachable voters. prev is the current View. The list is
// nil if no member returned a valid list, and voterIDs is nil if no quorum has confirmed the
// voters.
//
// The request is linearizable, so that the stale list of a partitioned member cannot shrink the
// cluster. Members older than etcd 3.5 ignore that option and return their local list.
func (l *memberLister) fetch(
	ctx context.Context, prev *View, probers []*prober, clusterID uint64,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	defer func() {
		if list != nil {
			l.listedAt = time.Now()
		}
	}()

	var linearizable, localOnly []*prober
	for _, p := range probers {
		state := p.state.Load()
		switch {
		case state.last.status != statusOK || !p.belongsTo(clusterID) || state.status.GetIsLearner():
			// Skip failing and foreign endpoints, and learners, which reject MemberList.
		case state.hasOnlyLocalMemberList():
			localOnly = append(localOnly, p)
		case state.last.isLeaderless || state.last.health == healthStalled:
			// A linearizable request would block and delay the round.
		default:
			linearizable = append(linearizable, p)
		}
	}

	req := &pb.MemberListRequest{Linearizable: true}
	linearizableLists := l.fetchMemberLists(ctx, linearizable, req, clusterID)
	localLists := l.fetchMemberLists(ctx, localOnly, req, clusterID)

	list, voterIDs = selectLinearizableList(linearizableLists, localLists)
	if list != nil {
		// Keep the previously confirmed voters unless a response contradicts them. For example, if
		// only one of three members responds and it lists the same three voters, they remain known.
		hasOtherVoters := func(resp *pb.MemberListResponse) bool {
			return resp != nil && !slices.Equal(sortedVoterIDs(resp), prev.VoterIDs)
		}
		if voterIDs == nil && prev.ClusterID == clusterID &&
			!slices.ContainsFunc(slices.Concat(linearizableLists, localLists), hasOtherVoters) {
			voterIDs = prev.VoterIDs
		}
		return list, voterIDs
	}

	// There is no linearizable list, so fall back to the lists of members older than 3.5. These
	// lists may be stale, and the previous voters are not carried over: selectLocalList must
	// confirm them again.
	list, voterIDs = selectLocalList(localOnly, localLists)
	if list != nil || prev.ClusterID == clusterID {
		return list, voterIDs
	}

	// The caller has no earlier list of this cluster to reuse, so ask the leaderless members.
	return l.fetchListWithoutLeader(ctx, probers, clusterID), nil
}

// fetchListWithoutLeader returns the local member list of the leaderless member with the highest
// applied index. It is the fallback when the cluster has had no quorum since the Tracker started
// following it. The list is good enough to find and compare the members, but not to attribute a
// divergence.
func (l *memberLister) fetchListWithoutLeader(ctx context.Context, probers []*prober, clusterID uint64) []*pb.Member {
	leaderless := slices.DeleteFunc(slices.Clone(probers), func(p *prober) bool {
		last := p.state.Load().last
		return last.status != statusOK || !p.belongsTo(clusterID) || last.isLearner || !last.isLeaderless
	})
	list, _ := selectLocalList(leaderless, l.fetchMemberLists(ctx, leaderless, &pb.MemberListRequest{}, clusterID))
	return list
}

// selectLinearizableList returns the first linearizable list whose voters are confirmed by a
// majority of those voters. Local lists count as confirmations. This prevents a zombie entry in one
// member's list (etcd #19557) from raising the quorum size or taking the place of a real member.
//
// If no list is confirmed, it returns the first one with nil voterIDs. The members can then be
// found and compared, but no divergence is attributed.
func selectLinearizableList(
	linearizable, local []*pb.MemberListResponse,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	for _, candidate := range linearizable {
		if candidate == nil {
			continue
		}

		// Each of the candidate's voters gets one vote, even if it responded at several endpoints.
		candidateVoters := sortedVoterIDs(candidate)
		var responded, agreeing []quorum.MemberID
		for _, other := range slices.Concat(linearizable, local) {
			id := quorum.MemberID(other.GetHeader().GetMemberId())
			if other == nil || !slices.Contains(candidateVoters, id) || slices.Contains(responded, id) {
				continue
			}
			responded = append(responded, id)
			if slices.Equal(candidateVoters, sortedVoterIDs(other)) {
				agreeing = append(agreeing, id)
			}
		}

		if quorum.IsMajority(len(agreeing), len(candidateVoters)) {
			return candidate.GetMembers(), candidateVoters
		}
		if list == nil {
			list = candidate.GetMembers()
		}
	}
	return list, nil
}

// selectLocalList determines the membership when only local member lists are available, as with
// etcd before 3.5. responses[i] is the response from probers[i]. It returns the list of the member
// with the highest applied index.
//
// voterIDs is non-nil only if all responses list the same voters and a majority of those voters
// have applied the commit index that they reported in the previous probe. Without voterIDs, no
// divergence is attributed to a minority.
//
// Under that condition, the result is as good as a linearizable list from the time of the previous
// probe. Voters change one at a time: the leader proposes a change only after it has applied the
// previous one, and a quorum must append the new entry, which also informs them that the previous
// change is committed. So any quorum that has applied its commit index includes a member that has
// applied at least the second-to-last change. Since all lists are equal, they show either the
// current voters or those before a change that is in progress. Every quorum of one of these
// configurations intersects every quorum of the other, so a member that agrees with a real quorum
// is never reported as the minority (the no false positives guarantee in
// docs/design/guarantees.md).
func selectLocalList(
	probers []*prober, responses []*pb.MemberListResponse,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	allAgree := true
	var upToDateVoters []quorum.MemberID
	var maxApplied uint64
	for i, resp := range responses {
		if resp == nil {
			// The member is up, since it just responded to Status, and its list might differ.
			allAgree = false
			continue
		}
		if list != nil && !slices.Equal(voterIDs, sortedVoterIDs(resp)) {
			allAgree = false
		}

		state := probers[i].state.Load()
		if applied := state.status.GetRaftAppliedIndex(); list == nil || applied > maxApplied {
			list = resp.GetMembers()
			voterIDs = sortedVoterIDs(resp)
			maxApplied = applied
		}

		id := quorum.MemberID(resp.GetHeader().GetMemberId())
		if state.appliedPrevCommit && slices.Contains(voterIDs, id) && !slices.Contains(upToDateVoters, id) {
			upToDateVoters = append(upToDateVoters, id)
		}
	}

	if !allAgree || !quorum.IsMajority(len(upToDateVoters), len(voterIDs)) {
		return list, nil
	}
	return list, voterIDs
}

// fetchMemberLists sends req to all probers concurrently. Element i of the result is the response
// from probers[i], or nil if there was no valid response.
func (l *memberLister) fetchMemberLists(
	ctx context.Context, probers []*prober, req *pb.MemberListRequest, clusterID uint64,
) []*pb.MemberListResponse {
	responses := make([]*pb.MemberListResponse, len(probers))
	var wg sync.WaitGroup
	for i, p := range probers {
		wg.Go(func() {
			l.cfg.runWithRecover(func() { responses[i] = l.fetchMemberList(ctx, p, req, clusterID) })
		})
	}
	wg.Wait()
	return responses
}

// fetchMemberList sends req to one endpoint and stores the list in its prober, where the
// router finds it. It returns nil if the request fails, the response is from another cluster, or
// the list is too large.
func (l *memberLister) fetchMemberList(
	ctx context.Context, p *prober, req *pb.MemberListRequest, clusterID uint64,
) *pb.MemberListResponse {
	ctx, cancel := context.WithTimeout(ctx, l.cfg.timeUnit)
	defer cancel()
	state := p.state.Load()
	resp, err := pb.NewClusterClient(state.conn).MemberList(ctx, req)
	if err != nil || resp.GetHeader().GetClusterId() != clusterID {
		return nil
	}

	result := &listing{conn: state.conn, identity: state.identity, listedAt: time.Now()}
	defer p.listing.Store(result)
	if result.oversizedReason = oversizedListReason(resp); result.oversizedReason != "" {
		result.members = p.memberList(state)
		return nil
	}

	// Keep an empty list non-nil, because nil means unknown.
	result.members = append([]*pb.Member{}, resp.GetMembers()...)
	return resp
}

// A listing is the result of the memberLister's last successful request to one endpoint. It is
// immutable once stored in a prober.
type listing struct {
	// members applies only to the etcd process that conn and identity describe.
	members []*pb.Member
	conn    *Conn
	identity
	listedAt time.Time

	// oversizedReason is set if the list was rejected as too large. members is then the earlier list.
	oversizedReason string
}

// The size of a member list is limited because each URL in it can cause a connection (the bounded
// resources guarantee in docs/design/guarantees.md). etcd recommends no more than seven members.
const (
	maxMembers    = 100
	maxClientURLs = 500
)

// oversizedListReason returns a message if the member list exceeds maxMembers or maxClientURLs, and
// "" otherwise.
func oversizedListReason(resp *pb.MemberListResponse) string {
	numURLs := 0
	for _, m := range resp.GetMembers() {
		numURLs += len(m.GetClientURLs())
	}
	if numMembers := len(resp.GetMembers()); numMembers > maxMembers || numURLs > maxClientURLs {
		return fmt.Sprintf("the endpoint reports %d members with %d client URLs (the limits are %d and %d), so it is "+
			"probably not an etcd server",
			numMembers, numURLs, maxMembers, maxClientURLs)
	}
	return ""
}

// sortedVoterIDs returns the IDs of the voting members in ascending order.
func sortedVoterIDs(resp *pb.MemberListResponse) []quorum.MemberID {
	var ids []quorum.MemberID
	for _, m := range resp.GetMembers() {
		if !m.GetIsLearner() {
			ids = append(ids, quorum.MemberID(m.GetID()))
		}
	}
	slices.Sort(ids)
	return ids
}

// The codec replaces gRPC's default for the whole process, because the responses to a repair's
// MemberRemove, MemberAdd and MemberPromote contain the member list too.
//
//nolint:gochecknoinits // gRPC allows a codec to be registered only during initialization.
func init() { encoding.RegisterCodecV2(memberListCodec{encoding.GetCodecV2(grpcproto.Name)}) }

// A memberListCodec is a gRPC codec that also accepts a member list whose text is not UTF-8. etcd 3.6
// sends a member's --name as it is, and package proto would reject the whole response.
type memberListCodec struct{ encoding.CodecV2 }

// Unmarshal implements [encoding.CodecV2].
func (c memberListCodec) Unmarshal(data mem.BufferSlice, message any) error {
	err := c.CodecV2.Unmarshal(data, message)
	if list, ok := message.(interface {
		proto.Message
		GetMembers() []*pb.Member
	}); ok && err != nil {
		return proto.Unmarshal(toValidUTF8(data.Materialize(), list.ProtoReflect().Descriptor()), list)
	}
	return err
}

// toValidUTF8 returns a copy of an encoded message in which each invalid byte of a string is replaced
// with U+FFFD, as in the member list that etcd stores. Malformed fields are copied as they are.
func toValidUTF8(message []byte, descriptor protoreflect.MessageDescriptor) (valid []byte) {
	for len(message) > 0 {
		number, wireType, size := protowire.ConsumeField(message)
		if size < 0 {
			return append(valid, message...)
		}
		_, _, tagSize := protowire.ConsumeTag(message)
		tag, value := message[:tagSize], message[tagSize:size]
		message = message[size:]

		if field := descriptor.Fields().ByNumber(number); field != nil && wireType == protowire.BytesType {
			content, _ := protowire.ConsumeBytes(value)
			if field.Kind() == protoreflect.StringKind {
				value = protowire.AppendString(nil, string(bytes.Runes(content)))
			} else if field.Kind() == protoreflect.MessageKind {
				value = protowire.AppendBytes(nil, toValidUTF8(content, field.Message()))
			}
		}
		valid = append(append(valid, tag...), value...)
	}
	return valid
}
