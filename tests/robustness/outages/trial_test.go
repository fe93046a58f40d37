package outages

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// trialTimeout limits the duration of one row.
	trialTimeout = 4 * time.Minute

	// minObservation is how long the clients keep writing after an operation,
	// even if they are served. It exceeds the 10 s after which Parallax may
	// change its routing.
	minObservation = 12 * time.Second

	// recoveryTimeout is how much longer they keep writing if one of them is not
	// being served.
	recoveryTimeout = 20 * time.Second

	// The cluster receives these numbers of writes before and after the snapshot
	// is taken. The snapshot therefore has less than half of the cluster's
	// revision, as an old backup would.
	writesBeforeSnapshot = 100
	writesAfterSnapshot  = 150

	// These are the credentials of Parallax's read-only user.
	parallaxUser     = "parallax"
	parallaxPassword = "parallax-password"
)

// A trial is the measurement of one row.
type trial struct {
	*harness.Env
	row
	test *testing.T
	dir  string // holds the snapshot and the files of Parallax

	haproxyPath string
	endpoints   []string                           // the endpoints of the proxies and of the direct clients
	peerLinks   map[*cluster.Member]*netfault.Link // empty unless the scenario needs them

	waitingParallax *parallax.Process // has the defaults, whereas t.Parallax does not wait

	direct, haproxy, proxied, waiting route
}

// runTrial measures one row on a new cluster.
func runTrial(test *testing.T, etcdVersion string, r row) result {
	ctx, cancel := context.WithTimeout(test.Context(), trialTimeout)
	defer cancel()
	t := &trial{row: r, test: test, dir: test.TempDir(), peerLinks: make(map[*cluster.Member]*netfault.Link)}
	t.haproxyPath = testutil.RequireProgram(test, "haproxy")
	t.Env = harness.StartCluster(test, cluster.Options{
		Version:         etcdVersion,
		Size:            3 - r.scenario.numFutureMembers,
		ElectionTimeout: time.Second,                 // etcd's default
		ExtraFlags:      []string{"--bcrypt-cost=4"}, // the minimum, to save CPU time
		Prepare:         t.addPeerLink,
	})
	t.endpoints = append(t.Cluster.Endpoints(), t.Cluster.FutureEndpoints(r.scenario.numFutureMembers)...)
	require.NoError(test, t.populate(ctx))
	t.startProxiesAndWriters()
	t.alignWriter(&t.haproxy)
	t.alignWriter(&t.waiting)
	require.NoError(test, waitUntilServed(ctx, t.routes()...))
	if r.measuresHarm() {
		t.startLoads(ctx)
	}
	for _, route := range t.routes() {
		route.resetOutage()
	}

	res, err := t.measure(ctx)
	require.NoError(test, err)
	return res
}

// addPeerLink puts a link in front of the peer port of m, if the scenario needs one.
func (t *trial) addPeerLink(m *cluster.Member) error {
	if !t.scenario.needsPeerLinks {
		return nil
	}
	ip, err := loopback.Address()
	if err != nil {
		return err
	}
	link, err := netfault.Listen(ip, strings.TrimPrefix(m.PeerURL, "http://"))
	if err != nil {
		return err
	}
	t.test.Cleanup(func() { require.NoError(t.test, link.Close()) })
	t.peerLinks[m] = link
	m.Flags = append(m.Flags, "--listen-peer-urls="+m.PeerURL)
	m.PeerURL = "http://" + link.Address
	return nil
}

// populate configures authentication, writes some data and saves a snapshot.
func (t *trial) populate(ctx context.Context) error {
	if err := t.writeHistory(ctx, writesBeforeSnapshot); err != nil {
		return err
	}
	if t.auth.isEnabled {
		if err := t.enableAuth(ctx); err != nil {
			return err
		}
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}
	if err := t.Cluster.Members[0].SaveSnapshot(ctx, t.snapshotPath()); err != nil {
		return err
	}
	if t.scenario.changesPassword {
		if _, err := t.Cluster.Client().UserChangePassword(ctx, parallaxUser, parallaxPassword); err != nil {
			return err
		}
	}
	return t.writeHistory(ctx, writesAfterSnapshot)
}

func (t *trial) snapshotPath() string { return filepath.Join(t.dir, "snapshot.db") }

// writeHistory advances the cluster's revision by n.
func (t *trial) writeHistory(ctx context.Context, n int) error {
	client := t.Cluster.Members[0].Client()
	if login, err := client.Authenticate(ctx, cluster.RootUser, cluster.RootPassword); err == nil {
		ctx = cluster.WithToken(ctx, login.Token) // saves a login per write
	}
	var group errgroup.Group
	group.SetLimit(25)
	for i := range n {
		group.Go(func() error {
			_, err := client.Put(ctx, fmt.Sprint("/history/", i%10), "v")
			return err
		})
	}
	return group.Wait()
}

// enableAuth creates a user that can read all keys, and enables authentication.
func (t *trial) enableAuth(ctx context.Context) error {
	const role = "reader"
	password := parallaxPassword
	if t.scenario.changesPassword {
		password = "earlier-password"
	}
	client := t.Cluster.Client()
	_, roleErr := client.RoleAdd(ctx, role)
	_, permErr := client.RoleGrantPermission(ctx, role, "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
	_, userErr := client.UserAdd(ctx, parallaxUser, password)
	_, grantErr := client.UserGrantRole(ctx, parallaxUser, role)
	return errors.Join(roleErr, permErr, userErr, grantErr, t.Cluster.EnableAuth(ctx))
}

// startProxiesAndWriters starts the proxies and the writers without waiting for them. If
// Parallax has run before, it keeps its state directory.
func (t *trial) startProxiesAndWriters() {
	var flags []string
	if t.auth.parallaxHasUser {
		passwordFile := filepath.Join(t.dir, "password")
		require.NoError(t.test, os.WriteFile(passwordFile, []byte(parallaxPassword), 0o600))
		flags = append(flags, "--user="+parallaxUser, "--password-file="+passwordFile)
	}
	endpoints := t.endpoints
	if t.scenario.hasLocalMember {
		endpoints, flags = endpoints[:1], append(flags, "--failover-to-discovered")
	}
	opts := parallax.Options{Endpoints: endpoints, SkipReadyWait: true}
	opts.Flags = append([]string{"--state-dir=" + filepath.Join(t.dir, "parallax")}, flags...)
	opts.Flags = append(opts.Flags, "--wait-for-majority=false")
	t.StartParallax(t.test, opts)
	opts.Flags = append([]string{"--state-dir=" + filepath.Join(t.dir, "waiting")}, flags...)
	t.waitingParallax = parallax.StartT(t.test, opts)
	balancer, err := haproxy.Start(t.test.Context(), t.haproxyPath, t.endpoints)
	require.NoError(t.test, err)
	t.test.Cleanup(func() { require.NoError(t.test, balancer.Kill()) })

	config := writerConfig{needsAuth: t.auth.isEnabled, opensNewConns: t.scenario.isProtective}
	config.endpoints, config.prefix = []string{t.Parallax.ClientURL}, "/proxied/"
	t.proxied.writer = startWriter(t.test, config)
	config.endpoints, config.prefix = []string{t.waitingParallax.ClientURL}, "/waiting/"
	t.waiting.writer = startWriter(t.test, config)
	config.endpoints, config.prefix = []string{balancer.ClientURL}, "/haproxy/"
	t.haproxy.writer = startWriter(t.test, config)
	config.endpoints, config.prefix = t.endpoints, "/direct/"
	t.direct.writer = startWriter(t.test, config)
}

// waitUntilServed waits until the recent writes on the routes have succeeded,
// for at most recoveryTimeout.
func waitUntilServed(ctx context.Context, routes ...*route) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	return wait.Until(ctx, "the writers to be served", func() error {
		for _, r := range routes {
			if m := r.measurement(); !m.isRecovered {
				return errors.Join(fmt.Errorf("too few writes to %s have succeeded", r.prefix), m.lastErr)
			}
		}
		return nil
	})
}

// measure performs the scenario and returns what the clients experienced.
func (t *trial) measure(ctx context.Context) (result, error) {
	res := result{row: t.row}
	if err := t.scenario.run(t, ctx); err != nil {
		return res, err
	}
	wait.Sleep(ctx, minObservation)
	// A client that is still not served is a result, not an error.
	_ = waitUntilServed(ctx, t.routes()...)

	var group errgroup.Group
	for r, m := range map[*route]*measurement{
		&t.direct: &res.direct, &t.haproxy: &res.haproxy, &t.proxied: &res.proxied, &t.waiting: &res.waiting,
	} {
		group.Go(func() (err error) {
			*m, err = t.finish(ctx, r)
			return err
		})
	}
	err := group.Wait()
	if err == nil {
		res.waiting.majority, err = t.waitingParallax.Majority(ctx)
	}
	return res, err
}

// servingFollower returns the member that serves the client behind Parallax,
// after making sure that it is not the leader. Scenarios disrupt this member,
// because Parallax would otherwise pass two times in three by chance.
func (t *trial) servingFollower(ctx context.Context) (*cluster.Member, error) {
	id := t.proxied.servingMemberID()
	i := slices.IndexFunc(t.Cluster.Members, func(m *cluster.Member) bool { return m.ID == id })
	if i < 0 {
		return nil, fmt.Errorf("the client is served by unknown member %x", id)
	}
	m := t.Cluster.Members[i]
	leader, err := t.Cluster.Leader(ctx)
	if err != nil || leader != m {
		return m, err
	}
	return m, t.Cluster.MoveLeader(ctx, t.Cluster.OtherMembers(m)[0])
}
