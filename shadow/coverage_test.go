package shadow

import (
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestDetector_CountsWriteAsVerifiedOnlyIfAllMembersAgree(t *testing.T) {
	for _, tc := range []struct {
		name    string
		disrupt func(*detectorFixture)
		want    float64
	}{
		{"all members agree", func(*detectorFixture) {}, 1},
		{"a member differs", (*detectorFixture).dropKeysOnThirdMember, 0},
		{"a member is down", func(f *detectorFixture) { f.cluster.Members[2].Stop() }, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			f := newDetectorFixture(t)
			f.setRecordOnAll(defaultRecord())
			tc.disrupt(f)
			f.Sampler().Observe(f.putCall())
			f.waitFor("the check to complete", func() bool { return f.numCompletedChecks() > 0 })
			f.stopDetector() // This waits until the result has been recorded.

			if got := sumMetric(t, f.registry, "parallax_shadow_verified_writes_total", ""); got != tc.want {
				t.Errorf("%v writes are verified, want %v", got, tc.want)
			}
		})
	}
}

func TestVerifiesWrite_RequiresEveryMemberAtRevisionOfWrite(t *testing.T) {
	task := &sampler.Task{Range: kvcheck.Range{Key: []byte("a"), Revision: 7}}
	view := &cluster.View{Members: make([]*cluster.Member, 3)}
	for _, tc := range []struct {
		numResponses int
		revision     int64
		want         bool
	}{{3, 7, true}, {2, 7, false}, {3, 8, false}} {
		res := kvcheck.Result{Verdict: verify.Consistent, Range: kvcheck.Range{Key: task.Key, Revision: tc.revision}}
		for range tc.numResponses {
			res.Responses = append(res.Responses, kvcheck.Response{Status: kvcheck.OK, Epoch: 1})
		}
		if got := verifiesWrite(task, view, res); got != tc.want {
			t.Errorf("verifiesWrite = %t for %d responses at revision %d", got, tc.numResponses, tc.revision)
		}
	}
}
