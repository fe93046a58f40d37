// Package docs runs the commands in README.md and docs/ against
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
	"docker ":                                "there is no Docker",
	"journalctl -u parallax ":                "there is no systemd",
	"systemctl try-restart kubelet":          "there is no kubelet",
	"crictl ":                                "there is no kubelet",
	"pgrep -a kube-apiserver ":               "there is no control-plane node",
	"timeout 120 sh -c 'until crictl ":       "there is no kubelet",
	"export ETCDCTL_CACERT=/etc/kubernetes/": "there is no control-plane node",
	"export ETCDCTL_CERT=/etc/kubernetes/":   "there is no control-plane node",
	"export ETCDCTL_KEY=/etc/kubernetes/":    "there is no control-plane node",
	"kubectl -n NAMESPACE create configmap ": "make test-kubernetes runs this command",
	"kubeadm certs check-expiration":         "see TestRunbook_RenewsCertificatesInsteadOfForcingNewCluster",
	"kubeadm certs renew ":                   "make test-kubernetes runs these commands",

	// These commands use the files of a kubeadm node.
	"sudo bin/parallax check":          "see TestCheck_DetectsEtcdOnControlPlaneNode",
	"test -e /etc/kubernetes/":         "see TestKubeadmRecipe_GoesInAndOut",
	"install -m 0600 /etc/kubernetes/": "see TestKubeadmRecipe_GoesInAndOut",
	"sed -Ei '/--etcd-servers=/":       "see TestKubeadmRecipe_GoesInAndOut",
	"grep -e --etcd-servers= ":         "see TestKubeadmRecipe_GoesInAndOut",

	// These commands would change the host that runs the tests.
	"mkdir -p /var/lib/parallax && touch ": "see make test-kubernetes",
	"live=/etc/kubernetes/":                "see TestRunbook_StopKeepsOriginalManifests",
	"mkdir -p $saved ":                     "see TestRunbook_StopKeepsOriginalManifests",
	"if test -e $saved/":                   "see TestRunbook_StopKeepsOriginalManifests",
	"mv /etc/kubernetes/":                  "there is no control-plane node",
	"k3s server ":                          "e2e/operator runs it on a model of k3s",
	"mv /var/lib/rancher/":                 "e2e/operator runs it on a model of k3s",
	"sudo install -d -o ":                  "only root can change the owner",
	"chgrp adm /var/log/parallax/":         "e2e/monitoring runs it under systemd",
	"chown root:root /etc/parallax/":       "see TestService_IsNotRestartedWithOperatorsFile",
	"env -i -C / ":                         "see TestRunbook_ValidatesBeforeRestart",
	"systemctl restart parallax":           "see TestRunbook_ValidatesBeforeRestart",

	// These commands need a cluster in a particular state.
	"etcdctl --endpoints=$KEEP alarm disarm &&":     "see TestRunbook_DisarmsAlarmCausedByOldRevisions",
	"etcdctl --endpoints=$KEEP put ":                "see TestRunbook_HealsKeyThatIsOnlyInIndex",
	"etcdctl --endpoints=$KEEP compaction ":         "see TestRunbook_RecoversFromNoSpaceAlarm",
	"cp -aT DATA_DIR ":                              "see TestRunbook_RepairsWhileAnotherMemberIsDown",
	"parallax check-snapshot /var/lib/etcd-copy ":   "see TestRunbook_RepairsWhileAnotherMemberIsDown",
	"parallax check-snapshot m1.db ":                "see TestOperator_RestoresDatabaseOfMemberThatDoesNotStart",
	"parallax repair ":                              "see TestRunbook_RepairsWhileAnotherMemberIsDown",
	"jq -ac 'select(":                               "see TestRunbook_ListsSavedKeysThatTableOmits",
	"jq -r 'select(.key == ":                        "see TestRunbook_RepairsWhileAnotherMemberIsDown",
	"etcdctl --endpoints=$KEEP member add ":         "see TestOperator_MatchesModel",
	"etcdctl --endpoints=$KEEP member promote ":     "see TestIssue19557_AfterUpgrade",
	"etcdctl --endpoints=MEMBER_URL member remove ": "see TestRunbook_RemovesZombieMember",
	"etcdctl --endpoints=$ALL lease keep-alive ":    "see TestRunbook_KeepsDivergentLeaseAlive",
	"ETCDCTL_CACERT=CA_FILE ":                       "see TestRunbook_NoticesRenewalFromAnotherCA",
}

// testedElsewhere maps documents that this package skips to the test that
// covers them.
var testedElsewhere = map[string]string{
	"docs/install.md":    "package e2e/monitoring and make test-kubernetes",
	"docs/kubernetes.md": "make test-kubernetes",
	sidecarPage:          "TestSidecar_DetectsDivergence and make test-kubernetes",
	"docs/kubeadm.md":    "TestKubeadmRecipe_* and make test-kubernetes",
	"docs/monitoring.md": "package e2e/monitoring",
	"docs/patroni.md":    "package e2e/patroni",
	"docs/rehearsals.md": "TestDemo_KeptClusterSupportsRehearsals",
	statefulSetPage:      "TestStatefulSetPage_ChecksWork and make test-kubernetes",
}

// TestDocumentedCommands_Succeed runs the commands of each document in order.
// Each document has its own clusters, so that it cannot depend on another one.
func TestDocumentedCommands_Succeed(t *testing.T) {
	t.Parallel()
	unused := maps.Clone(skippedCommands)
	statefulSetRepair := runbookSection(t, "statefulset") // make test-kubernetes runs it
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
			return slices.Contains(statefulSetRepair, c)
		})
		if len(commands) == 0 {
			continue
		}
		t.Run(document, func(t *testing.T) {
			r := &docRunner{T: t, testEnv: newEnvWithClusters(t)}
			defer r.stopServer()
			if document == "docs/runbook.md" {
				// This stands in for the detection of etcd on a control plane node.
				r.variables = "export PARALLAX_ENDPOINTS=" + r.target.ClientURL + "\n"
			}
			for _, c := range commands {
				t.Logf("%s:%d", document, c.line)
				r.runCommand(c.text)
			}
		})
	}
	if len(unused) > 0 {
		t.Errorf("these entries of skippedCommands match no command: %q", slices.Collect(maps.Keys(unused)))
	}
}
