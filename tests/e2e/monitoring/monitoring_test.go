// Package monitoring follows docs/monitoring.md on a machine with a real systemd,
// three etcd members, and Debian's Prometheus and node_exporter. It also tests the
// packages, and the units that they install.
package monitoring

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMonitoringPage_LeadsToAlerts runs each block of the page in a new shell,
// because the reader changes hosts between them.
func TestMonitoringPage_LeadsToAlerts(t *testing.T) {
	page := readPage(t, "monitoring.md", "## 1. Install Parallax")
	h := bootHost(t)
	h.copyPackages(t)
	p := startPrometheus(t, h.Machine)

	t.Log("1. Install Parallax")
	h.Run(t, readPage(t, "install.md", "## Install the package").next(t, "sh"))
	h.Run(t, "cat >>"+configPath+" <<'EOF'\n"+page.next(t, "yaml")+"EOF")
	h.WriteFile(t, "/etc/parallax/check.env", page.next(t, "text"))

	t.Log("2. Check once, and start the units")
	h.Run(t, page.next(t, "sh"))
	h.Run(t, page.next(t, "sh"))
	h.Run(t, "systemctl is-active parallax-check.timer; systemctl is-active parallax-check-backup.timer")
	h.WaitFor(t, "parallax status | grep '^prod: CONSISTENT'")

	t.Log("3. Connect Prometheus")
	h.Run(t, page.next(t, "sh"))
	h.Run(t, page.next(t, "sh"))
	h.WriteFile(t, "/etc/prometheus/prometheus.yml", shortIntervals+page.next(t, "yaml"))
	h.Run(t, page.next(t, "sh"))
	p.waitForAlerts(t)
	p.assertNothingHasFired(t)

	t.Log("4. Test an alert")
	h.Run(t, page.next(t, "sh"))
	p.waitForAlerts(t, "firing critical ParallaxCheckFailed parallax-check-backup")
	h.WaitFor(t, "journalctl -u parallax-check-backup | grep DAMAGED")
	h.Run(t, page.next(t, "sh"))
	p.waitForAlerts(t)
	page.next(t, "text") // see TestDailyCheck_UsesRootFromCheckEnv
	if len(page.blocks) > 0 {
		t.Errorf("the test does not use these blocks of the page: %q", page.blocks)
	}

	for _, script := range []string{"touch -d '3 days ago' " + backupPath, "rm " + backupPath} {
		t.Log("No recent backup:", script)
		h.Run(t, script)
		h.runCheck(t, "parallax-check-backup", "failed")
		p.waitForAlerts(t, "firing warning ParallaxCheckFailed parallax-check-backup")
		h.saveBackup(t)
		h.runCheck(t, "parallax-check-backup", "inactive")
		p.waitForAlerts(t)
	}

	t.Log("A check that has stopped running")
	// The test cannot wait for two days, so it ages the timestamp in the file.
	h.Run(t, `systemctl stop parallax-check.timer
		sed -i "/^parallax_check_last_run_timestamp_seconds/ s/[^ ]*$/$(date -d '49 hours ago' +%s)/" \
			/var/lib/parallax-check/parallax-check.prom`)
	p.waitForAlerts(t, "firing warning ParallaxCheckOverdue parallax-check")
	h.runCheck(t, "parallax-check", "inactive")
	p.waitForAlerts(t)

	t.Log("A divergent member")
	h.divergeM2(t)
	p.waitForAlerts(t, "firing critical ParallaxMemberDivergent m2")
	h.runCheck(t, "parallax-check", "failed")
	p.waitForAlerts(t,
		"firing critical ParallaxCheckFailed parallax-check",
		"firing critical ParallaxMemberDivergent m2")
}

// repoRoot is the path of the repository root, relative to this package.
const repoRoot = "../../.."

var fencedBlock = regexp.MustCompile("(?ms)^ *```(\\w*)\n(.*?)^ *```")

// A page holds the fenced blocks that the test has not used yet.
type page struct{ blocks []block }

type block struct{ language, text string }

// readPage reads the blocks of a file in docs that come after the text start.
func readPage(t *testing.T, name, start string) *page {
	source, err := os.ReadFile(repoRoot + "/docs/" + name)
	require.NoError(t, err)
	_, rest, ok := strings.Cut(string(source), start)
	require.True(t, ok, "%s does not contain %q", name, start)
	p := new(page)
	for _, match := range fencedBlock.FindAllStringSubmatch(rest, -1) {
		p.blocks = append(p.blocks, block{language: match[1], text: match[2]})
	}
	return p
}

// documentedConfig returns the options that docs/monitoring.md adds to parallax.yaml.
func documentedConfig(t *testing.T) string {
	return readPage(t, "monitoring.md", "All three units read").next(t, "yaml")
}

// next removes the first block and returns its text.
func (p *page) next(t *testing.T, language string) string {
	t.Helper()
	if len(p.blocks) == 0 || p.blocks[0].language != language {
		t.Fatalf("want a block of %s next, but the page continues with %q", language, p.blocks)
	}
	text := p.blocks[0].text
	p.blocks = p.blocks[1:]
	return text
}
