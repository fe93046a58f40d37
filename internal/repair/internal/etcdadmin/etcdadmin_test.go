package etcdadmin

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// newClient returns a client for the first member of fake.
func newClient(t *testing.T, fake *etcdtest.Cluster, args ...string) *Client {
	t.Helper()
	var target etcdclient.Target
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(flags, etcdclient.System{Dial: etcdtest.Dial})
	args = append(args, "--endpoints="+fake.URLs()[0])
	require.NoError(t, errors.Join(flags.Parse(args), target.LoadConnectionSettings()))
	c, err := target.Connect(t.Context(), cli.NewProgress(io.Discard))
	require.NoError(t, err)
	t.Cleanup(c.Close)
	client, err := New(c, fake.Members[0].ID, func(string) {})
	require.NoError(t, err)
	t.Cleanup(client.Close)
	return client
}

// The fake member does not implement MemberRemove, but says so only after it
// has accepted the certificate and the token.
func TestClient_UsesTLSAndLogsIn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := testutil.NewCA(t.TempDir())
		cert := ca.Issue("operator")
		fake := etcdtest.StartTLS(t, 1, 1, ca)
		fake.Members[0].Update(func(m *etcdtest.Member) { m.User, m.Password = "root", "secret" })
		for _, serverName := range []string{"", "127.0.0.1"} {
			client := newClient(t, fake, "--cacert="+ca.CertFile, "--cert="+cert.CertFile, "--key="+cert.KeyFile,
				"--user=root:secret", "--tls-server-name="+serverName)
			if err := client.Remove(t.Context(), 2); err == nil || !strings.Contains(err.Error(), "not implemented") {
				t.Errorf("--tls-server-name=%q: the request did not reach its handler: %v", serverName, err)
			}
		}
	})
}

func TestClient_SendsNoChangeToAnotherClusterOrMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for name, replace := range map[string]func(*etcdtest.Member){
			"cluster": func(m *etcdtest.Member) { m.ClusterID++ },
			"member":  func(m *etcdtest.Member) { m.ID++ },
		} {
			fake := etcdtest.Start(t, 1, 1)
			client := newClient(t, fake)
			fake.Members[0].Update(replace)
			err := client.Remove(t.Context(), 2)
			fake.Members[0].Update(func(m *etcdtest.Member) {
				if n := m.CallCounts[pb.Cluster_MemberRemove_FullMethodName]; n > 0 || !errors.Is(err, ErrWrongMember) {
					t.Errorf("another %s received %d requests, and the error is %v", name, n, err)
				}
			})
		}
	})
}

func TestClient_RepeatsOnlyRequestsThatEtcdHasNotProposed(t *testing.T) {
	for name, test := range map[string]struct {
		err         error
		lasts       time.Duration
		wantSuccess bool
	}{
		"peers just connected":  {err: rpctypes.ErrGRPCUnhealthy, lasts: 5 * time.Second, wantSuccess: true},
		"election":              {err: rpctypes.ErrGRPCNoLeader, lasts: time.Second, wantSuccess: true},
		"learner catches up":    {err: rpctypes.ErrGRPCLearnerNotReady, lasts: 55 * time.Second, wantSuccess: true},
		"learner stays behind":  {err: rpctypes.ErrGRPCLearnerNotReady, lasts: 65 * time.Second},
		"may have been applied": {err: rpctypes.ErrGRPCTimeout, lasts: time.Millisecond},
	} {
		synctest.Test(t, func(t *testing.T) {
			fake := etcdtest.Start(t, 1, 1)
			client := newClient(t, fake, "--user=root:unused") // authentication is disabled
			leader := fake.Members[0]
			leader.Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{pb.Cluster_MemberPromote_FullMethodName: test.err}
				m.ReconfigureFunc = func(any) {}
			})
			time.AfterFunc(test.lasts, func() { leader.Update(func(m *etcdtest.Member) { m.MethodErrors = nil }) })

			err := client.Promote(t.Context(), 2)
			assert.Equal(t, test.wantSuccess, err == nil, "%s: %v", name, err)
		})
	}
}
