package monitor

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

type fakeIncident struct{ hasSkew, hasMismatch bool }

func (i *fakeIncident) HasRevisionSkew() bool { return i.hasSkew }
func (i *fakeIncident) RecordMismatch()       { i.hasMismatch = true }

func TestMonitor_ChecksNewConnections(t *testing.T) {
	type ids = []quorum.MemberID
	all, others := ids{1, 2, 3}, ids{1, 2}
	// The other members have no keys, and are at revision 100. The fields describe member 3.
	for name, tt := range map[string]struct {
		counts                                 []int64 // successive responses, followed by err or by zeros
		err                                    error
		revisionGap                            int64
		hasSkew, eventsMatch, isMember2Stopped bool

		wantPassed                ids
		wantRequests              int
		wantMismatch, wantFinding bool
	}{
		"healthy": {wantPassed: all, wantRequests: 1},
		"extra key": {
			counts: []int64{1, 1}, wantPassed: others, wantRequests: 2, wantMismatch: true, wantFinding: true,
		},
		"tie is counted again": {
			counts: []int64{1, 1}, isMember2Stopped: true,
			wantPassed: ids{1, 3}, wantRequests: 3, wantMismatch: true, wantFinding: true,
		},
		"count is not repeated":  {counts: []int64{1, 2}, wantPassed: all, wantRequests: 3, wantMismatch: true},
		"negative count":         {counts: []int64{-1}, wantPassed: all, wantRequests: 2},
		"count fails":            {err: status.Error(codes.Internal, ""), wantPassed: others, wantRequests: 3},
		"count times out":        {err: context.DeadlineExceeded, wantPassed: others, wantRequests: 1},
		"count is denied":        {err: rpctypes.ErrGRPCPermissionDenied, wantPassed: others, wantRequests: 1},
		"only the count matches": {revisionGap: 1, wantPassed: others, wantRequests: 1},
		"watch events match":     {revisionGap: 1, eventsMatch: true, wantPassed: all, wantRequests: 1},
		"known gap":              {revisionGap: 1, hasSkew: true, eventsMatch: true, wantPassed: others},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var numRequests atomic.Int64
				h := newHarness(t, func(m *etcdtest.Member) {
					m.Revision += tt.revisionGap
					header := &pb.ResponseHeader{ClusterId: m.ClusterID, MemberId: 3, Revision: m.Revision}
					m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
						if n := int(numRequests.Add(1)); n <= len(tt.counts) {
							return &pb.RangeResponse{Header: header, Count: tt.counts[n-1]}, nil
						}
						return &pb.RangeResponse{}, tt.err
					}
				})
				incident := &fakeIncident{hasSkew: tt.hasSkew}
				h.CheckNewConns(incident)
				if tt.eventsMatch {
					h.AcceptMatches(h.cfg.Members.View().Conns)
				}
				if tt.isMember2Stopped {
					h.Members[1].Stop()
				}
				for range 4 {
					time.Sleep(4 * time.Second)
					h.poll(t.Context())
				}

				var passed ids
				for _, m := range h.Members {
					if h.cfg.Members.RoutingDecision().RestartChecks[m.Endpoint()] == endpoint.RestartCheckPassed {
						passed = append(passed, m.ID)
					}
				}
				isCount := func(f divergence.Finding) bool { return f.Kind == divergence.KeyCountMismatch }
				assert.Equal(t, tt.wantPassed, passed)
				assert.EqualValues(t, tt.wantRequests, numRequests.Load(), "count requests")
				assert.Equal(t, tt.wantMismatch, incident.hasMismatch, "mismatch")
				assert.Equal(t, tt.wantFinding, slices.ContainsFunc(h.findings, isCount), "finding")
			})
		})
	}
}

func TestMonitor_RecordsCountMismatchWithoutWaitingForSlowMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, incident := newHarness(t, func(m *etcdtest.Member) {
			header := &pb.ResponseHeader{ClusterId: m.ClusterID, MemberId: 3, Revision: m.Revision}
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				return &pb.RangeResponse{Header: header, Count: 1}, nil
			}
		}), &fakeIncident{}
		isCounting, release := make(chan struct{}), make(chan struct{})
		h.Members[1].Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				close(isCounting)
				<-release
				return nil, status.Error(codes.Internal, "")
			}
		})
		h.CheckNewConns(incident)

		var poll sync.WaitGroup
		poll.Go(func() { h.poll(t.Context()) })
		<-isCounting
		synctest.Wait()
		assert.True(t, incident.hasMismatch)
		close(release)
		poll.Wait()
	})
}

// A member with a gap can happen to make the same change as the majority at the same revision.
func TestMonitor_IgnoresMatchingEventsOnceGapIsKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, incident := newHarness(t, func(m *etcdtest.Member) { m.Revision++ }), &fakeIncident{}
		hasPassed := func() bool {
			h.pollOnce()
			return h.cfg.Members.RoutingDecision().RestartChecks[h.Members[2].Endpoint()] == endpoint.RestartCheckPassed
		}
		h.CheckNewConns(incident)
		require.False(t, hasPassed())
		h.AcceptMatches(h.cfg.Members.View().Conns)
		incident.hasSkew = true
		assert.False(t, hasPassed())
		incident.hasSkew = false
		assert.True(t, hasPassed())
	})
}

func TestMonitor_ReleasesClientsOfMemberThatDeniesReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCPermissionDenied })
		h.CheckNewConns(&fakeIncident{})
		h.cfg.Members.SetRestartChecksEnabled(true)
		h.pollOnce()
		checks := h.cfg.Members.RoutingDecision().RestartChecks
		assert.Equal(t, endpoint.RestartCheckImpossible, checks[h.Members[2].Endpoint()])
	})
}
