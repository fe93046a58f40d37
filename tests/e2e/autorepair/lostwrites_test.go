package autorepair

import (
	"context"
	"fmt"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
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
