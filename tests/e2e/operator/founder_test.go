package operator

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// expectForeignClusterFirst runs a check with only h's endpoint. Its first step must have the given
// text, and point to the runbook section "foreign-cluster".
func (h *host) expectForeignClusterFirst(line, text string) *report.Report {
	r, _ := h.o.Report(h.Member, line+" --endpoints="+h.ClientURL)
	require.NotEmpty(h.o.T, r.NextSteps)
	require.Contains(h.o.T, r.NextSteps[0].Text, text)
	require.Equal(h.o.T, "parallax runbook foreign-cluster", r.NextSteps[0].Command)
	return r
}

// clusterID returns the ID of h's cluster, once that cluster has a leader.
func (h *host) clusterID() (id uint64) {
	h.o.Retry("the cluster ID of "+h.Name, func(ctx context.Context) error {
		resp, err := h.Client().Get(ctx, "any")
		if err == nil {
			id = resp.Header.ClusterId
		}
		return err
	})
	return id
}

// As with kubeadm, m1 has founded the cluster alone, so it gets the old cluster ID again when it starts
// without data. It has been replaced since, so its peers know it under another member ID, and leave it alone.
func TestOperator_AsksOtherMembersBeforeRestore(t *testing.T) {
	t.Parallel()
	for _, hasNewKeys := range []bool{false, true} {
		name := fmt.Sprint("new keys=", hasNewKeys)
		l := Layout{Options: cluster.Options{Size: 1, ExtraFlags: []string{frequentSnapshots}}}
		runCase(t, name, l, !hasNewKeys, func(o *Operator) {
			o.grow()
			m1, m2 := o.hosts()[0], o.hosts()[1]
			o.MakeLeader(m2.Member)
			repairM1 := func() {
				o.remove(m1, "parallax repair remove --manual --member=m1 --endpoints="+m2.ClientURL)
				o.rejoinAll()
			}
			require.NoError(o.T, m1.Stop())
			repairM1()
			m1.receive(o.Snapshot(m1.Member), backupFile)
			o.WriteKeys(3) // a restore would lose these keys
			oldID := m1.clusterID()

			m1.Flags = nil // kubeadm's manifest does not have the flags of the rejoin
			require.NoError(o.T, m1.BootstrapNewCluster(o.Context(), ""))
			require.Equal(o.T, oldID, m1.clusterID())

			if hasNewKeys {
				_, err := m1.Client().Put(o.Context(), "/new", "unwanted")
				require.NoError(o.T, err)
			} else {
				m1.expectForeignClusterFirst("parallax check", `"parallax check" on their hosts`)
			}
			r := m1.expectForeignClusterFirst("parallax check-snapshot --restore-commands "+strconv.Quote(backupFile),
				`"parallax check" on their hosts`)
			o.StepWith(r, report.ActionRestore)

			m2.expectForeignClusterFirst("parallax check", "Another cluster responds")
			m1.mustRun(o.FromRunbook("foreign-cluster", "etcdctl .* snapshot save", m1.Member,
				"MEMBER_URL", m1.ClientURL))
			repairM1()
		})
	}
}

// Two of the three hosts run etcd, but m1 has lost its data and started a new cluster. The runbook must
// not take the two for a majority that only has to be reconnected.
func TestOperator_RecoversLostQuorumWhileWipedFounderRunsAlone(t *testing.T) {
	t.Parallel()
	o := Start(t, Layout{Options: cluster.Options{Size: 1, ExtraFlags: []string{frequentSnapshots}}})
	o.grow()
	m1, survivor, m3 := o.hosts()[0], o.hosts()[1], o.hosts()[2]
	o.Snapshot(survivor.Member) // waits for the writes
	require.NoError(t, survivor.Stop())
	m3.wipe()
	require.NoError(t, m1.BootstrapNewCluster(t.Context(), ""))
	m1.clusterID() // waits until m1 leads its own cluster
	require.NoError(t, os.Truncate(survivor.LogPath, 0))
	survivor.launch()
	survivor.awaitLog("is starting a new election")

	m1.expectForeignClusterFirst("parallax check", `"parallax check" on their hosts`)
	r, _ := o.Report(survivor.Member, "parallax check --endpoints="+survivor.ClientURL)
	o.Command(survivor.Member, o.StepWith(r, report.ActionRecoverQuorum).Command).
		Expect(0, "Do not count a member that has started a new cluster", "--force-new-cluster")
	o.ForceNewCluster(survivor.Member)
	o.AssertHealthy()
}
