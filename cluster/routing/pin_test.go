package routing

import (
	"encoding/json"
	"reflect"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// The scenarios pass the pin directly across a simulated restart, whereas
// Parallax stores it as JSON.
func TestClusterPin_JSONRoundTrip(t *testing.T) {
	endpoints := []endpoint.Endpoint{httpEndpoint("10.0.0.1:2379"), httpEndpoint("[::1]:2379")}
	want := ClusterPin{
		ClusterID:           1 << 63,
		LatestRevision:      1000,
		ConfiguredEndpoints: endpoints,
		Voters:              []Voter{{ID: 2, Addresses: endpoints[:1]}},
		LatestCommitIndex:   1200,
		PreviousCluster:     &Cluster{ID: 7, VoterIDs: []uint64{1 << 63}, Revision: 5, CommitIndex: 9},
		Rejected: map[endpoint.Endpoint]Cluster{
			endpoints[1]: {ID: 1 << 63, VoterIDs: []uint64{1}, Revision: 1, HasRestoreProof: true},
		},
	}
	encoded, err := json.Marshal(want)
	require.NoError(t, err)
	var decoded ClusterPin
	require.NoError(t, json.Unmarshal(encoded, &decoded))
	if got := decoded.ResetIfEndpointsReplaced(endpoints); !reflect.DeepEqual(got, want) {
		t.Errorf("%s was restored as %+v, want %+v", encoded, got, want)
	}
}

// The durability check applies the revisions that it saw earlier only within one lineage.
func TestClusterPin_KeepsLineageOnlyAfterRecovery(t *testing.T) {
	s := newScenario()
	s.serverAt("m1").Configured, s.AcceptClusterFlagValue = true, AcceptAny
	require.Equal(t, s.startedAt.UnixNano(), s.observe(t, "m1 A1/1 @1000").Pin.LineageID)
	s.tick()
	require.Equal(t, s.startedAt.UnixNano(), s.observe(t, "m1 B1/1 from-a-backup").Pin.LineageID)
	require.Equal(t, s.now.UnixNano(), s.observe(t, "m1 C1/1 @1").Pin.LineageID)
}

func TestClusterPin_FollowsVotersThatHaveLeader(t *testing.T) {
	for name, tt := range map[string]struct{ observed, want string }{
		"one voter is ahead":          {"m1 @200", "A/123 @200"},
		"others are ahead":            {"m1 @200 leaderless; m4 A4/123 @200 learner; m5 B5/5 @200", "A/123 @100"},
		"a lagging minority is up":    {"m1 @90; m2 unreachable; m3 unreachable", "A/123 @100"},
		"a majority has gone back":    {"m1 @90; m2 @90; m3 unreachable", "A/123 @90"},
		"most list a new voter":       {"m1 A1/4321; m2 A2/1234", "A/1234 @100"},
		"they have no leader":         {"m1 A1/1234 leaderless; m2 A2/1234 leaderless", "A/123 @100"},
		"tie with a longer list":      {"m1 A1/1234; m3 unreachable", "A/123 @100"},
		"tie with a shorter list":     {"m1 A1/12; m3 unreachable", "A/123 @100"},
		"peers were removed":          {"m1 A1/1 reconfigured", "A/1 @100"},
		"wiped on an open connection": {"m1 A1/1 @1 reconfigured", "A/123 @100"},
	} {
		s := newHealthyScenario(t)
		s.observe(t, "m1 A1/123 @100; m2 @100; m3 @100")
		pinned := s.observe(t, tt.observed).Pin.Cluster()
		assert.Equal(t, tt.want, formatCluster(pinned), name)
		assert.EqualValues(t, pinned.Revision, pinned.CommitIndex, name)
	}
}

func TestClusterPin_KeepsAddressUntilVoterHasLeftIt(t *testing.T) {
	for observed, want := range map[string][]string{
		"m1 unreachable":                     {"m1", "configured", "pod"}, // still advertised
		"configured unreachable":             {"m1", "configured", "pod"},
		"pod unreachable":                    {"m1", "configured"},
		"m1 slow; configured slow; pod slow": {"m1", "configured", "pod"},
		"m1 A1/1; configured slow; pod slow": {"configured", "pod"},
	} {
		s := newHealthyScenario(t)
		s.Pin.ConfiguredEndpoints = []endpoint.Endpoint{httpEndpoint("configured")}
		earlier := s.observe(t, "configured A1/123; pod A1/123").Pin

		var got []string
		for _, ep := range s.observe(t, observed).Pin.Voters[0].Addresses {
			got = append(got, ep.Address)
		}
		assert.Equal(t, want, got, observed)
		assert.Len(t, earlier.Voters[0].Addresses, 3, "a published pin must not change")
	}
}

func TestRouter_ChoosesFirstPin(t *testing.T) {
	for name, tt := range map[string]struct {
		observed      string
		wantClusterID uint64
	}{
		"more writes":                    {"m1 A1/12 @5; m2 B1/12 @50", 'B'},
		"a leader outweighs writes":      {"m1 A1/12 @5; m2 B1/12 @50 leaderless", 'A'},
		"a bumped revision is no writes": {"m1 A1/12 @1000 from-a-backup; m2 B1/12 @50", 'B'},
		"a long log is no writes":        {"m1 A1/12 @5 index=1000; m2 B1/12 @50 index=0", 'B'},
		"not a learner's cluster":        {"m1 A1/12 @5; m2 B3/12 @50 learner", 'A'},
		"not through a loop":             {"m1 A1/12 @5; m2 B1/12 @50 loop", 'A'},
		"not a discovered cluster":       {"m1 A1/12 @5; m2 slow; m3 B1/12 @50", 'A'},
		"m2 has not been probed":         {"m1 A1/12 @5", 0},
		"m1 may be wiped, and is alone":  {"m1 A1/1 @5; m2 rejects-status", 0},
		"m1 may be wiped, and is empty":  {"m1 A1/12 @1; m2 rejects-status", 0},
		"m1 has peers and data":          {"m1 A1/12 @2; m2 rejects-status", 'A'},
	} {
		s := newScenario()
		s.serverAt("m1").Configured, s.serverAt("m2").Configured = true, true
		assert.Equal(t, tt.wantClusterID, s.observe(t, tt.observed).Pin.ClusterID, name)
	}
}

func TestClusterPin_AvoidsOnlyDivergentMemberAcrossSwitch(t *testing.T) {
	s := newHealthyScenario(t)
	s.avoidedIDs = []quorum.MemberID{3}
	assert.Equal(t, ReasonUnidentified, s.observe(t, "m2 unidentified").Exclusions[0].Reason)

	for _, server := range s.servers {
		server.ClusterID = 'B'
	}
	decision := s.updateRouter()
	require.NotNil(t, decision.ClusterSwitch)
	assert.True(t, decision.IsDrained(3))
}

func TestRouter_RemembersRefusedClusters(t *testing.T) {
	for name, tt := range map[string]struct {
		history []string // what responds at the only endpoint
		want    string
	}{
		"the previous cluster returns, lagging": {[]string{"A1/1 @100", "A2/2", "A1/1 @90"}, "A/2 @100"},
		"the previous cluster was restored too": {[]string{"A1/1 @100 index=9", "B1/1", "A1/1"}, "B/1 @100"},
		"the previous cluster is restored anew": {[]string{"A1/1 @100 index=9", "B1/1", "A1/1 index=5"}, "A/1 @100"},
		"a rejected cluster receives writes":    {[]string{"A1/12 @100", "A1/1 @1", "@100"}, "A/12 @100"},
		"another cluster ID was rejected":       {[]string{"A1/12 @100", "B1/1 @1", "A1/1 @100"}, "A/1 @100"},
		"a member was still replaying its log":  {[]string{"A1/12 @9", "A1/1 @1 leaderless", "healthy @9"}, "A/1 @9"},
	} {
		s := newScenario()
		s.serverAt("m1").Configured = true
		for _, words := range tt.history {
			s.observe(t, "m1 "+words)
		}
		assert.Equal(t, tt.want, formatCluster(s.Pin.Cluster()), name)
	}
}
