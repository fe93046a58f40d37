package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// maxMembers limits how many members can be created over a cluster's lifetime.
// Start checks in advance that the ports for this many members are free.
const maxMembers = 9

// altPortOffset is added to a member's ports to form the alternate URLs that
// [Cluster.ChangeAddress] switches to.
const altPortOffset = 50

// A Cluster is a running etcd cluster.
//
// Methods that start, stop or reconfigure members must be called from a single
// goroutine. Read-only methods and the clients are safe for concurrent use.
type Cluster struct {
	// Members lists the members in the order of their names: m1, m2 and so on.
	Members []*Member

	// CA is the certificate authority that members and clients trust. It is nil
	// unless Options.TLS is set.
	CA *testutil.CA

	// ClientPair is the certificate and key that the cluster's clients present
	// to the members. It is set only if Options.TLS is.
	ClientPair testutil.KeyPair

	opts       Options
	dir        string
	ip         string
	serverPair testutil.KeyPair // the server certificate, shared by all members
	clientTLS  *tls.Config      // nil if the cluster does not use TLS
	client     *clientv3.Client
	delayLines []*netfault.DelayLine // see Options.RemoteRoundTrip

	authEnabled atomic.Bool // EnableAuth has been called

	// membersCreated includes removed members, so that member names and ports
	// are never reused.
	membersCreated int
}

// Start starts a cluster and waits until all members respond and agree on a
// leader. It first builds any etcd version that has not been built yet.
func Start(ctx context.Context, opts Options) (_ *Cluster, err error) {
	opts = opts.withDefaults()
	// Build every version up front, so that members that have already started
	// do not have to wait for a peer whose binary is still being built.
	for _, version := range opts.Versions {
		if _, err := binary.Etcd(ctx, version); err != nil {
			return nil, err
		}
	}

	c := &Cluster{opts: opts, dir: opts.Dir}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.Close())
		}
	}()

	c.ip, err = loopback.Address(allPorts()...)
	if err != nil {
		return nil, err
	}
	if c.dir == "" {
		c.dir, err = os.MkdirTemp("", "parallax-etcd-")
		if err != nil {
			return nil, err
		}
	}
	if opts.TLS {
		c.setUpTLS()
	}

	for _, version := range opts.Versions {
		m, err := c.newMember(version)
		if err != nil {
			return nil, err
		}
		c.Members = append(c.Members, m)
	}
	for _, m := range c.Members {
		m.initialCluster = formatInitialCluster(c.Members)
		m.initialClusterState = "new"
	}

	if err := c.StartAll(ctx); err != nil {
		return nil, err
	}
	c.client, err = c.connect(c.Endpoints()...)
	return c, err
}

// newMember allocates a name, URLs and paths for a new member. It does not
// start the member or add it to the cluster.
func (c *Cluster) newMember(version string) (*Member, error) {
	if c.membersCreated == maxMembers {
		return nil, fmt.Errorf("cannot create more than %d members in one cluster", maxMembers)
	}
	clientPort, peerPort := memberPorts(c.membersCreated)
	c.membersCreated++

	name := fmt.Sprintf("m%d", c.membersCreated)
	scheme := c.clientScheme()
	m := &Member{
		Name:      name,
		Version:   version,
		ClientURL: loopback.URL(scheme, c.ip, clientPort),
		PeerURL:   loopback.URL("http", c.ip, peerPort),
		DataDir:   filepath.Join(c.dir, name),
		LogPath:   filepath.Join(c.dir, name+".log"),
		altURLs: memberURLs{
			client: loopback.URL(scheme, c.ip, clientPort+altPortOffset),
			peer:   loopback.URL("http", c.ip, peerPort+altPortOffset),
		},
		cluster: c,
	}
	if c.opts.RemoteRoundTrip > 0 && c.membersCreated > 1 {
		line, err := netfault.ListenWithDelay(strings.TrimPrefix(m.ClientURL, scheme+"://"), c.opts.RemoteRoundTrip)
		if err != nil {
			return nil, err
		}
		c.delayLines = append(c.delayLines, line)
		m.Flags = []string{"--advertise-client-urls=" + scheme + "://" + line.Address}
	}
	if c.opts.Prepare != nil {
		if err := c.opts.Prepare(m); err != nil {
			return nil, fmt.Errorf("prepare %s: %w", name, err)
		}
	}

	var err error
	m.client, err = c.connect(m.ClientURL)
	return m, err
}

// clientScheme returns the scheme of the members' client URLs.
func (c *Cluster) clientScheme() string {
	if c.opts.TLS {
		return "https"
	}
	return "http"
}

// StartAll starts every stopped member and then calls [Cluster.WaitReady]. Use
// it instead of [Member.Start] if more than one member has to start before the
// cluster has a quorum.
func (c *Cluster) StartAll(ctx context.Context) error {
	for _, m := range c.Members {
		if m.Running() {
			continue
		}
		if err := m.Launch(ctx); err != nil {
			return err
		}
	}
	return c.WaitReady(ctx)
}

// StopAll gracefully stops all members in parallel.
func (c *Cluster) StopAll() error {
	var group errgroup.Group
	for _, m := range c.Members {
		group.Go(m.Stop)
	}
	return group.Wait()
}

// WaitReady waits until all active members respond and agree on an active
// leader. It ignores stopped and paused members, but fails immediately if a
// member has exited unexpectedly.
func (c *Cluster) WaitReady(ctx context.Context) error {
	return c.poll(ctx, "the members to agree on a leader", func(ctx context.Context) error {
		var leaderID uint64
		responded := make(map[uint64]bool)
		for _, m := range c.Members {
			if err := m.checkUnexpectedExit(); err != nil {
				return wait.Permanent(err)
			}
			if !m.isActive() {
				continue
			}

			resp, err := m.Status(ctx)
			switch {
			case err != nil:
				return fmt.Errorf("%s: %w", m.Name, err)
			case resp.Leader == 0:
				return fmt.Errorf("%s has no leader", m.Name)
			case leaderID != 0 && leaderID != resp.Leader:
				return fmt.Errorf("%s reports leader %x, but another member reports %x", m.Name, resp.Leader, leaderID)
			}
			leaderID = resp.Leader
			if m.ID == 0 {
				m.ID = resp.Header.MemberId
			}
			responded[m.ID] = true
		}
		if !responded[leaderID] {
			return fmt.Errorf("leader %x is not an active member", leaderID)
		}
		return nil
	})
}

// WaitApplied waits until every active member has applied all entries that were committed before
// the call. It sends each member a linearizable read, so it times out if there is no quorum or if
// an active member is a learner.
func (c *Cluster) WaitApplied(ctx context.Context) error {
	return c.poll(ctx, "all members to apply the committed entries", func(ctx context.Context) error {
		for _, m := range c.Members {
			if !m.isActive() {
				continue
			}
			if _, err := m.client.Get(ctx, "/", clientv3.WithCountOnly()); err != nil {
				return fmt.Errorf("%s: %w", m.Name, err)
			}
		}
		return nil
	})
}

// Put writes a key and returns the revision of the write. It retries if the
// request times out or the cluster is unavailable, for example during an
// election, so the key may be written more than once.
func (c *Cluster) Put(ctx context.Context, key, value string) (revision int64, err error) {
	err = c.poll(ctx, "the put of "+key, func(ctx context.Context) error {
		resp, err := c.client.Put(ctx, key, value)
		if isRetryable(err) {
			return err
		}
		if err != nil {
			return wait.Permanent(err)
		}
		revision = resp.Header.Revision
		return nil
	})
	return revision, err
}

// isRetryable reports whether err is a timeout or has the gRPC code
// Unavailable.
func isRetryable(err error) bool {
	code := status.Code(err)
	// status.Code does not recognize the etcd client's own error type.
	if etcdErr, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		code = etcdErr.Code()
	}
	return code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
}

// Leader returns the first active member that reports itself as the leader. It
// does not wait for an election.
func (c *Cluster) Leader(ctx context.Context) (*Member, error) {
	for _, m := range c.Members {
		if !m.isActive() {
			continue
		}
		if resp, err := m.Status(ctx); err == nil && resp.Leader == resp.Header.MemberId {
			return m, nil
		}
	}
	return nil, errors.New("no active member is the leader; call WaitReady first")
}

// MoveLeader transfers leadership to the given member. It does nothing if that member is
// already the leader. It retries for up to Options.WaitTimeout, because raft abandons a
// transfer after one election timeout, and etcd then never answers the request.
func (c *Cluster) MoveLeader(ctx context.Context, to *Member) error {
	return c.poll(ctx, to.Name+" to become the leader", func(ctx context.Context) error {
		leader, err := c.Leader(ctx)
		if err != nil || leader == to {
			return err
		}
		_, err = leader.Client().MoveLeader(ctx, to.ID)
		return err
	})
}

// Client returns a client whose endpoints are those of the initial members.
// [Cluster.Close] closes it.
func (c *Cluster) Client() *clientv3.Client { return c.client }

// Endpoints returns the client URLs of all members.
func (c *Cluster) Endpoints() []string {
	var urls []string
	for _, m := range c.Members {
		urls = append(urls, m.ClientURL)
	}
	return urls
}

// FutureEndpoints returns the client URLs that the next n new members will
// have.
func (c *Cluster) FutureEndpoints(n int) []string {
	var urls []string
	for i := range n {
		port, _ := memberPorts(c.membersCreated + i)
		urls = append(urls, loopback.URL(c.clientScheme(), c.ip, port))
	}
	return urls
}

// OtherMembers returns all members except m.
func (c *Cluster) OtherMembers(m *Member) []*Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(other *Member) bool { return other == m })
}

// PIDs returns the process IDs of all members. Every member must have been
// started at least once.
func (c *Cluster) PIDs() []int {
	var pids []int
	for _, m := range c.Members {
		pids = append(pids, m.PID())
	}
	return pids
}

// Close kills all members and removes the cluster's directory, unless the
// caller provided it in Options.Dir. It is safe to call Close more than once.
func (c *Cluster) Close() error {
	var errs []error
	if c.client != nil {
		errs = append(errs, c.client.Close())
		c.client = nil
	}
	for _, m := range c.Members {
		errs = append(errs, m.close())
	}
	for _, line := range c.delayLines {
		errs = append(errs, line.Close())
	}
	c.delayLines = nil
	if c.opts.Dir == "" && c.dir != "" {
		errs = append(errs, os.RemoveAll(c.dir))
	}
	return errors.Join(errs...)
}

// memberPorts returns the ports of the i-th member, which are etcd's default
// ports plus 100*i, unless the host uses them.
func memberPorts(i int) (client, peer int) {
	return loopback.Port(2379 + 100*i), loopback.Port(2380 + 100*i)
}

// allPorts returns every port that a member of the cluster might listen on.
func allPorts() []int {
	var ports []int
	for i := range maxMembers {
		client, peer := memberPorts(i)
		ports = append(ports, client, peer, client+altPortOffset, peer+altPortOffset)
	}
	return ports
}
