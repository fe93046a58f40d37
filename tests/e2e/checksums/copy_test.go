package checksums

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestCopiedDamage_IsATie gives m1 and m2 the same corrupt record, as a raft snapshot from a damaged leader
// does. Only m3 still has the record on which all members once agreed.
func TestCopiedDamage_IsATie(t *testing.T) {
	t.Parallel()
	t.Run("found by a client of a copy", func(t *testing.T) {
		t.Parallel()
		s := startSite(t, cluster.Options{})
		p := s.startProxyAndCopyDamage(t, s.m1)

		// A majority has the record that m1 returns, so not even the first read is withheld.
		requireReadsWork(t, p, corruptValue)
		s.assertTie(t, p)
		requireReadsWork(t, p, corruptValue)
		assert.Empty(t, drainedMembers(p), "the drained members")
	})

	t.Run("found by a client of the good member", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		t.Parallel()
		s := startSite(t, cluster.Options{})
		p := s.startProxyAndCopyDamage(t, s.m3)

		// The peers contradict m3, so the read can be withheld until the members have been compared.
		require.Equal(t, goodValue, valuesOf(get(t, connect(t, p.ClientURL), damagedKey).Kvs)[damagedKey])
		s.assertTie(t, p)
		requireReadsWork(t, p, goodValue)
		assert.Empty(t, drainedMembers(p), "the drained members")
	})

	t.Run("found by the scan", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		t.Parallel()
		s := startSite(t, cluster.Options{})
		p := s.startProxyAndCopyDamage(t, s.m2)

		require.NoError(t, s.m1.Restart(t.Context())) // Parallax scans a member that has restarted
		s.assertTie(t, p)
		requireReadsWork(t, p, corruptValue)
		assert.Empty(t, drainedMembers(p), "the drained members")
	})
}

func (s *site) startProxyAndCopyDamage(t *testing.T, endpoint *cluster.Member) *parallax.Process {
	t.Helper()
	s.put(t, damagedKey, goodValue)
	p := startProxy(t, endpoint.ClientURL)
	corrupt(t, s.m1)
	corrupt(t, s.m2)
	return p
}

// requireReadsWork gets and lists damagedKey without retries, as kube-apiserver must in order to start.
func requireReadsWork(t *testing.T, p *parallax.Process, want string) {
	t.Helper()
	kv := pb.NewKVClient(dial(t, p.ClientURL))
	for range 10 {
		for _, req := range []*pb.RangeRequest{
			{Key: []byte(damagedKey)}, {Key: []byte(prefix), RangeEnd: []byte(prefixEnd)},
		} {
			resp, err := kv.Range(testContext(t), req)
			require.NoError(t, err)
			require.Equal(t, want, valuesOf(resp.Kvs)[damagedKey])
		}
	}
	logResponses(t, p)
}

// assertTie waits for the status to say that the majority is a copy, and asserts that its advice keeps m3.
func (s *site) assertTie(t *testing.T, p *parallax.Process) {
	t.Helper()
	var status *report.Report
	var warning int
	isCopyWarning := func(n report.Notice) bool { return n.Code == report.CodeMajorityIsCopy }
	harness.Eventually(t, "the warning that the majority is a copy", func() bool {
		require.Empty(t, drainedMembers(p), "the drained members")
		status = harness.StatusReport(t, p)
		warning = slices.IndexFunc(status.Warnings, isCopyWarning)
		return warning >= 0
	})
	t.Logf("%s\n%+v\n%+v", status.Summary, status.Warnings[warning], status.NextSteps)

	assert.Contains(t, status.Warnings[warning].MemberIDs, s.m3.HexID())
	assert.Contains(t, status.Warnings[warning].Message, s.m3.Name)
	assert.False(t, status.Member(s.m3.HexID()).NeedsRepair, "m3 needs a repair")
	removals := []report.Action{report.ActionRemove, report.ActionRepair, report.ActionDrop, report.ActionSwap}
	for _, step := range status.NextSteps {
		if slices.Contains(removals, step.Action) {
			assert.NotEqual(t, s.m3.HexID(), step.MemberID, "the member that this step removes: %s", step.Text)
		}
		assert.NotContains(t, step.Command, "member remove "+s.m3.HexID())
	}
}
