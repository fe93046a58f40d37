package autorepair

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// hasDatabaseWithoutWAL succeeds if m1's etcd has started, but has not reached its peers. etcd
// creates its WAL only after that. Its database is still empty, but bbolt has preallocated 16 MiB.
const hasDatabaseWithoutWAL = `test "$(stat -c %s /var/lib/etcd/member/snap/db)" -ge $((16 << 20))
	test ! -e /var/lib/etcd/member/wal`

const openFirewall = "nft delete table ip firewall"

// removeBehindFirewall removes m1, and keeps its next etcd from connecting to the peers. The
// verdict is "reject" or "drop".
func removeBehindFirewall(t *testing.T, verdict string) (e *environment, rejoin string) {
	testutil.RequireProgram(t, "nft")
	e = startUnderSystemd(t)
	e.diverge(t)
	rejoin = e.remove(t)

	// Only m1 runs as the user etcd, so m2 and m3 still reach each other.
	e.Run(t, `nft add table ip firewall
		nft add chain ip firewall output '{ type filter hook output priority 0; }'
		nft add rule ip firewall output meta skuid "$(id -u etcd)" tcp dport '{ 3380, 4380 }' `+verdict)
	return e, rejoin
}

func TestRejoin_ResumesAfterFailedJoin(t *testing.T) {
	t.Parallel()
	e, rejoin := removeBehindFirewall(t, "reject")

	// Without restarts, systemd cannot complete the join by itself once the firewall is open.
	e.Run(t, "sed -i /^Restart=/d /etc/systemd/system/etcd.service; systemctl daemon-reload")
	if out := e.runInTerminal(t, rejoin+"; test $? = 3", "y"); !strings.Contains(out, "journalctl -u etcd") {
		t.Fatal("the failed rejoin did not point to etcd's log")
	}
	e.Run(t, hasDatabaseWithoutWAL)

	e.Run(t, openFirewall)
	e.runInTerminal(t, rejoin, "y")
	e.assertRepaired(t)
}

func TestRejoin_ResumesBeforeEtcdHasCreatedWAL(t *testing.T) {
	t.Parallel()
	e, rejoin := removeBehindFirewall(t, "drop")

	// Interrupt the first rejoin while etcd waits for its peers.
	e.Run(t, "systemd-run --unit=rejoin --remain-after-exit "+rejoin+" --yes")
	e.WaitFor(t, hasDatabaseWithoutWAL)
	e.Run(t, "systemctl stop rejoin")

	// Freeze etcd while it holds the lock on its database, so that the second rejoin finds it in
	// that state however slow the machine is.
	e.WaitFor(t, `systemctl kill --signal=STOP etcd
		if flock --nonblock /var/lib/etcd/member/snap/db true; then systemctl kill --signal=CONT etcd; exit 1; fi`)
	e.Run(t, openFirewall)
	e.Run(t, hasDatabaseWithoutWAL)

	e.runInTerminal(t, rejoin, "y")
	e.assertRepaired(t)
}
