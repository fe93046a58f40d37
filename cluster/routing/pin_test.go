package routing

import (
	"encoding/json"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"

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
