package docs

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// The tests in this file cause the faults that the guides' "continue only if" steps guard against.

var linkToChecks = regexp.MustCompile(`\]\(checks\.md#([a-z-]+)\)`)

// linkedCheck follows the first link from a section to checks.md, and returns the check that it finds there.
func linkedCheck(t *testing.T, document, anchor string) string {
	t.Helper()
	body, _ := guideSection(t, document, anchor)
	link := linkToChecks.FindStringSubmatch(body)
	require.NotNil(t, link, "%s#%s does not link to a check", document, anchor)
	_, commands := guideSection(t, "docs/checks.md", link[1])
	i := slices.IndexFunc(commands, func(c docCommand) bool { return strings.HasPrefix(c.text, "parallax check") })
	require.GreaterOrEqual(t, i, 0, "checks.md#%s has no check", link[1])
	return commands[i].text
}

// succeeds runs a command without pipefail, as a reader's shell does.
func (r *docRunner) succeeds(text string) bool {
	r.Helper()
	ctx, cancel := context.WithTimeout(r.Context(), commandTimeout)
	defer cancel()
	out, err := r.shellCommand(ctx, "set +e +o pipefail\n"+text).CombinedOutput()
	require.NoError(r.T, ctx.Err())
	r.Logf("$ %s\n%s", strings.TrimSpace(text), out)
	return err == nil
}

// TestMaintenance_KeepsQuorum follows "Maintain a member" in each state that an interrupted repair can
// leave behind. It stops a voter whenever the guide's check allows that.
func TestMaintenance_KeepsQuorum(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{ExtraFlags: []string{"--strict-reconfig-check=false"}})
	c := r.plainCluster
	gate := linkedCheck(t, "docs/operations.md", "maintain-a-member")
	maintain := func() (isAllowed bool) {
		if !r.succeeds(gate) {
			return false
		}
		require.NoError(t, c.Members[1].Stop())
		_, err := c.Put(t.Context(), "/during", "v")
		require.NoError(t, err, "the check passed, and the quorum was lost")
		return true
	}
	waitForPlainCheck := func() {
		harness.Eventually(t, "a plain check to pass", func() bool { return r.succeeds("parallax check") })
	}

	// jq 1.6 succeeds on empty input, unless it is made to read the input itself.
	r.variables = "parallax() { return 2; }\n"
	require.False(t, maintain(), "with a check that prints no report")
	r.variables = "export PARALLAX_ENDPOINTS=" + c.Members[0].ClientURL + "\n"

	require.NoError(t, c.Remove(t.Context(), r.target))
	require.NoError(t, c.WaitReady(t.Context()))
	waitForPlainCheck()
	require.False(t, maintain(), "with a removed member")

	learner, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	waitForPlainCheck()
	require.False(t, maintain(), "with a learner")
	_, err = c.Put(t.Context(), "/after", "v")
	require.NoError(t, err)

	require.NoError(t, c.Promote(t.Context(), learner))
	harness.Eventually(t, "the check to pass with three voters", maintain)
	require.False(t, r.succeeds(gate), "with a stopped member")

	require.NoError(t, c.Members[1].Start(t.Context()))
	r.corruptMember(learner)
	require.False(t, maintain(), "with a divergent member")
}

func TestMaintenance_GuidesShareOneCheck(t *testing.T) {
	t.Parallel()
	gate := linkedCheck(t, "docs/operations.md", "maintain-a-member")
	assert.Equal(t, gate, linkedCheck(t, "docs/operations.md", "uninstall"))
	assert.Equal(t, gate, linkedCheck(t, "docs/kubeadm.md", "upgrade-kubernetes-or-reboot-the-nodes"))
	assert.Equal(t, gate, linkedCheck(t, "docs/kubeadm.md", "the-way-out"))
}
