package e2e

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMemberName_NeedNotBeUTF8 names a member in Latin-1, which etcd accepts.
func TestMemberName_NeedNotBeUTF8(t *testing.T) {
	t.Parallel()
	const shownName = "Z\uFFFDrich"
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	m := c.Members[1]
	require.NoError(t, m.Stop())
	m.Flags = append(m.Flags, "--name=Z\xfcrich")
	require.NoError(t, m.Start(t.Context()))
	require.NoError(t, c.WaitReady(t.Context()))
	_, err := c.Put(t.Context(), "/a", "v")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))

	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 0, shownName+" ok")

	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	require.NoError(t, p.WaitProtected(t.Context()))
	waitForStatus(t, p, shownName+" ok")

	// The response to MemberRemove lists the remaining members.
	require.NoError(t, c.Members[2].Stop())
	require.NoError(t, c.WaitReady(t.Context()))
	out, code := harness.RunParallax(t, "repair", "remove", endpointsFlag(c), "--member=m3", "--keep=m1,"+shownName,
		"--manual", "--data-dir="+c.Members[2].DataDir, "--repair-dir="+t.TempDir(), "--yes")
	assert.Zero(t, code, out)
}
