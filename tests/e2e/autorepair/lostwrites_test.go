package autorepair

import (
	"context"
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
