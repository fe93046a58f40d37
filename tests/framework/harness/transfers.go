package harness

import (
	"regexp"
	"testing"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

var senderCounterPattern = regexp.MustCompile(
	`(?m)^etcd_(network_snapshot_send_(?:success|failures)|server_leader_changes_seen_total)\S* (\S+)$`)

// IsUndisturbedSender reports whether m has seen only one leader, and has sent each peer at most
// one raft snapshot, with no failed attempts. Only then does m remain the only sender, and
// every snapshot have a date. Tests have to check, because a stall of the test machine can cause an election
// or a retry at any time. The member must not use TLS.
func IsUndisturbedSender(t *testing.T, m *cluster.Member) bool {
	t.Helper()
	metrics := string(HTTPGet(t, m.ClientURL+"/metrics", nil))
	for _, match := range senderCounterPattern.FindAllStringSubmatch(metrics, -1) {
		if match[1] == "network_snapshot_send_failures" || match[2] != "1" {
			t.Logf("%s was disturbed: %s", m.Name, match[0])
			return false
		}
	}
	return true
}
