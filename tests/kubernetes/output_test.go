package kubernetes

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// checkNoFindings fails the test if a "parallax log" command prints anything
// but the result of a clean scan.
func checkNoFindings(t *testing.T, n node, logCommand string) {
	t.Helper()
	for line := range strings.Lines(n.waitFor(t, logCommand+" -o json", `"event"`)) {
		var event divergencelog.Event
		require.NoError(t, json.Unmarshal([]byte(line), &event))
		if event.Type != divergencelog.Verified {
			t.Errorf("%s: false finding: %s", n.name(), line)
		}
	}
}

// waitForMissingKey waits until a "parallax log" command prints that only the
// given member has lost key.
func waitForMissingKey(t *testing.T, n node, logCommand, key, member string) {
	t.Helper()
	n.waitFor(t, logCommand+" -o json", fmt.Sprintf(`"missing_key".*"key":%q.*"divergent":\[%q\]`, key, member))
}

// suggestedCommand returns the only command with the given text among the next steps that
// "parallax status" or "parallax check" prints for a divergence.
func suggestedCommand(t *testing.T, n node, command, text string) string {
	t.Helper()
	var r report.Report
	require.NoError(t, json.Unmarshal([]byte(n.runFailing(t, command+" -o json 2>/dev/null", "next_steps")), &r))
	commands := reporttest.Commands(&r, text)
	if len(commands) != 1 {
		t.Fatalf("got the steps %+v, want one command with %q", r.NextSteps, text)
	}
	return commands[0]
}
