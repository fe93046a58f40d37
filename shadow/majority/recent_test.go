package majority

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

func TestRecentKeys_ConfirmsOnlyVersionAtRevision(t *testing.T) {
	key := []byte("k")
	put := &mvccpb.KeyValue{Key: key, ModRevision: 5}
	present, absent := claim.ContentOf(false, put), claim.Content{}
	r := new(recentKeys)
	confirms := func(content claim.Content, revision int64) bool {
		return r.confirms(claim.Claim{Key: key, Revision: revision, Content: content})
	}

	r.add([]*mvccpb.Event{{Kv: put}})
	assert.True(t, confirms(present, 5))
	assert.False(t, confirms(absent, 5))
	assert.False(t, confirms(absent, 4), "the watch has delivered no earlier version")
	assert.False(t, confirms(present, 6), "the watch has not reached the revision")

	r.add([]*mvccpb.Event{{Type: mvccpb.DELETE, Kv: &mvccpb.KeyValue{Key: key, ModRevision: 6}}})
	assert.True(t, confirms(absent, 6))
	assert.False(t, confirms(present, 6))
	assert.True(t, confirms(present, 5), "the previous version")

	slot, _ := r.slotOf(key)
	slot.Load().hash++
	assert.False(t, confirms(absent, 6), "the slot belongs to another key")
	r.add([]*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: key, ModRevision: 7}}})
	assert.False(t, confirms(absent, 6), "the previous version belongs to another key")
}

func TestWatchState_ConfirmsClaimOnlyWithMajority(t *testing.T) {
	kv := &mvccpb.KeyValue{Key: []byte("k"), ModRevision: 5}
	recent := new(recentKeys)
	recent.add([]*mvccpb.Event{{Kv: kv}})

	for name, tt := range map[string]struct {
		deliveredBy, avoided ids
		rangeEnd             string
		want                 bool
	}{
		"one peer":                       {deliveredBy: ids{2}, want: true},
		"only the member":                {deliveredBy: ids{1}},
		"avoided peer":                   {deliveredBy: ids{1, 2}, avoided: ids{2}, want: true}, // its changes count
		"one peer of an avoided member":  {deliveredBy: ids{1, 2}, avoided: ids{1}},
		"two peers of an avoided member": {deliveredBy: ids{2, 3}, avoided: ids{1}, want: true},
		"range that may have other keys": {deliveredBy: ids{1, 2, 3}, rangeEnd: "l"},
	} {
		s := watchState{
			tally: tally{voters: ids{1, 2, 3}, avoided: tt.avoided},
			byID:  map[quorum.MemberID]*voter{1: newVoter(), 2: newVoter(), 3: newVoter()},
		}
		for _, id := range tt.deliveredBy {
			s.byID[id].recent.Store(recent)
		}
		c := claim.Claim{Key: kv.Key, End: []byte(tt.rangeEnd), Revision: 5, Content: claim.ContentOf(false, kv)}
		assert.Equal(t, tt.want, s.isConfirmedByWatches(1, c), name)
	}
}
