package host

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
)

func TestLiveCluster_CountsOnlyMembersThatServeLinearizableReads(t *testing.T) {
	members := membertest.Start(t, 3, 10)
	members.Members[1].Update(func(m *membertest.Member) {
		m.ReadErr = grpcstatus.Error(codes.Unavailable, "no leader")
	})
	members.Members[2].Update(func(m *membertest.Member) {
		m.ReadErr = grpcstatus.Error(codes.PermissionDenied, "etcdserver: permission denied")
	})

	var target etcdclient.Target
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(flags, etcdclient.System{RootDir: t.TempDir()})
	if err := flags.Parse([]string{"--wait=2m", "--endpoints=" + strings.Join(members.URLs(), ",")}); err != nil {
		t.Fatal(err)
	}
	if err := target.LoadConnectionSettings(); err != nil {
		t.Fatal(err)
	}
	status, err := ClusterStatusClient{&target}.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for i, wantInSync := range []bool{true, false, true} {
		if m := status.member(members.Members[i].ID); !m.IsServing || m.InSync != wantInSync {
			t.Errorf("got %+v, want InSync = %v", m, wantInSync)
		}
	}
}
