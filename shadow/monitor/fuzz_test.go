package monitor

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// FuzzStatus feeds arbitrary Status responses from two members to the revision
// comparison. No input may cause a panic, and members that return identical
// responses must never be reported as divergent.
func FuzzStatus(f *testing.F) {
	status := func(revision int64, commitIndex, appliedIndex uint64) []byte {
		encoded, _ := proto.Marshal(&pb.StatusResponse{
			Header:           &pb.ResponseHeader{Revision: revision},
			RaftIndex:        commitIndex,
			RaftAppliedIndex: appliedIndex,
			Leader:           1,
		})
		return encoded
	}
	f.Add(status(7, 9, 9), status(8, 10, 10), status(1<<62, 0, 1), status(-1, 1<<63, 0))
	f.Add(status(3, 3, 3), status(2, 3, 3), []byte{}, status(9, 9, 9))
	// This seed can produce a divergence if one member returns it in reverse.
	f.Add(status(3, 9, 9), status(4, 10, 10), status(3, 10, 10), status(3, 10, 10))

	f.Fuzz(func(t *testing.T, a, b, c, d []byte) {
		var responses []*pb.StatusResponse
		for _, encoded := range [][]byte{a, b, c, d} {
			resp := new(pb.StatusResponse)
			if proto.Unmarshal(encoded, resp) != nil {
				return // gRPC would reject the response
			}
			responses = append(responses, resp)
		}

		for _, sameOrder := range []bool{true, false} {
			r := newRecorder()
			record := func(memberID quorum.MemberID, resp *pb.StatusResponse) {
				sample := newStatusSample(&conns[1], resp)
				sample.MemberID = memberID
				r.observe(sample)
			}

			for i := range 3 * len(responses) {
				n := i % len(responses)
				record(1, responses[n])
				if !sameOrder {
					n = len(responses) - 1 - n
				}
				record(2, responses[n])
			}

			groups, _ := groupByRevision(slices.Collect(maps.Values(r.ledgers)), time.Time{})
			if sameOrder {
				assert.Empty(t, r.gaps, "identical responses gave gaps")
				assert.LessOrEqual(t, len(groups), 1, "identical responses gave the groups %+v", groups)
			}
		}
	})
}
