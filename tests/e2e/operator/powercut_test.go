package operator

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
)

// overwriteWithGarbage replaces the content of each file in h's "member" directory that matches pattern.
func (h *host) overwriteWithGarbage(pattern string) {
	paths := h.o.glob(filepath.Join(h.DataDir, "member", pattern))
	require.NotEmpty(h.o.T, paths)
	for _, path := range paths {
		require.NoError(h.o.T, os.WriteFile(path, bytes.Repeat([]byte("garbage!"), 8<<10), 0o600))
	}
}

// writeAlone makes h miss a write, and then set key on its own (etcd issue 18667).
func (h *host) writeAlone(key string) {
	missed := h.o.Key("missed")
	require.NoError(h.o.T, fault.ReproduceIssue18667(h.o.Context(), h.Client(), "/any", missed, CorrectValue))
	_, err := h.Client().Txn(h.o.Context()).
		If(clientv3.Compare(clientv3.Version(missed), "=", 0)).Then(clientv3.OpPut(key, WrongValue)).Commit()
	require.NoError(h.o.T, err)
}

// A compaction removes the old values that would show that a member's keys are merely out of date.
func TestRemove_ShowsUnconfirmedKeys(t *testing.T) {
	t.Parallel()
	const numKeys, explanation = 300, "has missed a compaction"
	for _, tc := range []struct {
		name, lostKey string
		isDown        bool
		want          string
	}{
		{"merely down", "", true, `(?s)` + explanation + `.*WHAT ONLY THIS MEMBER HAS.*\d{3} keys.*Remove m3\?`},
		{"divergent", "new", false, `(?s)unconfirmed: the key.*LOSS UNKNOWN`},
		{"divergent and down", "new", true, `(?s)WHAT ONLY THIS MEMBER HAS.*for \d{3} keys, it is unknown`},
		{"a confirmed loss", "0", true, `(?s)WHAT ONLY THIS MEMBER HAS\n/app/0 .*lack, for 1 key; for \d{3} more`},
	} {
		runCase(t, tc.name, Layout{}, tc.lostKey != "new", func(o *Operator) {
			m1, m3 := o.hosts()[0], o.hosts()[2]
			o.MakeLeader(m1.Member)
			writeKeys := func(value string) (revision int64) {
				for i := range numKeys {
					revision = o.Write(o.Key(1000+i), value)
				}
				return revision
			}
			writeKeys(Private + "-old")
			if tc.lostKey != "" {
				m3.writeAlone(o.Key(tc.lostKey))
			}
			o.Snapshot(m3.Member) // waits for the writes, and commits them to the database
			if tc.isDown {
				require.NoError(o.T, m3.Kill())
			}
			revision := writeKeys(CorrectValue)
			o.Retry("the compaction", func(ctx context.Context) error {
				_, err := m1.Client().Compact(ctx, revision-1, clientv3.WithCompactPhysical())
				return err
			})

			c := o.Command(m3.Member, o.typed("repair remove --manual --member=m3 --data-dir="+m3.DataDir)).Expect(0)
			assert.Regexp(o.T, tc.want, c.Output)
			assert.NotContains(o.T, c.Output, "NO LOST WRITES")
			assert.Equal(o.T, tc.lostKey == "", strings.Contains(c.Output, explanation))
			assert.NotEmpty(o.T, o.LostWrites())
			c.Next().Expect(0, "Repair complete")
		})
	}
}

// No member starts, and there is no backup. The operator follows the runbook section "quorum-lost".
func TestOperator_RestoresDatabaseOfMemberThatDoesNotStart(t *testing.T) {
	t.Parallel()
	for _, isNewestDivergent := range []bool{false, true} {
		name := map[bool]string{false: "one file is intact", true: "the newest file is divergent"}[isNewestDivergent]
		runCase(t, name, Layout{}, !isNewestDivergent, func(o *Operator) {
			here, m3 := o.hosts()[0], o.hosts()[2]
			if isNewestDivergent {
				o.damage(m3, changeValue)
			}
			o.MakeLeader(m3.Member)
			o.Snapshot(here.Member) // waits for the writes, and commits them to the database
			require.NoError(o.T, here.Kill())
			o.Write(o.Key("late"), CorrectValue)
			for _, h := range here.others() {
				o.Snapshot(h.Member)
			}
			require.NoError(o.T, o.StopAll())
			for _, h := range o.hosts() {
				h.overwriteWithGarbage("wal/*.wal")
				if !isNewestDivergent && h != m3 {
					h.overwriteWithGarbage("snap/db")
				}
				require.Error(o.T, h.Start(o.Context()))
				here.receive(h.DBPath(), h.Name+".db")
			}

			r, _ := o.Report(here.Member, o.FromRunbook("quorum-lost", "parallax check-snapshot ", here.Member))
			var newest report.Snapshot
			for _, file := range r.Snapshots {
				if file.Status == report.SnapshotUnverified && file.Revision > newest.Revision {
					newest = file
				}
			}
			restore := o.FromRunbook("restore", "parallax check-snapshot ", here.Member, "FILE", newest.Name)
			o.Follow(here.Member, restore)
		})
	}
}

// kubeadm rolls a member back to the old image even if the rest of the cluster has been upgraded.
func TestOperator_CorrectsVersionOfMemberThatWasRolledBack(t *testing.T) {
	t.Parallel()
	o := Start(t, Layout{Options: cluster.Options{Version: binary.Etcd37}})
	o.AwaitClusterVersion(binary.Etcd37)
	here, m3 := o.hosts()[0], o.hosts()[2]
	o.MakeLeader(here.Member)
	require.NoError(t, m3.Stop())
	m3.Version = binary.Etcd36
	require.Error(t, m3.Start(t.Context()))

	r, _ := o.Report(here.Member, o.typed("check"))
	o.Command(here.Member, o.StepWith(r, report.ActionStart).Command).Expect(0, "set the same image")
	m3.Version = binary.Etcd37
	require.NoError(t, m3.Start(t.Context()))
	o.AssertHealthy()
}
