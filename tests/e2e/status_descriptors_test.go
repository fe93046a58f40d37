package e2e

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestStatus_WarnsOfMemberWithoutDescriptors keeps a member from accepting connections. It still answers
// the probes, whose connection is older.
func TestStatus_WarnsOfMemberWithoutDescriptors(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	writeRevisions(t, c)
	m := c.Members[0]
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{m.ClientURL}})
	waitForClientsToBeServed(t, p)
	require.False(t, harness.StatusReport(t, p).HasNotice(report.CodeClientsUnanswered))

	var limit unix.Rlimit
	require.NoError(t, unix.Prlimit(m.PID(), unix.RLIMIT_NOFILE, nil, &limit))
	require.NoError(t, unix.Prlimit(m.PID(), unix.RLIMIT_NOFILE, &unix.Rlimit{Max: limit.Max}, nil))

	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second) // etcdctl's default
	defer cancel()
	client := harness.Connect(t, p.ClientURL)
	_, err := client.Get(ctx, "k")
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NoError(t, client.Close())

	r := harness.StatusReport(t, p)
	require.True(t, r.HasNotice(report.CodeClientsUnanswered), "warnings: %v", r.Warnings)
	require.Equal(t, report.SafetyDegraded, r.Monitoring.Clients.Safety)
	require.Contains(t, fmt.Sprint(r.NextSteps), "file descriptors")

	require.NoError(t, unix.Prlimit(m.PID(), unix.RLIMIT_NOFILE, &limit, nil))
	waitForClientsToBeServed(t, p)
	require.False(t, harness.StatusReport(t, p).HasNotice(report.CodeClientsUnanswered))
}
