package browser

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	restartStep = "Restart the clients that cache data"

	// skippedKey has a full-width space, and skippedKeyText is how the page and the commands show it.
	skippedKey     = "/顧客/山田\u3000太郎"
	skippedKeyText = `"/顧客/山田\u3000太郎"`
)

// TestStatusPage_RealIncident follows one incident of a real cluster. Parallax is given its TLS files
// by relative paths, and has an admin address other than the default.
func TestStatusPage_RealIncident(t *testing.T) {
	t.Parallel()
	chromium := startBrowser(t)
	c := cluster.StartT(t, cluster.Options{TLS: true})
	workDir, err := os.Getwd()
	require.NoError(t, err)
	stateDir := t.TempDir()
	opts := parallax.Options{
		Endpoints: c.Endpoints(), Flags: []string{"--state-dir=" + stateDir, "--allow-unauthenticated-clients"},
	}
	for _, flag := range c.ClientFlags() {
		name, path, _ := strings.Cut(flag, "=")
		path, err = filepath.Rel(workDir, path)
		require.NoError(t, err)
		opts.Flags = append(opts.Flags, name+"="+path)
	}
	p := parallax.StartT(t, opts)
	harness.WaitForMembers(t, p, 3)

	require.NoError(t, fault.ReproduceIssue18667(t.Context(), c.Members[1].Client(), "/read", skippedKey, "v"))
	harness.Eventually(t, "the incident to be saved", func() bool {
		r := harness.StatusReport(t, p)
		saved, _ := os.ReadFile(filepath.Join(stateDir, "incident.json"))
		return r.Incident != nil && r.Incident.EarliestKey != "" && bytes.Contains(saved, []byte(r.Incident.ID))
	})

	t.Run("commands work in another directory", func(t *testing.T) {
		// From a shallower directory, the paths' ".." elements would still lead to the root.
		dir := filepath.Join(t.TempDir(), workDir)
		require.NoError(t, os.MkdirAll(dir, 0o700))
		tab := chromium.newTab(t)
		tab.open(p.AdminURL)
		tab.waitForState("divergent")
		for _, selector := range []string{"#steps code", "#differences + .note code"} {
			command := tab.exactTexts(selector).([]any)[0].(string)
			require.NotEqual(t, "parallax log", command, "the command would ask another instance")
			shell := exec.CommandContext(t.Context(), "sh", "-c", `parallax() { "$0" "$@"; }; `+command,
				harness.ParallaxPath(t))
			shell.Dir = dir
			out, _ := shell.CombinedOutput() // a check exits with 1 if it finds a difference
			assert.Contains(t, string(out), skippedKeyText, command)
		}
	})

	t.Run("key is text except in JSON", func(t *testing.T) {
		out, _ := harness.RunParallax(t, "status", "--verbose", "--admin="+p.AdminURL)
		assert.Contains(t, out, skippedKeyText)
		assert.NotContains(t, out, "base64:")

		const encoded = "base64:L+mhp+Wuoi/lsbHnlLDjgIDlpKrpg44="
		r := harness.StatusReport(t, p)
		assert.Equal(t, encoded, r.Incident.EarliestKey)
		assert.Contains(t, string(report.JSONLine(r)), `"key":"`+encoded+`"`)
		assert.Contains(t, string(harness.HTTPGet(t, p.AdminURL+"/v1/log", nil)), `"key":"`+encoded+`"`)
	})

	t.Run("tone and steps match the text after a restart", func(t *testing.T) {
		tab := chromium.newTab(t)
		require.NoError(t, p.Close())
		restarted := parallax.StartT(t, opts)
		client := harness.Connect(t, restarted.ClientURL)
		harness.Eventually(t, "the client to be served and moved", func() bool {
			_, err := client.Get(t.Context(), skippedKey)
			return err == nil && harness.StatusReport(t, restarted).Monitoring.Clients.Safety == report.SafetyMoved
		})

		out, _ := harness.RunParallax(t, "status", "--admin="+restarted.AdminURL)
		assert.Contains(t, out, "Clients may keep wrong data")
		assert.Contains(t, out, restartStep)

		tab.open(restarted.AdminURL)
		tab.waitForSubstring("#clients-summary", "Clients may keep wrong data")
		assert.Equal(t, "warning", tab.eval("document.querySelector('#safety').className"))
		assert.NotContains(t, tab.eval(textsJS("#clients-headline")), "✓")
		assert.Contains(t, tab.eval(textsJS("#steps")), restartStep)
		checkLayouts(t, tab, "restarted")
	})
}
