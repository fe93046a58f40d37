package main

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// A member restarts while Parallax has no file descriptor left to reconnect to
// it. Existing clients must still be served, and Parallax must report that the
// member is unreachable, and why.
func TestServe_ReportsFDExhaustionOfMemberConnection(t *testing.T) {
	t.Parallel()
	c := startConsistentCluster(t)
	p := startServeProcess(t, endpointsFlag(c))
	p.waitForMembersUp(t, 3)
	kv := servetest.NewKVClient(t, p.clientAddr)
	mustReadKey(t, kv)

	var originalLimit unix.Rlimit
	require.NoError(t, unix.Prlimit(p.Process.Pid, unix.RLIMIT_NOFILE, nil, &originalLimit))
	// The three standard streams stay open, so no new descriptor fits.
	exhaustedLimit := unix.Rlimit{Cur: 3, Max: originalLimit.Max}
	require.NoError(t, unix.Prlimit(p.Process.Pid, unix.RLIMIT_NOFILE, &exhaustedLimit, nil))

	c.Members[2].Restart(t)
	p.waitForMembersUp(t, 2)
	reason := regexp.MustCompile(`etcd endpoint is not responding.*` + c.Members[2].Addr() + `.*too many open files`)
	p.stderr.WaitUntil(t, "the reason to be logged", reason.MatchString)
	mustReadKey(t, kv)

	require.NoError(t, unix.Prlimit(p.Process.Pid, unix.RLIMIT_NOFILE, &originalLimit, nil))
	p.waitForMembersUp(t, 3)
}
