package autorepair

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// startOther starts m2 or m3 with its data, if it has any.
func (e *environment) startOther(t *testing.T, n int, initialCluster, state string) {
	e.Run(t, fmt.Sprintf(`systemd-run --unit=m%[1]d --collect --property=Restart=on-failure \
		etcd --name=m%[1]d --data-dir=/var/lib/m%[1]d --listen-client-urls=%[2]s --advertise-client-urls=%[2]s \
		--listen-peer-urls=%[3]s --initial-advertise-peer-urls=%[3]s \
		--initial-cluster=%[4]s --initial-cluster-state=%[5]s --log-level=error`,
		n, e.clientURL(n), e.peerURL(n), initialCluster, state))
}

// As with kubeadm, m2 has founded the cluster alone, so it gets the old cluster ID again when it starts
// without data. m3 is down, and m1 has restarted without a quorum. m1 then has the only good data in reach.
func TestRepair_LeavesGoodDataOutOfEmptyClusterWithSameID(t *testing.T) {
	t.Parallel()
	e := newEnvironment(t, "http", "127.0.0.1")
	founder, err := cluster.Connect([]string{e.clientURL(2)}, nil, grpc.WithContextDialer(e.Dial))
	require.NoError(t, err)
	t.Cleanup(func() { _ = founder.Close() })
	add := func(n int) {
		retry(t, "the addition of a member", func(ctx context.Context) error {
			_, err := founder.MemberAdd(ctx, []string{e.peerURL(n)})
			return err
		})
	}

	alone := "m2=" + e.peerURL(2)
	e.startOther(t, 2, alone, "new")
	clusterID := read(t, founder, "/").Header.ClusterId
	add(1)
	e.WriteFile(t, "/etc/systemd/system/etcd.service", etcdUnit)
	e.WriteFile(t, "/etc/etcd.env", strings.Replace(
		fmt.Sprintf(etcdEnvironment, e.clientURL(1), e.peerURL(1), alone+",m1="+e.peerURL(1)), "=new", "=existing", 1))
	e.Run(t, "systemd-sysusers --inline 'u etcd'; systemctl start etcd")
	add(3)
	e.startOther(t, 3, e.initialCluster(), "existing")
	e.startWriters(t, nil)
	e.writers.Stop(t)

	e.Run(t, "systemd-run --unit=proxy parallax serve --listen-client-urls=http://127.0.0.1:23790 "+
		"--failover-to-discovered --state-dir=/var/lib/parallax --endpoints="+e.clientURL(1))
	e.WaitFor(t, fmt.Sprintf("grep -z %s /var/lib/parallax/cluster.json | grep -qz %s", e.clientURL(2), e.clientURL(3)))
	e.Run(t, "systemctl stop proxy; systemctl stop m2 m3; systemctl stop etcd; rm -r /var/lib/m2")
	e.startOther(t, 2, alone, "new")
	empty := read(t, founder, "/")
	require.Equal(t, clusterID, empty.Header.ClusterId)
	require.Empty(t, empty.Kvs)
	e.Run(t, "systemctl start --no-block etcd")

	others := " --endpoints=" + e.clientURL(2) + "," + e.clientURL(3)
	for _, tc := range []struct{ flags, want string }{
		{"", "could not be identified as cluster"},
		{others, "runbook foreign-cluster"},
		{others + " --manual --member=m1 --peer-urls=" + e.peerURL(1), "runbook foreign-cluster"},
	} {
		out := e.Run(t, "parallax repair remove --yes"+tc.flags+" 2>&1 || echo exit code $?")
		t.Log(out)
		require.Contains(t, strings.Join(strings.Fields(out), " "), tc.want)
		require.Contains(t, out, "exit code 3")
		e.Run(t, `test -e /var/lib/etcd/member/snap/db; test -z "$(ls /var/lib/parallax-repair)"`)
	}

	t.Log("The quorum returns with m3, and has every acknowledged write.")
	e.startOther(t, 3, e.initialCluster(), "existing")
	e.WaitFor(t, "systemctl is-active etcd")
	for key := range e.acknowledged.Range {
		assert.NotEmpty(t, read(t, e.clients[0], key.(string)).Kvs, key)
	}
}
