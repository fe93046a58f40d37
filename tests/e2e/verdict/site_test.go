package verdict

import (
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// logLength is the number of raft entries that a leader keeps. It is more than a test's clients write while a
// member is down, so that only [site.sendSnapshot] causes a raft snapshot.
const logLength = 200

// A site is a cluster with an operator, and a record of the data that the cluster must have.
type site struct {
	*operator.Operator
	numFaults int

	mu sync.Mutex
	// want holds the right values of the application's keys, including every write that a proxy has acknowledged.
	want map[string]string
}

func startSite(t *testing.T, opts cluster.Options) *site {
	t.Helper()
	opts.ElectionTimeout = time.Second
	// The strict check would delay each repair by five seconds.
	opts.ExtraFlags = []string{
		"--snapshot-count=10", fmt.Sprint("--snapshot-catchup-entries=", logLength), "--strict-reconfig-check=false",
	}
	s := &site{Operator: operator.Start(t, operator.Layout{Options: opts})}
	s.want = s.ReadAll(s.Members[0])
	return s
}

// A damage makes a running member differ from the others in one key.
type damage string

const (
	skippedWrite damage = "skipped write"
	corruptValue damage = "corrupt value"
)

func forEachDamage(t *testing.T, test func(*testing.T, damage)) {
	t.Helper()
	for _, d := range []damage{skippedWrite, corruptValue} {
		t.Run(string(d), func(t *testing.T) {
			t.Parallel()
			test(t, d)
		})
	}
}

// inflict damages m, and returns the damaged key, whose right value is [operator.CorrectValue]. A key that m has
// skipped is not expected yet, because a missing key can go unnoticed for a moment while another member is down.
func (s *site) inflict(d damage, m *cluster.Member) (key string) {
	s.Helper()
	s.numFaults++
	if d == corruptValue {
		key = s.Key(s.numFaults)
		s.EditDB(m, func(db string) error { return fault.ChangeValue(db, key, operator.WrongValue) })
	} else {
		key = s.Key(fmt.Sprint("skipped-", s.numFaults))
		require.NoError(s.T, fault.ReproduceIssue18667(s.Context(), m.Client(), "/read", key, operator.CorrectValue))
	}
	require.NoError(s.T, s.WaitApplied(s.Context()))
	return key
}

// stop stops a member whose peers keep their quorum.
func (s *site) stop(m *cluster.Member) {
	s.Helper()
	require.NoError(s.T, m.Stop())
	require.NoError(s.T, s.WaitReady(s.Context()))
}

// start starts a member, and waits until it has caught up.
func (s *site) start(m *cluster.Member) {
	s.Helper()
	require.NoError(s.T, m.Start(s.Context()))
	require.NoError(s.T, s.WaitApplied(s.Context()))
}

// sendSnapshot starts the stopped receiver so far behind that sender replaces its data with a raft snapshot.
func (s *site) sendSnapshot(sender, receiver *cluster.Member) {
	s.Helper()
	var writers errgroup.Group
	writers.SetLimit(20)
	for range logLength + 30 {
		writers.Go(func() error {
			_, err := sender.Client().Put(s.Context(), s.Key("filler"), "v")
			return err
		})
	}
	require.NoError(s.T, writers.Wait())

	s.MakeLeader(sender)
	s.start(receiver)
	sent := fmt.Sprintf(`etcd_network_snapshot_receive_success{From=%q}`, sender.HexID())
	harness.Eventually(s.T, receiver.Name+" to count a snapshot from "+sender.Name, func() bool {
		return harness.MemberMetrics(s.T, s.Cluster, receiver)[sent] > 0
	})
}

// expect records that every later read must return key with [operator.CorrectValue].
func (s *site) expect(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.want[key] = operator.CorrectValue
}

func (s *site) expected() map[string]string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.want)
}

// assertRightData reads directly from the members.
func (s *site) assertRightData(members ...*cluster.Member) {
	s.Helper()
	for _, m := range members {
		want := s.expected()
		if wrong := wrongKeys(s.ReadAll(m), want); wrong != "" {
			s.Errorf("%s has wrong data: %s", m.Name, wrong)
		}
	}
}

// assertRecovered verifies that the members are identical, and that none of the right data is lost.
func (s *site) assertRecovered() {
	s.Helper()
	s.AssertHealthy()
	s.assertRightData(s.Members...)
}

// wrongKeys describes the keys of want that are missing from got or differ there, or returns "".
func wrongKeys(got, want map[string]string) string {
	var wrong []string
	for key, value := range want {
		if got[key] != value {
			wrong = append(wrong, fmt.Sprintf("%s is %q, want %q", key, got[key], value))
		}
	}
	return strings.Join(wrong, "; ")
}
