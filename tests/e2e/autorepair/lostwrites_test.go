package autorepair

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// The operator stops the divergent member by hand, as the runbook says. The other members then overwrite
// the key that it has missed, and compact. Its database now looks like that of a member that was only down.
func TestRemove_ShowsLostWriteOfMemberThatWasStoppedByHand(t *testing.T) {
	t.Parallel()
	for name, flags := range map[string]string{
		"systemd": "",
		"manual":  " --manual --member=m1 --data-dir=/var/lib/etcd",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			e := startUnderSystemd(t)
			e.writers.Stop(t)
			e.diverge(t)
			e.Run(t, "systemd-run --unit=proxy parallax serve --listen-client-urls=http://127.0.0.1:23790 "+
				"--failover-to-discovered --state-dir=/var/lib/parallax --endpoints="+e.clientURL(1))
			e.WaitFor(t, "{ parallax status || true; } | grep DIVERGENT")
			e.Run(t, "systemctl disable --now etcd")

			retry(t, "the compaction", func(ctx context.Context) error {
				resp, err := e.clients[1].Put(ctx, missingKey, "newer")
				if err == nil {
					_, err = e.clients[1].Compact(ctx, resp.Header.Revision, clientv3.WithCompactPhysical())
				}
				return err
			})

			out := e.Run(t, "parallax repair remove --yes --endpoints="+e.clientURL(2)+flags)
			t.Log(out)
			assert.Regexp(t, lostKeyRow, out)
			assert.Contains(t, out, "LOSS UNKNOWN")
			require.Contains(t, out, "has missed a compaction", "the databases were meant to show no divergence")
		})
	}
}

// rebuildAfterFinishedRepair repairs m1 without losing a write, which leaves a directory member.ID. It
// then stops all members, and forces a new cluster from m2, which has missed the write of lostKey. flags
// are the TLS flags of m2, and repair is the format of a repair command.
func (e *environment) rebuildAfterFinishedRepair(t *testing.T, stopM1 func(), flags, repair string) {
	e.writers.Stop(t)
	stopM1()
	e.Run(t, fmt.Sprintf(repair, "remove"))
	e.Run(t, fmt.Sprintf(repair, "rejoin"))

	e.Run(t, "systemctl stop m2")
	retry(t, "a write without m2", func(ctx context.Context) error {
		_, err := e.clients[0].Put(ctx, lostKey, "value")
		return err
	})
	stopM1()
	e.Run(t, "systemctl stop m3")
	e.startMember(t, 2, "--force-new-cluster "+flags)
	read(t, e.clients[1], lostKey) // waits for the new cluster
}

// The member is no longer listed, and the operator has renamed its data, so nothing identifies that data.
// After the runbook's stop, the node looks as if a repair had stopped etcd and moved the data aside.
func TestRepair_ListsNothingFromEarlierRepairUnderKubelet(t *testing.T) {
	t.Parallel()
	e, _ := startUnderKubelet(t)
	stop := regexp.MustCompile(`(?s)live=.*?; fi\n`).FindString(e.Run(t, "parallax runbook stop"))
	require.NotEmpty(t, stop)
	stopM1 := func() {
		e.Run(t, stop)
		e.WaitFor(t, `pods=$(crictl pods --quiet --state ready); test -z "$pods"`)
	}
	repair := "parallax repair %s --endpoints=" + e.clientURL(2) + " --cacert=" + pki + "ca.crt " +
		"--cert=" + pki + "healthcheck-client.crt --key=" + pki + "healthcheck-client.key"
	e.rebuildAfterFinishedRepair(t, stopM1, tlsFlags, repair+" --yes")
	e.Run(t, "mv /var/lib/etcd/member /var/lib/etcd/damaged")

	out := e.Run(t, fmt.Sprintf(repair, "remove --yes --member=m1"))
	t.Log(out)
	assert.NotContains(t, out, "NO LOST WRITES")
	assert.Contains(t, out, "The lost writes were NOT listed")

	out = e.Run(t, fmt.Sprintf(repair, "lost-writes --file /var/lib/etcd/damaged --keep m2")+" || test $? = 1")
	assert.Regexp(t, lostKeyRow, out)
}

// The member is no longer listed, and the first run fails after it has moved the data aside.
func TestRemove_ListsOwnLostWritesWhenResumedAfterRemoval(t *testing.T) {
	t.Parallel()
	e := startUnderSystemd(t)
	repair := "parallax repair %s --yes --member=m1 --endpoints=" + e.clientURL(2)
	e.rebuildAfterFinishedRepair(t, func() { e.Run(t, "systemctl stop etcd") }, "", repair)

	// Only the listing needs a temporary directory.
	out := e.Run(t, "TMPDIR=/missing "+fmt.Sprintf(repair, "remove")+" 2>&1 || test $? = 3")
	require.NotRegexp(t, lostKeyRow, out)
	e.Run(t, "test ! -e /var/lib/etcd/member")

	out = e.Run(t, fmt.Sprintf(repair, "remove"))
	t.Log(out)
	assert.Contains(t, out, "Continuing the repair")
	assert.Regexp(t, lostKeyRow, out)
	e.Run(t, fmt.Sprintf(repair, "rejoin"))
}

// The operator renames the data while the kubelet can still restart etcd. etcd then creates an empty
// database under the member's old ID, and crashes.
func TestRepair_ListsNothingFromNewDatabaseUnderKubelet(t *testing.T) {
	harness.SkipUnlessFull(t) // TestRepair in e2e/repair has the same case with --manual
	t.Parallel()
	e, _ := startUnderKubelet(t)
	// A new leader would not know how long m1's log was, and would send it the data instead.
	m2 := read(t, e.clients[1], lostKey).Header.MemberId
	retry(t, "m2 to lead", func(ctx context.Context) error {
		status, err := e.clients[1].Status(ctx, e.clientURL(2))
		if err != nil || status.Leader == m2 {
			return err
		}
		for _, client := range e.clients {
			_, _ = client.MoveLeader(ctx, m2) // only the leader accepts this
		}
		return errors.New("m2 was not the leader")
	})
	e.diverge(t)
	// Without --timeout, crictl kills etcd, and the lost write may be only in the WAL. The new flag in the
	// manifest is the one that "kubeadm join" leaves there.
	e.Run(t, `systemctl kill --signal=STOP kubelet
		crictl stop --timeout=30 "$(crictl ps --quiet --name=etcd)"
		mv /var/lib/etcd/member /var/lib/etcd/member.old
		sed '/^ *- etcd$/{p;s/etcd/--initial-cluster-state=existing/}' /etc/kubernetes/manifests/etcd.yaml >etcd.yaml
		mv etcd.yaml /etc/kubernetes/manifests
		systemctl kill --signal=CONT kubelet`)
	e.WaitFor(t, "grep -r 'panic: tocommit' /var/log/pods")

	out := e.runInTerminal(t, "parallax repair remove --yes --endpoints="+e.clientURL(2)+" --cacert="+pki+"ca.crt "+
		"--cert="+pki+"healthcheck-client.crt --key="+pki+"healthcheck-client.key")
	out += e.runInTerminal(t, rejoinCommand.FindString(out), "y")
	out = strings.Join(strings.Fields(out), " ")
	assert.Regexp(t, "The lost writes were NOT listed, because .* is new", out)
	assert.Contains(t, out, "may hold the only copy")
	assert.NotRegexp(t, "NO LOST WRITES|[Dd]elete ", out)
	e.assertRepaired(t)

	out = e.Run(t, "parallax repair lost-writes --file /var/lib/etcd/member.old --keep m2 || test $? = 1")
	assert.Regexp(t, lostKeyRow, out)
}
