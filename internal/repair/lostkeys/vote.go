package lostkeys

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// requestTimeout limits the wait for a request that reads no keys.
	requestTimeout = 10 * time.Second
	// hashTimeout limits the wait for a member to hash its whole database.
	hashTimeout = 5 * time.Minute
	// maxVoteRounds limits how many times [compareHashKV] requests the members'
	// hashes while it waits for a stable result.
	maxVoteRounds = 4
)

// A hashKVComparison divides members into groups that have the same history.
type hashKVComparison struct {
	// groups is sorted by the first member of each group.
	groups []verify.Group
	// failures holds the reason for each member that is in no group.
	failures map[quorum.MemberID]error
}

// compareHashKV groups members, which must be sorted by ID, by their HashKV.
// That call covers overwritten values, and does not crash a member whose
// records are missing. A compaction between two members' responses makes their
// hashes differ, so a disagreement counts only if the next round repeats it.
func compareHashKV(ctx context.Context, members []*cluster.Member) (hashKVComparison, error) {
	var previous hashKVComparison
	for range maxVoteRounds {
		v := compareHashKVOnce(ctx, members)
		if ctx.Err() != nil {
			return hashKVComparison{}, context.Cause(ctx)
		}
		sameMembers := func(a, b verify.Group) bool { return slices.Equal(a.Members, b.Members) }
		if len(v.groups) == 1 && len(v.failures) == 0 ||
			previous.failures != nil && slices.EqualFunc(v.groups, previous.groups, sameMembers) {
			return v, nil
		}
		previous = v
	}
	return hashKVComparison{}, errors.New(
		"the members' hashes kept changing, so no majority could be determined; try again")
}

// A hashKVGroupKey is the value by which [compareHashKVOnce] groups members.
// It is equal for members that have the same history.
type hashKVGroupKey struct {
	hash            uint32
	compactRevision int64
	// currentRevisionIfIdle is the member's revision if the cluster is idle, and 0
	// if not.
	currentRevisionIfIdle int64
	// hasNotReachedHashRevision is true if the member has applied all committed
	// raft log entries, but has not reached the revision that was to be hashed. The
	// other fields are then zero.
	hasNotReachedHashRevision bool
}

func compareHashKVOnce(ctx context.Context, members []*cluster.Member) hashKVComparison {
	// Read the revisions twice, so that replication lag is not mistaken for
	// divergence. By the second linearizable read, a healthy member has reached
	// every revision that another healthy member reported in the first.
	first, _ := queryAllMembers(ctx, members, readMemberRevision)
	second, failures := queryAllMembers(ctx, members, readMemberRevision)

	var revisions []int64
	for _, p := range first {
		revisions = append(revisions, p.revision)
	}
	slices.Sort(revisions)
	// Revision 0 hashes the latest revision. On an idle cluster, that also exposes
	// a member whose only difference is an additional last write.
	var revision int64
	if len(revisions) > 0 && !maps.Equal(first, second) {
		revision = revisions[(len(revisions)-1)/2]
	}

	ballots, failures := queryAllMembers(ctx, members, func(
		ctx context.Context, m *cluster.Member,
	) (hashKVGroupKey, error) {
		if err := failures[m.ID]; err != nil {
			return hashKVGroupKey{}, err
		}
		return readHashKVGroupKey(ctx, m, revision, second[m.ID])
	})
	v := hashKVComparison{failures: failures}
	groupIndexes := map[hashKVGroupKey]int{}
	for _, m := range members {
		b, hasVoted := ballots[m.ID]
		if !hasVoted {
			continue
		}
		if _, exists := groupIndexes[b]; !exists {
			groupIndexes[b] = len(v.groups)
			v.groups = append(v.groups, verify.Group{})
		}
		group := &v.groups[groupIndexes[b]]
		group.Members = append(group.Members, m.ID)
	}
	return v
}

func readHashKVGroupKey(
	ctx context.Context, m *cluster.Member, hashRevision int64, current memberRevision,
) (groupKey hashKVGroupKey, err error) {
	if current.hasAppliedAllCommitted && current.revision < hashRevision {
		return hashKVGroupKey{hasNotReachedHashRevision: true}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, hashTimeout)
	defer cancel()
	resp := m.HashKV(ctx, hashRevision)
	if err := responseError(resp); err != nil {
		return hashKVGroupKey{}, err
	}
	groupKey = hashKVGroupKey{hash: resp.Body.GetHash(), compactRevision: resp.Body.GetCompactRevision()}
	if hashRevision == 0 {
		groupKey.currentRevisionIfIdle = current.revision
	}
	return groupKey, nil
}

// A memberRevision holds a member's current revision, and whether the member
// was up to date when it reported that revision.
type memberRevision struct {
	revision int64
	// hasAppliedAllCommitted is true if the member has applied every entry that was
	// committed when it was asked. That cannot be established without a quorum.
	hasAppliedAllCommitted bool
}

func readMemberRevision(ctx context.Context, m *cluster.Member) (memberRevision, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp := m.Status(ctx)
	if err := responseError(resp); err != nil {
		return memberRevision{}, err
	}
	if resp.Body.GetLeader() != 0 {
		if read := m.LinearizableRevision(ctx); responseError(read) == nil {
			return memberRevision{revision: read.Body.GetHeader().GetRevision(), hasAppliedAllCommitted: true}, nil
		}
	}
	return memberRevision{revision: resp.Body.GetHeader().GetRevision()}, nil
}

// queryAllMembers calls ask for all members concurrently.
func queryAllMembers[T any](
	ctx context.Context, members []*cluster.Member, ask func(context.Context, *cluster.Member) (T, error),
) (map[quorum.MemberID]T, map[quorum.MemberID]error) {
	var (
		mu sync.Mutex
		wg sync.WaitGroup
	)
	results, failures := map[quorum.MemberID]T{}, map[quorum.MemberID]error{}
	for _, m := range members {
		wg.Go(func() {
			result, err := ask(ctx, m)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failures[m.ID] = err
			} else {
				results[m.ID] = result
			}
		})
	}
	wg.Wait()
	return results, failures
}

func responseError[T any](resp cluster.Response[T]) error {
	switch {
	case errors.Is(resp.Err, rpctypes.ErrGRPCPermissionDenied):
		return errors.New("permission denied; this command requires etcd's root role")
	case resp.Err != nil:
		return errors.New(status.Convert(resp.Err).Message())
	case resp.IDMismatch:
		return errors.New("a different member responded at this member's address")
	}
	return nil
}
