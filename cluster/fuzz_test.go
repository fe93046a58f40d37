package cluster

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// FuzzPublishView feeds a Tracker arbitrary encoded Status and MemberList
// responses from two members, and checks that it builds a usable View.
func FuzzPublishView(f *testing.F) {
	marshal := func(m proto.Message) []byte {
		b, _ := proto.Marshal(m)
		return b
	}
	header := &pb.ResponseHeader{ClusterId: 100, MemberId: 1, Revision: 7, RaftTerm: 2}
	seedList := marshal(&pb.MemberListResponse{Header: header, Members: []*pb.Member{
		{ID: 1, ClientURLs: []string{"http://127.0.0.1:1"}},
		{ID: 2, IsLearner: true, ClientURLs: []string{"", "https://127.0.0.1:1"}},
	}})
	seedStatus := marshal(&pb.StatusResponse{
		Header: header, Version: "3.4.1", Leader: 1, RaftIndex: 9, RaftAppliedIndex: 9,
	})
	f.Add(seedStatus, seedList, seedList)
	f.Add([]byte{}, []byte{}, seedList)

	f.Fuzz(func(t *testing.T, encodedStatus, encodedList1, encodedList2 []byte) {
		var status pb.StatusResponse
		lists := []*pb.MemberListResponse{{}, {}}
		if proto.Unmarshal(encodedStatus, &status) != nil ||
			proto.Unmarshal(encodedList1, lists[0]) != nil ||
			proto.Unmarshal(encodedList2, lists[1]) != nil {
			return // gRPC would reject the response
		}
		if oversizedListReason(lists[0]) != "" || oversizedListReason(lists[1]) != "" {
			return
		}

		tracker := NewTracker(Config{Endpoints: []endpoint.Endpoint{
			{Scheme: "http", Address: "127.0.0.1:1"},
			{Scheme: "http", Address: "127.0.0.1:2"},
		}})
		defer tracker.closeAllConns()
		for _, ep := range tracker.Endpoints() {
			state := probeState{probedAt: time.Now(), conn: tracker.connect(tracker.probers.at(ep))}
			state.recordStatus(&status, time.Now())
			state.recordStatus(&status, time.Now())
			tracker.probers.at(ep).state.Store(&state)
		}

		probers, clusterID := tracker.probers.all(), max(status.GetHeader().GetClusterId(), 1) // a View always has one
		for _, responses := range [][]*pb.MemberListResponse{lists, {lists[0], nil}, {nil, lists[1]}} {
			list, voterIDs := selectLinearizableList(responses, responses)
			localList, localVoterIDs := selectLocalList(probers, responses)
			tracker.publishView(clusterID, list, voterIDs, probers)
			tracker.publishView(clusterID, localList, localVoterIDs, probers)
			for _, m := range tracker.View().Members {
				if m.prober == nil || tracker.View().Member(m.ID) == nil {
					t.Errorf("member %s has no prober or cannot be found by ID", m.ID)
				}
				m.LastProbe()
			}
		}
		tracker.routes.update()
	})
}
