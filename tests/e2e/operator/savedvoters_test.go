package operator

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// saveVoters runs a proxy whose only endpoint is h's member, until the proxy has saved the voters. It
// returns the proxy's options.
func (h *host) saveVoters() parallax.Options {
	t, stateDir := h.o.T, h.path(config.ServiceStateDir)
	opts := parallax.Options{
		Endpoints: []string{h.ClientURL}, Flags: []string{"--failover-to-discovered", "--state-dir=" + stateDir},
	}
	proxy := parallax.StartT(t, opts)
	lacksAddress := func(v routing.Voter) bool { return len(v.Addresses) == 0 }
	harness.Eventually(t, "the proxy to save the voters", func() bool {
		pin, err := safefile.ReadState[routing.ClusterPin](filepath.Join(stateDir, config.PinFileName), config.PinField)
		return err == nil && !slices.ContainsFunc(pin.Voters, lacksAddress)
	})

	require.NoError(t, proxy.Close())
	return opts
}

// cutPower kills h's member, and leaves garbage in its database.
func (h *host) cutPower() {
	require.NoError(h.o.T, h.Kill())
	h.overwriteWithGarbage("snap/db")
	require.Error(h.o.T, h.Start(h.o.Context()))
}

// Only two of the three saved voters are still listed, and after the removal only one.
func TestOperator_RepairsThroughOutdatedSavedVoters(t *testing.T) {
	t.Parallel()
	o := Start(t, Layout{})
	m1, m2, dead := o.hosts()[0], o.hosts()[1], o.hosts()[2]
	o.MakeLeader(m1.Member)
	dead.saveVoters()
	require.NoError(t, o.Replace(t.Context(), m2.Member, false))
	dead.cutPower()

	r, _ := o.Report(dead.Member, "parallax check --endpoints="+dead.ClientURL)
	remove := o.StepWith(r, report.ActionRepair).Command
	require.NotContains(t, remove, m1.ClientURL)
	o.Command(dead.Member, remove).Complete("the other voters that this host's proxy knows")
	o.AssertHealthy()
}

// All commands run on the host of a member that does not start, and are given only its endpoint.
func TestOperator_FindsOtherMembersThroughProxy(t *testing.T) {
	t.Parallel()
	o := Start(t, Layout{})
	m1, m2, dead := o.hosts()[0], o.hosts()[1], o.hosts()[2]
	o.MakeLeader(m1.Member)
	proxyOptions := dead.saveVoters()
	dead.cutPower()
	parallax.StartT(t, proxyOptions)
	require.NoError(t, os.WriteFile(dead.path("parallax.yaml"), []byte("endpoints: "+dead.ClientURL), 0o600))
	check := "parallax check --endpoints=" + dead.ClientURL
	remove := "parallax repair remove --manual --member=" + dead.Name + " --dry-run --endpoints=" + dead.ClientURL
	isQuorumLost := func(s report.Step) bool { return s.Command == "parallax runbook quorum-lost" }
	const askElsewhere = "Only one member was asked"

	t.Log("The quorum is intact.")
	for _, line := range []string{check, "parallax check --config parallax.yaml"} {
		r, _ := o.Report(dead.Member, line)
		assert.False(t, slices.ContainsFunc(r.NextSteps, isQuorumLost), line)
		repair := o.StepWith(r, report.ActionRepair)
		assert.Equal(t, dead.Name, repair.Host)
		o.Command(dead.Member, repair.Command+" --dry-run").
			ExpectNoChange(0, "the other voters that this host's proxy knows", m1.ClientURL, m2.ClientURL)
	}

	for _, h := range []*host{m2, m1} {
		t.Logf("%s is down too.", h.Name)
		require.NoError(t, h.Kill())
		harness.Eventually(t, "m1 to lose its leadership", func() bool {
			if !m1.Running() {
				return true
			}
			status, err := m1.Status(t.Context())
			return err == nil && status.Leader == 0
		})
		r, _ := o.Report(dead.Member, check)
		assert.True(t, isQuorumLost(o.StepWith(r, report.ActionRecoverQuorum)))
		assert.NotContains(t, r.NextSteps[0].Text, askElsewhere)
		o.Command(dead.Member, remove).Expect(ExitRefused, Runbook("quorum-lost"))
	}

	t.Log("On a host without a proxy's state, one silent endpoint says nothing about the quorum.")
	require.NoFileExists(t, m1.path(filepath.Join(config.ServiceStateDir, config.PinFileName)))
	r, _ := o.Report(m1.Member, check)
	assert.False(t, r.HasNotice(report.CodeNoQuorum))
	require.NotEmpty(t, r.NextSteps)
	assert.Contains(t, r.NextSteps[0].Text, askElsewhere)
	assert.Contains(t, o.StepWith(r, report.ActionRecoverQuorum).Text, "If no member responds on any host")
	assert.NotContains(t, o.Command(m1.Member, remove).Expect(ExitRefused, "--endpoints").Output, "quorum-lost")
}
