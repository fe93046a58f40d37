package monitor

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
)

func TestMonitor_LogsPermissionHintOnlyForAuthErrors(t *testing.T) {
	for _, tt := range []struct {
		err      error
		wantHint bool
	}{
		{rpctypes.ErrGRPCPermissionDenied, true},
		{rpctypes.ErrGRPCUserEmpty, true},
		{status.Error(codes.ResourceExhausted, "grpc: received message larger than max (20 vs. 10)"), false},
		{status.Error(codes.Unimplemented, "unknown method"), false},
	} {
		t.Run(status.Code(tt.err).String(), func(t *testing.T) {
			h := newHarness(t, 3, func(h *harness) {
				h.updateMember(1, func(m *membertest.Member) {
					m.MethodErrors = map[string]error{pb.Lease_LeaseLeases_FullMethodName: tt.err}
				})
			})
			eventually(t, "the warning", func() bool { return strings.Contains(h.log.String(), "check=lease") })
			if got := strings.Contains(h.log.String(), permissionReadAll); got != tt.wantHint {
				t.Errorf("permission hint logged: %t, want %t\n%s", got, tt.wantHint, h.log)
			}
		})
	}
}
