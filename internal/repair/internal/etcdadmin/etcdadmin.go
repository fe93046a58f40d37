// Package etcdadmin is the only code in Parallax that can change an etcd
// cluster. It adds, promotes and removes members, transfers leadership, and
// disarms alarms. It has no method that writes a key.
//
// The package is in an internal directory so that only "parallax repair"
// can import it.
package etcdadmin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

const (
	// requestTimeout is longer than etcd's own timeout, so that etcd's more
	// specific error is normally the one that is reported. etcd has no timeout
	// for membership changes and leadership transfers, so if raft drops such a
	// request, only requestTimeout ends the wait.
	requestTimeout = 15 * time.Second

	// retryTimeout limits how long a request is repeated while etcd refuses it
	// for a temporary reason. In particular, etcd refuses membership changes
	// until its peers have been connected for five seconds.
	retryTimeout  = time.Minute
	retryInterval = 500 * time.Millisecond
)

// ErrWrongMember is returned, wrapped, if a different member or a member of another cluster answers
// at the member's address. The request has not been sent in that case.
var ErrWrongMember = errors.New("a different member responded at this member's address")

// A Client sends administrative requests to one member. It is not safe for concurrent use.
//
// Before each request, the Client checks that it is talking to the expected member (see
// [ErrWrongMember]). It retries for up to a minute while etcd refuses the request for a temporary
// reason. After any other failure, such as a timeout, the change may or may not have taken effect.
// Errors from etcd keep their message, but not their gRPC status.
type Client struct {
	conn        cluster.Transport
	clusterID   uint64
	memberID    quorum.MemberID
	credentials *cluster.Credentials // nil if no user is configured
	authToken   string               // empty if not logged in
	onRetry     func(reason string)
}

// New returns a client for the member connectTo, with the TLS settings and credentials of c. The
// connection is made on the first request. onRetry must not be nil, and is called with etcd's error
// message before each retry. The caller must close the client.
func New(c *etcdclient.Cluster, connectTo quorum.MemberID, onRetry func(reason string)) (*Client, error) {
	view := c.View()
	member := view.Member(connectTo)
	if member == nil || member.URL == "" {
		return nil, fmt.Errorf("member %s has no usable endpoint", connectTo)
	}
	ep, err := endpoint.Parse(endpoint.Server, member.URL)
	if err != nil {
		return nil, err
	}

	client := &Client{clusterID: view.ClusterID, memberID: connectTo, credentials: c.Credentials(), onRetry: onRetry}
	if ep.Scheme == "http" && slices.ContainsFunc(c.Seeds, endpoint.Endpoint.UsesTLS) {
		// The operator has configured TLS endpoints, but this member's URL is plain HTTP. Don't
		// send the password in the clear. Package cluster has the same rule.
		client.credentials = nil
	}

	client.conn, err = dial(c, ep)
	if err != nil {
		return nil, err
	}
	return client, nil
}

// dial returns a connection to ep. Tests supply their own through c.DialMember.
func dial(c *etcdclient.Cluster, ep endpoint.Endpoint) (cluster.Transport, error) {
	if c.DialMember != nil {
		return c.DialMember(ep.String(), func() {}), nil
	}

	transport := insecure.NewCredentials()
	authority := ep.Authority()
	if ep.UsesTLS() {
		config := c.TLSFiles.Config(ep.Host(), "h2")
		if config == nil {
			return nil, errors.New("the TLS files could not be loaded")
		}
		// gRPC verifies the certificate against the authority, so the authority has to match the
		// TLS server name, which --tls-server-name can override.
		transport = credentials.NewTLS(config)
		authority = config.ServerName
	}

	// The target is only a placeholder, because gRPC would parse the real address as a URL. The
	// dialer connects to ep. Retries are left to sendWithRetry, which knows when they are safe.
	return grpc.NewClient("passthrough:///member",
		grpc.WithAuthority(authority),
		grpc.WithTransportCredentials(transport),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return c.DialEndpoint(ctx, ep)
		}),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(),
		grpc.WithUserAgent("parallax"),
	)
}

// Close closes the connection.
func (c *Client) Close() { _ = c.conn.Close() }

// AddLearner adds a learner with the given peer URLs.
func (c *Client) AddLearner(ctx context.Context, peerURLs []string) error {
	return c.sendWithRetry(ctx, func(ctx context.Context) error {
		_, err := pb.NewClusterClient(c.conn).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: peerURLs, IsLearner: true})
		return err
	})
}

// Promote makes a learner a voter. It retries for up to a minute while the learner catches up.
func (c *Client) Promote(ctx context.Context, id quorum.MemberID) error {
	return c.sendWithRetry(ctx, func(ctx context.Context) error {
		_, err := pb.NewClusterClient(c.conn).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: uint64(id)})
		return err
	})
}

// Remove removes a member from the member list.
func (c *Client) Remove(ctx context.Context, id quorum.MemberID) error {
	return c.sendWithRetry(ctx, func(ctx context.Context) error {
		_, err := pb.NewClusterClient(c.conn).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: uint64(id)})
		return err
	})
}

// MoveLeader transfers leadership to the given member. The client must be
// connected to the current leader.
func (c *Client) MoveLeader(ctx context.Context, to quorum.MemberID) error {
	return c.sendWithRetry(ctx, func(ctx context.Context) error {
		_, err := pb.NewMaintenanceClient(c.conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: uint64(to)})
		return err
	})
}

// Alarms returns the active alarms.
func (c *Client) Alarms(ctx context.Context) (alarms []*pb.AlarmMember, err error) {
	err = c.sendWithRetry(ctx, func(ctx context.Context) error {
		resp, err := pb.NewMaintenanceClient(c.conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
		alarms = resp.GetAlarms()
		return err
	})
	return alarms, err
}

// Disarm deactivates an alarm that [Client.Alarms] has returned.
func (c *Client) Disarm(ctx context.Context, alarm *pb.AlarmMember) error {
	return c.sendWithRetry(ctx, func(ctx context.Context) error {
		_, err := pb.NewMaintenanceClient(c.conn).Alarm(ctx, &pb.AlarmRequest{
			Action: pb.AlarmRequest_DEACTIVATE, MemberID: alarm.GetMemberID(), Alarm: alarm.GetAlarm(),
		})
		return err
	})
}

// sendWithRetry calls send, and repeats it for up to retryTimeout while etcd
// refuses the request for a temporary reason. A request that timed out is not
// repeated, because it may have taken effect.
func (c *Client) sendWithRetry(ctx context.Context, send func(context.Context) error) error {
	deadline := time.Now().Add(retryTimeout)
	for {
		err := c.attemptSend(ctx, send)
		if err == nil || errors.Is(err, ErrWrongMember) {
			return err
		}

		message := status.Convert(err).Message()
		if !isTemporaryRefusal(err) || time.Now().After(deadline) {
			return errors.New(message)
		}

		c.onRetry(message)
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// attemptSend logs in if necessary, verifies the identity of the member, and
// calls send once.
func (c *Client) attemptSend(ctx context.Context, send func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	if err := c.logIn(ctx); err != nil {
		return err
	}
	if c.authToken != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, c.authToken)
	}

	// A request does not say which cluster it is meant for, so whoever now listens at this address
	// would carry it out. Check the IDs with a read-only request first.
	resp, err := pb.NewMaintenanceClient(c.conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	header := resp.GetHeader()
	if header.GetClusterId() != c.clusterID || quorum.MemberID(header.GetMemberId()) != c.memberID {
		return fmt.Errorf("%w: expected member %s of cluster %x, but found member %x of cluster %x",
			ErrWrongMember, c.memberID, c.clusterID, header.GetMemberId(), header.GetClusterId())
	}
	return send(ctx)
}

// logIn obtains an auth token. It does nothing if the client already has a token or has no
// credentials, and succeeds without a token if the cluster has authentication disabled.
func (c *Client) logIn(ctx context.Context) error {
	if c.credentials == nil || c.authToken != "" {
		return nil
	}

	password, err := c.credentials.ReadPassword()
	if err != nil {
		return err
	}
	resp, err := pb.NewAuthClient(c.conn).Authenticate(ctx,
		&pb.AuthenticateRequest{Name: c.credentials.User, Password: password})
	if isEtcdError(err, rpctypes.ErrGRPCAuthNotEnabled) {
		return nil
	}
	c.authToken = resp.GetToken()
	return err
}

// isTemporaryRefusal reports whether etcd rejected a request without proposing
// it, for a reason that normally goes away within seconds.
func isTemporaryRefusal(err error) bool {
	return isEtcdError(err, rpctypes.ErrGRPCUnhealthy) || isEtcdError(err, rpctypes.ErrGRPCLearnerNotReady) ||
		isEtcdError(err, rpctypes.ErrGRPCNoLeader)
}

// isEtcdError reports whether err is the etcd error target. Like etcd's own
// client, it compares the messages.
func isEtcdError(err, target error) bool {
	return err != nil && status.Convert(err).Message() == status.Convert(target).Message()
}
