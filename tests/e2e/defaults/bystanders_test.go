package defaults

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestSkippedWrite_SparesClientsWithCorrectData runs etcd's own recipes, none of which survives a compaction
// error, on the divergent member and on a healthy one. Nobody reads the skipped key.
func TestSkippedWrite_SparesClientsWithCorrectData(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testSparesClientsWithCorrectData)
}

func testSparesClientsWithCorrectData(t *testing.T) {
	c, m := startCluster(t)
	healthy := c.OtherMembers(m)[0]

	// A proxy that admits remote clients cannot know what they have read through other instances.
	local := startProxy(t, parallax.Options{Endpoints: c.Endpoints()})
	exposed := startProxy(t, parallax.Options{
		Endpoints: c.Endpoints(), Flags: []string{"--listen-client-urls=http://0.0.0.0:0"},
	})
	port := regexp.MustCompile(`(?:0\.0\.0\.0|\[::\]):([1-9]\d*)`).FindSubmatch(exposed.Log())
	require.NotNil(t, port, "the log does not name the listener's port")
	exposed.ClientURL = "http://127.0.0.1:" + string(port[1])
	proxies := map[string]*parallax.Process{"loopback": local, "exposed": exposed}

	stalls := harness.MonitorStalls(t, c.Members...)
	checks := map[string]func() error{}
	startRecipes := func(name string, client *clientv3.Client) {
		r := recipes{t: t, ctx: testContext(t), client: client, direct: healthy.Client()}
		checks[name+"/resolver"] = r.resolve(name+"/resolver", c.OtherMembers(m))
		checks[name+"/lock"] = r.lock(name + "/lock")
		checks[name+"/election"] = r.campaignAndObserve(name + "/election")
	}
	for name, p := range proxies {
		startRecipes(name+"/on-divergent", connectTo(t, p.ClientURL, m))
		startRecipes(name+"/on-healthy", connectTo(t, p.ClientURL, healthy))
	}

	skippedAt := time.Now()
	skipWrite(t, m)
	keepWriting(t, healthy, "/unrelated", 10)
	for name, p := range proxies {
		waitForDrain(t, p)
		startRecipes(name+"/after-drain", harness.Connect(t, p.ClientURL))
	}
	untilDrained := cluster.Since(skippedAt)
	for _, p := range proxies {
		harness.Eventually(t, "any reset to have ended its watches", func() bool {
			drain := harness.StatusReport(t, p).Incident.Drain
			return drain != nil && !drain.IsResetPending
		})
	}

	var errs []error
	for name, check := range checks {
		if err := check(); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
		}
	}
	if len(errs) > 0 {
		harness.SkipIfStallCovered(t, stalls, local, untilDrained)
		harness.SkipIfStallCovered(t, stalls, exposed, untilDrained)
	}
	require.NoError(t, errors.Join(errs...))
}

// recipes starts clients that wait for a change. Each method returns a function that makes the change
// directly, and returns an error unless the client follows.
type recipes struct {
	t              *testing.T
	ctx            context.Context
	client, direct *clientv3.Client
}

// resolve registers a service. Its instances are two etcd members, because their responses identify them.
func (r recipes) resolve(service string, instances []*cluster.Member) (check func() error) {
	manager, err := endpoints.NewManager(r.direct, service)
	require.NoError(r.t, err)
	builder, err := resolver.NewBuilder(r.client)
	require.NoError(r.t, err)
	conn, err := grpc.NewClient("etcd:///"+service,
		grpc.WithResolvers(builder), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(r.t, err)
	r.t.Cleanup(func() { _ = conn.Close() })

	moveTo := func(m *cluster.Member) error {
		ctx, cancel := context.WithTimeout(r.t.Context(), harness.RequestTimeout)
		defer cancel()
		address := strings.TrimPrefix(m.ClientURL, "http://")
		if err := manager.AddEndpoint(ctx, service+"/instance", endpoints.Endpoint{Addr: address}); err != nil {
			return err
		}
		return wait.Until(ctx, "the resolver to lead to "+m.Name, func() error {
			status, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
			if err == nil && status.Header.MemberId != m.ID {
				return errors.New("it leads to the old instance")
			}
			return err
		})
	}
	require.NoError(r.t, moveTo(instances[0]))
	return func() error { return moveTo(instances[1]) }
}

func (r recipes) lock(name string) (check func() error) {
	holder, waiter := concurrency.NewMutex(r.session(r.direct), name), concurrency.NewMutex(r.session(r.client), name)
	require.NoError(r.t, holder.Lock(r.ctx))
	locked := r.queue(name, func() error { return waiter.Lock(r.ctx) })

	return func() error {
		require.NoError(r.t, holder.Unlock(r.t.Context()))
		return <-locked
	}
}

func (r recipes) campaignAndObserve(name string) (check func() error) {
	leader := concurrency.NewElection(r.session(r.direct), name)
	candidate := concurrency.NewElection(r.session(r.client), name)
	require.NoError(r.t, leader.Campaign(r.ctx, "first"))
	elected := r.queue(name, func() error { return candidate.Campaign(r.ctx, "second") })
	observed := candidate.Observe(r.ctx)
	require.NotNil(r.t, <-observed)

	return func() (err error) {
		require.NoError(r.t, leader.Resign(r.t.Context()))
		if campaignErr := <-elected; campaignErr != nil {
			err = fmt.Errorf("Campaign: %w", campaignErr)
		}
		if resp := <-observed; resp == nil || string(resp.Kvs[0].Value) != "second" {
			err = errors.Join(err, fmt.Errorf("Observe did not report the second leader, but %v", resp))
		}
		return err
	}
}

func (r recipes) session(client *clientv3.Client) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithContext(r.t.Context()))
	require.NoError(r.t, err)
	return session
}

// queue calls acquire in the background, and returns once its key is second in the named queue.
func (r recipes) queue(name string, acquire func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- acquire() }()

	harness.Eventually(r.t, "a second key in "+name, func() bool {
		resp, err := r.direct.Get(r.ctx, name+"/", clientv3.WithPrefix())
		require.NoError(r.t, err)
		return len(resp.Kvs) == 2 || len(result) > 0
	})
	return result
}
