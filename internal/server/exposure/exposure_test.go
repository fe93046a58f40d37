package exposure

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A fixture runs a Tracker for the members 1, 2 and 3. An unprotected client is connected throughout.
type fixture struct {
	*Tracker
	latest  incident.History
	members []quorum.MemberID
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{members: []quorum.MemberID{1, 2, 3}}
	f.Tracker = New(Config{
		Incident:             func() incident.History { return f.latest },
		MemberIDs:            func() []quorum.MemberID { return f.members },
		LastUnprotectedWrite: time.Now,
	})
	go f.Run(t.Context())
	return f
}

func (f *fixture) open(id string, suspect quorum.MemberID) {
	f.latest = incident.History{State: incident.State{ID: id, Suspects: []quorum.MemberID{suspect}}}
}

// updateLater lets a second pass, and returns the time of the update that follows.
func (f *fixture) updateLater() time.Time {
	time.Sleep(time.Second)
	f.Notify()
	synctest.Wait()
	return time.Now()
}

func TestTracker_FreezesOnceNoSuspectCanLoseWrites(t *testing.T) {
	for name, contain := range map[string]func(*fixture){
		"the incident closes":    func(f *fixture) { f.latest.ClosedAt = time.Now() },
		"the suspect is removed": func(f *fixture) { f.members = f.members[:2] },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t)
				f.updateLater()
				assert.Nil(t, f.Frozen(), "there has been no incident")

				f.open("first", 3)
				f.updateLater()
				assert.Nil(t, f.Frozen(), "the suspect is still a member")

				for _, id := range []string{"first", "second"} {
					f.open(id, 3)
					contain(f)
					want := &status.Exposure{IncidentID: id, UnprotectedWriteAt: f.updateLater()}
					f.updateLater()
					assert.Equal(t, want, f.Frozen())
				}
			})
		})
	}
}

func TestTracker_ThawsIfIncidentGainsSuspect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		const removedMember = 4
		f.open("a", removedMember)
		f.updateLater()
		require.NotNil(t, f.Frozen())

		f.latest.Divergent = []quorum.MemberID{2}
		assert.Nil(t, f.Frozen(), "the claim must not wait for an update to be withdrawn")
		f.updateLater()

		f.latest.ClosedAt = time.Now()
		want := &status.Exposure{IncidentID: "a", UnprotectedWriteAt: f.updateLater()}
		assert.Equal(t, want, f.Frozen())
	})
}

func TestTracker_IsNotChangedByReading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.open("a", 3)
		f.latest.ClosedAt = time.Now()
		assert.Nil(t, f.Frozen())

		want := &status.Exposure{IncidentID: "a", UnprotectedWriteAt: f.updateLater()}
		assert.Equal(t, want, f.Frozen())
	})
}
