package majority

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

func spanOf(key string) keyspan.Span { return keyspan.Of([]byte(key), nil) }

func (f *fixture) isUnverified(member quorum.MemberID, key string, since time.Time) bool {
	return slices.ContainsFunc(f.UnverifiedSince(member, since), spanOf(key).Overlaps)
}

func TestGate_RemembersOnlyKeysOfUnprotectedResponses(t *testing.T) {
	simulate(t, func(f *fixture) {
		write := f.put(f.m1)
		f.want(f.repeat(rangeMethod, write), protected) // reads the key "absent"
		require.Empty(t, f.UnverifiedSince(f.m1.ID, time.Time{}))

		f.cfg.Pause.SetPaused(true)
		f.want(f.repeat(rangeMethod, write), unprotected)
		assert.True(t, f.isUnverified(f.m1.ID, "absent", time.Time{}))
		assert.False(t, f.isUnverified(f.m1.ID, "other", time.Time{}), "another key")
		assert.False(t, f.isUnverified(f.m2.ID, "absent", time.Time{}), "another member")
		assert.False(t, f.isUnverified(f.m1.ID, "absent", time.Now().Add(time.Second)), "after a later scan")
	})
}

func TestGate_RemembersWatchThatResumesBeforeComparison(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.wantWrites(protected, protected)
		f.m1.DropConnections() // the comparisons with m1 start over
		time.Sleep(settleTime)
		header := f.put(f.m1).header

		starts := map[string]int64{"present": 0, "compared": header.Revision, "older": header.Revision - 1}
		for key, start := range starts {
			c := openCall(f.gate, pb.Watch_Watch_FullMethodName)
			request := marshal(t, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
				CreateRequest: &pb.WatchCreateRequest{Key: []byte(key), StartRevision: start},
			}})
			c.RequestData(request, len(request), true)
			f.want(reply{c, header}, protected)
			assert.Equal(t, key == "older", f.isUnverified(f.m1.ID, key, time.Time{}), key)
		}
	})
}

func TestGate_RemembersAllKeysAfterUndecodedCall(t *testing.T) {
	simulate(t, func(f *fixture) {
		openCall(f.gate, rangeMethod).End(-1, true)
		assert.True(t, f.isUnverified(f.m1.ID, "any", time.Time{}))
		assert.False(t, f.isUnverified(f.m2.ID, "any", time.Time{}))
	})
}

func TestUnverifiedKeys_ForgetsNoKeyAtItsLimit(t *testing.T) {
	const numKeys = 3 * maxUnverifiedSpans
	var u unverifiedKeys
	at := func(i int) time.Time { return time.Unix(int64(i), 0) }
	for i := range numKeys {
		u.add(1, spanOf(fmt.Sprint(i)), at(i))
	}

	require.LessOrEqual(t, len(u.lastAt), maxUnverifiedSpans)
	for i := range numKeys {
		require.True(t, slices.ContainsFunc(u.since(1, at(i)), spanOf(fmt.Sprint(i)).Overlaps), "key %d", i)
	}
	assert.Len(t, u.since(1, at(numKeys-1)), 1, "a later scan outdates the merged keys")
	assert.Empty(t, u.since(2, time.Time{}), "another member has relayed none of the keys")
}
