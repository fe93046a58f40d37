package e2e

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
)

// TestSnapshotTransfer_ReceiverIsNotAnIndependentVote corrupts the leader,
// which then sends a snapshot to a member that has fallen far behind. Two of
// the three members now have the corruption, and Parallax must not recommend
// replacing the only good one.
func TestSnapshotTransfer_ReceiverIsNotAnIndependentVote(t *testing.T) {
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, TLS: version == binary.Etcd37,
				ExtraFlags: shortLogFlags(version)})
			good, receiver, damaged := c.Members[0], c.Members[1], c.Members[2]
			populateKeys(t, c, "/copied/", 300, 10)
			harness.EditDB(t, c, damaged, func(db string) error {
				return fault.DeleteKey(db, numberedKey("/copied/", 7))
			})
			must(t, c.MoveLeader(t.Context(), damaged))
			must(t, receiver.Stop())
			must(t, c.WaitReady(t.Context()))

			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
				Flags: c.ClientFlags(), NoClientListener: true})
			ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
			defer cancel()
			_, err := p.WaitRecord(ctx, func(parallax.Record) bool { return true })
			must(t, err)

			for range 40 {
				_, err := c.Put(t.Context(), "/while", "it is down")
				must(t, err)
			}
			must(t, receiver.Start(t.Context()))
			must(t, c.WaitApplied(t.Context()))
			got, err := receiver.Client().Get(t.Context(), numberedKey("/copied/", 7))
			if err != nil || len(got.Kvs) > 0 {
				t.Fatalf("%s did not receive the corruption: %v, %v", receiver.Name, got, err)
			}

			for _, command := range [][]string{{"check"}, {"diagnose", "--duration=1s"}} {
				out, code := harness.RunParallax(t,
					append(append(command, c.ClientFlags()...), "--endpoints="+good.ClientURL)...)
				t.Logf("%s", out)
				if code != 1 || !strings.Contains(out, "count as one") || strings.Contains(out, "replace") {
					t.Errorf("%v: got exit code %d, want 1 and a shared vote, but no replacement", command, code)
				}
			}

			harness.Eventually(t, "Parallax to group "+receiver.Name+" with the sender", func() bool {
				keys, err := p.DivergentKeys(t.Context())
				return err == nil && slices.ContainsFunc(keys, func(k report.Difference) bool {
					return slices.ContainsFunc(k.AgreeingGroups, func(s report.AgreeingGroup) bool {
						return len(s.MemberIDs) == 2
					})
				})
			})
			for _, r := range p.Records() {
				if blamed := r.Decode().DivergentMemberNames(); blamed != "" {
					t.Errorf("serve blames %s", blamed)
				}
			}
		})
	}
}

// shortLogFlags returns flags that make a leader discard its log early, so that
// it sends a snapshot to a member that missed a few dozen entries.
func shortLogFlags(version string) []string {
	if version < binary.Etcd36 {
		return []string{"--snapshot-count=10", "--experimental-snapshot-catchup-entries=10"}
	}
	return []string{"--snapshot-count=10", "--snapshot-catchup-entries=10"}
}

// transferSnapshot moves the leadership to sender, and has it send a snapshot
// to receiver. It repeatedly writes the key /while during the receiver's
// downtime.
func transferSnapshot(t *testing.T, c *cluster.Cluster, sender, receiver *cluster.Member) {
	t.Helper()
	ctx := t.Context()
	if err := errors.Join(c.MoveLeader(ctx, sender), receiver.Stop(), c.WaitReady(ctx)); err != nil {
		t.Fatal(err)
	}
	for range 40 {
		if _, err := c.Put(ctx, "/while", "it is down"); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(receiver.Start(ctx), c.WaitApplied(ctx)); err != nil {
		t.Fatal(err)
	}
}

// waitForKey waits until Parallax has compared the key on three members and
// found a difference.
func waitForKey(t *testing.T, p *parallax.Process, name string) (found report.Difference) {
	t.Helper()
	harness.Eventually(t, name+" to be reported", func() bool {
		keys, _ := p.DivergentKeys(t.Context()) // retried on error
		i := slices.IndexFunc(keys, func(k report.Difference) bool { return k.Key == name })
		if i < 0 {
			return false
		}
		found = keys[i]
		members := 0
		for _, group := range found.AgreeingGroups {
			members += len(group.MemberIDs)
		}
		return members == 3
	})
	return found
}

// waitForMonitorPolls waits for three polls of the monitor. Parallax emits no
// event when it decides not to act, so this gives it time in proportion to its
// own speed: it checks for snapshot transfers and updates its routes every
// second, and an idle monitor polls every three seconds.
func waitForMonitorPolls(t *testing.T, p *parallax.Process) {
	t.Helper()
	before := harness.SumMetric(t, p, "parallax_monitor_polls_total")
	harness.Eventually(t, "three more polls", func() bool {
		return harness.SumMetric(t, p, "parallax_monitor_polls_total") >= before+3
	})
}

// TestSnapshotTransfer_LaterWritesHaveNoMajority checks that no member is
// blamed when a member with a revision offset passes the offset on in a
// snapshot. For keys that are written after the transfer, the sender and the
// receiver agree with each other and differ from the only good member.
func TestSnapshotTransfer_LaterWritesHaveNoMajority(t *testing.T) {
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, ExtraFlags: shortLogFlags(version)})
			damaged, receiver, good := c.Members[0], c.Members[1], c.Members[2]
			populateKeys(t, c, "/copied/", 10, 10)
			harness.EditDB(t, c, damaged, fault.DropLatestRevision)
			transferSnapshot(t, c, damaged, receiver)
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
			waitForKey(t, p, "/last") // the record that was dropped

			// The new key gets a lower revision on the damaged pair, so a
			// transaction that is guarded by that revision succeeds only there.
			client := harness.Connect(t, p.ClientURL)
			if _, err := client.Put(t.Context(), "/new", "v"); err != nil {
				t.Fatal(err)
			}
			got, err := damaged.Client().Get(t.Context(), "/new")
			if err != nil {
				t.Fatal(err)
			}
			guard := clientv3.Compare(clientv3.ModRevision("/new"), "=", got.Kvs[0].ModRevision)
			if _, err := client.Txn(t.Context()).If(guard).
				Then(clientv3.OpPut("/guarded", "then"), clientv3.OpPut("/other", "v")).
				Else(clientv3.OpPut("/guarded", "else")).Commit(); err != nil {
				t.Fatal(err)
			}

			if k := waitForKey(t, p, "/guarded"); len(k.DivergentMemberIDs) > 0 {
				t.Errorf("serve blames %v for %s", k.DivergentMemberIDs, k.Key)
			}
			waitForMonitorPolls(t, p)
			for _, r := range p.Records() {
				if blamed := r.Decode().DivergentMemberNames(); blamed != "" {
					t.Errorf("serve blames %s: %s", blamed, r.Decode().Summary)
				}
			}
			if harness.SumMetric(t, p, outOfRotationMetric, `reason="divergent"`) > 0 {
				t.Error("serve drains a member")
			}
			for _, command := range [][]string{{"check"}, {"diagnose", "--duration=2s", "--state-dir=" + t.TempDir()}} {
				r, code := harness.RunReport(t, append(command, "--endpoints="+good.ClientURL)...)
				blamesMember := func(d report.Difference) bool { return len(d.DivergentMemberIDs) > 0 }
				d := r.Diagnosis
				replacesMember := d != nil && d.Repair != nil && len(d.Repair.ReplaceMemberIDs) > 0
				if code != 1 || slices.ContainsFunc(r.Differences, blamesMember) || replacesMember {
					t.Errorf("%s: got exit code %d, want 1 and no member blamed:\n%+v", command[0], code, r)
				}
			}
		})
	}
}

// TestSnapshotTransfer_ExpiresAfterFullComparison checks that the sender and
// the receiver of a snapshot count as independent votes again once all members
// have been found consistent, even if the transfer took place before Parallax
// started.
func TestSnapshotTransfer_ExpiresAfterFullComparison(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: shortLogFlags(binary.Etcd36)})
	populateKeys(t, c, "/copied/", 10, 10)
	transferSnapshot(t, c, c.Members[0], c.Members[1])
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	waitForMonitorPolls(t, p) // Parallax notices the transfer
	harness.Eventually(t, "the scan to finish", func() bool {
		return !harness.StatusReport(t, p).Monitoring.FullScan.InProgress
	})
	waitForMonitorPolls(t, p) // revisions, leases and member lists are compared too

	third := c.Members[2]
	harness.EditDB(t, c, third, func(db string) error { return fault.DeleteKey(db, numberedKey("/copied/", 7)) })
	waitForRoutingState(t, p, third, "divergent")
}

// TestSnapshotTransfer_NoDrainWithoutMetrics checks that no member is drained
// if snapshot transfers cannot be detected. With --listen-client-http-urls the
// client port does not serve /metrics, so Parallax cannot see that the majority
// consists of a sender and its receiver.
func TestSnapshotTransfer_NoDrainWithoutMetrics(t *testing.T) {
	for name, secure := range map[string]bool{"plaintext": false, "TLS": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{TLS: secure, ExtraFlags: shortLogFlags(binary.Etcd36),
				Prepare: func(m *cluster.Member) error {
					httpURL := strings.TrimSuffix(m.ClientURL, "79") + "78"
					m.Flags = []string{"--listen-client-http-urls=" + httpURL}
					return nil
				}})
			damaged, receiver, good := c.Members[0], c.Members[1], c.Members[2]
			changed := numberedKey("/copied/", 7)
			populateKeys(t, c, "/copied/", 10, 10)
			harness.EditDB(t, c, damaged, func(db string) error { return fault.ChangeValue(db, changed, "other") })
			transferSnapshot(t, c, damaged, receiver)
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, Flags: c.ClientFlags(),
				NoClientListener: secure}) // a TLS proxy would need a certificate of its own

			ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
			defer cancel()
			r, err := p.WaitRecord(ctx, func(r parallax.Record) bool {
				return r.Decode().DivergentMemberNames() == good.Name
			})
			if err != nil {
				t.Fatal(err)
			}
			if event := r.Decode(); !event.HasNotice(report.CodeMajorityUnverified) {
				t.Errorf("the report has no caveat: %s", r.Decode().Summary)
			}
			waitForMonitorPolls(t, p)
			if harness.SumMetric(t, p, outOfRotationMetric, `reason="divergent"`) > 0 {
				t.Error("serve drains a member")
			}
		})
	}
}
