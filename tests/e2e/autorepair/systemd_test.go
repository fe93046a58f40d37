package autorepair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

const etcdUnit = `[Service]
Type=notify
User=etcd
StateDirectory=etcd
StateDirectoryMode=0700
EnvironmentFile=/etc/etcd.env
ExecStart=/usr/local/bin/etcd
Restart=always
`

// etcdEnvironment is where Kubespray configures etcd, so Parallax needs no
// flags. With these settings, a member without data would not join the cluster.
const etcdEnvironment = `ETCD_NAME=m1
ETCD_DATA_DIR=/var/lib/etcd
ETCD_LISTEN_CLIENT_URLS=%[1]s
ETCD_ADVERTISE_CLIENT_URLS=%[1]s
ETCD_LISTEN_PEER_URLS=%[2]s
ETCD_INITIAL_ADVERTISE_PEER_URLS=%[2]s
ETCD_INITIAL_CLUSTER=%[3]s
ETCD_INITIAL_CLUSTER_STATE=new
`

// startUnderSystemd starts a cluster whose member m1 is etcd.service, and starts the writers.
func startUnderSystemd(t *testing.T) *environment {
	e := newEnvironment(t, "http", "127.0.0.1")
	e.WriteFile(t, "/etc/systemd/system/etcd.service", etcdUnit)
	e.WriteFile(t, "/etc/etcd.env", fmt.Sprintf(etcdEnvironment, e.clientURL(1), e.peerURL(1), e.initialCluster()))
	e.Run(t, "systemd-sysusers --inline 'u etcd'; systemctl start --no-block etcd")
	e.startHealthyMembers(t, "")
	e.startWriters(t, nil)
	return e
}

func TestRepair_UnderSystemd(t *testing.T) {
	t.Parallel()
	e := startUnderSystemd(t)
	assertUnitUnchanged := e.remember(t, `find /etc/systemd/system | sort; cat /etc/etcd.env; systemctl cat etcd
		systemctl show etcd --property=DropInPaths,Environment,NeedDaemonReload`)

	e.diverge(t)
	e.assertReadOnlyUnitIsRefused(t)
	rejoin := e.remove(t)
	if out, err := e.Try(t, "systemctl start etcd"); err == nil || !strings.Contains(out, "Assertion failed") {
		t.Fatalf("systemd did not refuse to start the removed member: %v", err)
	}
	e.Run(t, "test ! -e /var/lib/etcd/member")

	// The unit is not enabled, as after the runbook's stop.
	assert.Contains(t, e.runInTerminal(t, rejoin, "y"), "If you have disabled etcd's systemd unit, enable it again")
	assertUnitUnchanged()
	// The new member must also start with the original settings.
	e.Run(t, "systemctl is-active etcd; systemctl restart etcd")
	e.assertRepaired(t)
}

// assertReadOnlyUnitIsRefused tries a removal while the units are read-only, as on NixOS. The removal
// must suggest --manual before it saves a decision or stops etcd.
func (e *environment) assertReadOnlyUnitIsRefused(t *testing.T) {
	e.Run(t, "mount --bind -o ro /etc/systemd/system /etc/systemd/system")
	out := e.Run(t, "parallax repair remove --yes 2>&1 || echo exit code $?")
	e.Run(t, "umount /etc/systemd/system")

	for _, want := range []string{"/etc/systemd/system is on a read-only file system", "with --manual", "exit code 3"} {
		if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
			t.Errorf("the output lacks %q:\n%s", want, out)
		}
	}
	if saved := e.Run(t, "find /var/lib -path '/var/lib/parallax-repair/*'"); strings.TrimSpace(saved) != "" {
		t.Errorf("the refused removal has saved:\n%s", saved)
	}
	e.Run(t, "systemctl is-active etcd")
}
