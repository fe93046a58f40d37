package harness

import (
	"bytes"
	"context"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// StartBlockedDefrag starts a defragmentation of m that hangs until finish is called. The member
// must not use TLS.
//
// It opens a snapshot stream and stops reading from it, which keeps a backend transaction open. The
// defragmentation waits for the transaction while holding the backend's locks. For the stream to
// stall, the database must be much larger than the 64 KiB flow control window.
func StartBlockedDefrag(t *testing.T, m *cluster.Member) (finish func()) {
	t.Helper()
	conn, err := grpc.NewClient(strings.TrimPrefix(m.ClientURL, "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	client := pb.NewMaintenanceClient(conn)

	snapshotCtx, cancelSnapshot := context.WithCancel(t.Context())
	stream, err := client.Snapshot(snapshotCtx, &pb.SnapshotRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	require.NoError(t, err)

	done := make(chan error, 1)
	go func() {
		_, err := client.Defragment(t.Context(), &pb.DefragmentRequest{})
		done <- err
	}()
	return func() {
		cancelSnapshot()
		require.NoError(t, <-done)
	}
}

// WaitForDefragLock waits until the first defragmentation of m has locked the database.
func WaitForDefragLock(t *testing.T, m *cluster.Member) {
	t.Helper()
	Eventually(t, "the defragmentation to lock the database", func() bool {
		log, err := os.ReadFile(m.LogPath)
		require.NoError(t, err)
		return bytes.Contains(log, []byte(`"msg":"defragmenting"`))
	})
}
