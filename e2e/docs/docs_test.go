// Package docs runs the commands in README.md, SECURITY.md and docs/ against
// real clusters, as a reader would type them. Example addresses, paths and
// placeholders are replaced with those of the test environment.
package docs

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// skippedCommands maps the prefixes of commands that cannot run here to the
// reason. Commands that start with make need no entry: they run with -n, which
// only checks that the target exists, and CI runs the targets themselves.
var skippedCommands = map[string]string{
	"sudo parallax check":         "there is no control-plane node; see TestCheck_DetectsEtcdOnControlPlaneNode",
	"crictl ":                     "there is no kubelet",
	"kubeadm certs renew ":        "there is no control-plane node; make test-kubernetes runs these commands",
	"systemctl stop rke2-server":  "there is no RKE2 node",
	"systemctl start rke2-server": "there is no RKE2 node",
	"rke2 server ":                "there is no RKE2 node",
	"scp ":                        "there is no other host",

	// These commands would change the host that runs the tests.
	"mkdir -p /var/lib/parallax && touch ": "see make test-kubernetes",
	"parallax repair stop-member ":         "see TestRepair",
	"parallax repair stop-controllers":     "see TestRepair",
	"parallax repair start-controllers":    "see TestRepair",

	// These commands need a cluster in a particular state.
	"etcdctl --endpoints=$KEEP alarm disarm &&":  "see TestRunbook_DisarmsAlarmCausedByOldRevisions",
	"etcdctl --endpoints=$KEEP member add ":      "see TestRunbook_ResumesRepairWithoutState",
	"etcdctl --endpoints=$KEEP member remove ":   "see TestRunbook_RemovesZombieMember",
	"etcdctl --endpoints=$ALL lease keep-alive ": "see TestRunbook_KeepsDivergentLeaseAlive",
}

// testedElsewhere maps documents that this package skips to the test that
// covers them.
var testedElsewhere = map[string]string{
	"docs/kubernetes.md": "make test-kubernetes",
	statefulSetPage:      "TestStatefulSetPage_ChecksWork and make test-kubernetes",
}

// TestDocumentedCommands_Succeed runs the commands of each document in order.
// Each document has its own clusters, so that it cannot depend on another one.
func TestDocumentedCommands_Succeed(t *testing.T) {
	t.Parallel()
	unused := maps.Clone(skippedCommands)
	for _, document := range operatorDocuments(t) {
		if testedElsewhere[document] != "" {
			continue
		}
		commands := slices.DeleteFunc(parseCommands(t, document), func(c docCommand) bool {
			for prefix, reason := range skippedCommands {
				if strings.HasPrefix(strings.TrimSpace(c.text), prefix) {
					t.Logf("%s:%d is skipped: %s", document, c.line, reason)
					delete(unused, prefix)
					return true
				}
			}
			return false
		})
		if len(commands) == 0 {
			continue
		}
		t.Run(document, func(t *testing.T) {
			r := &docRunner{T: t, testEnv: newEnvWithClusters(t)}
			defer r.stopServer()
			hasDiagnosed := false
			for _, c := range commands {
				// Many sections of the runbook repeat this command, which is slow.
				if strings.TrimSpace(c.text) == "parallax diagnose" {
					if hasDiagnosed {
						continue
					}
					hasDiagnosed = true
				}
				t.Logf("%s:%d", document, c.line)
				r.runCommand(c.text)
			}
		})
	}
	if len(unused) > 0 {
		t.Errorf("these entries of skippedCommands match no command: %q", slices.Collect(maps.Keys(unused)))
	}
}
