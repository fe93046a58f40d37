package shadow

import (
	"testing"
	"testing/synctest"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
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
			synctest.Test(t, func(t *testing.T) {
				f := newDetectorFixture(t)
				f.setRecordOnAll(defaultRecord())
				tc.disrupt(f)
				f.observe(f.putCall())
				f.waitFor("the check to complete", func() bool { return f.numCompletedChecks() > 0 })
				f.stopDetector() // This waits until the result has been recorded.

				if got := sumMetric(t, f.registry, "parallax_shadow_verified_writes_total"); got != tc.want {
					t.Errorf("%v writes are verified, want %v", got, tc.want)
				}
			})
		})
	}
}

func TestDetector_VerifiesWritesWithoutLearner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake := etcdtest.Start(t, 4, 10)
		fake.Members[3].Update(func(m *etcdtest.Member) { m.IsLearner, m.Revision = true, 2 })
		f := startDetector(t, fake)
		f.waitForMemberCount(4)
		f.waitForBatchSupport()
		f.observe(f.putCall())
		f.waitFor("the write to be verified", func() bool {
			return sumMetric(t, f.registry, "parallax_shadow_verified_writes_total") == 1
		})
		if got := f.numReads(3); got != 0 {
			t.Errorf("the learner was read %d times, want 0", got)
		}
	})
}
