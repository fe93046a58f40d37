package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// A ClusterStatusReader reports the state of the etcd members.
type ClusterStatusReader interface {
	// Status returns the current state, or nil and an error if no member
	// provides the member list.
	Status(ctx context.Context) (*ClusterStatus, error)
}

// ClusterStatus is the state of a cluster at one time. A nil *ClusterStatus
// stands for a cluster that could not be reached, and has no members.
type ClusterStatus struct {
	ID      uint64
	Members []Member
}

// A Member is an entry of the member list.
type Member struct {
	ID quorum.MemberID
	// Name and ClientURLs are empty if the member has never started.
	Name       string
	ClientURLs []string
	PeerURLs   []string
	IsLearner  bool

	// IsServing is true if the member serves requests.
	IsServing bool
	// InSync is true if the member is a voter that has just served a
	// linearizable read, and therefore follows the leader and is caught up.
	InSync bool
}

func (s *ClusterStatus) members() []Member {
	if s == nil {
		return nil
	}
	return s.Members
}

// member returns the member with the given ID, or the zero Member.
func (s *ClusterStatus) member(id quorum.MemberID) Member {
	for _, m := range s.members() {
		if m.ID == id {
			return m
		}
	}
	return Member{}
}

func (s *ClusterStatus) hasMember(id quorum.MemberID) bool { return id != 0 && s.member(id).ID == id }

func (s *ClusterStatus) hasQuorum() bool {
	return slices.ContainsFunc(s.members(), func(m Member) bool { return m.InSync })
}

// describeMember returns the member's escaped name and its ID.
func (s *ClusterStatus) describeMember(id quorum.MemberID) string {
	if name := s.member(id).Name; name != "" {
		return fmt.Sprintf("%s (%s)", escape.Text(name), id)
	}
	return id.String()
}

// otherClientURLs returns the client URLs of the voters other than id.
func (s *ClusterStatus) otherClientURLs(id quorum.MemberID) (urls []string) {
	for _, m := range s.members() {
		if m.ID != id && !m.IsLearner && len(m.ClientURLs) > 0 && plainWord.MatchString(m.ClientURLs[0]) {
			urls = append(urls, m.ClientURLs[0])
		}
	}
	return urls
}

// advertises reports whether m has one of the given peer URLs.
func (m Member) advertises(peerURLs []string) bool {
	return slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(peerURLs, url) })
}

var errQuorumAtRisk = errors.New("the cluster could lose quorum")

// assessStopRisk describes the risk of stopping this host's etcd, which runs
// the given member. It returns an error if the cluster is not known to keep its
// quorum, unless allowQuorumLoss is set. statusErr explains a nil status.
func assessStopRisk(
	etcd *localEtcd, id quorum.MemberID, status *ClusterStatus, statusErr error, allowQuorumLoss bool,
) (risk string, err error) {
	numVoters, numRemaining := 0, 0
	isOwnCluster := status != nil && status.ID == etcd.data.liveWALIdentity.clusterID
	var unavailable []string
	for _, m := range status.members() {
		// Treat the cluster at the endpoints as the one to which this host's etcd
		// belongs if it lists this host's peer URL. The cluster IDs can differ in
		// that case, because a member that lost its data may have bootstrapped a
		// new cluster.
		isOwnCluster = isOwnCluster || m.advertises(etcd.settings.advertisedPeerURLs())
		if !m.IsLearner {
			numVoters++
		}
		if m.ID != id && m.InSync {
			numRemaining++
		} else if m.ID != id && !m.IsLearner {
			unavailable = append(unavailable, status.describeMember(m.ID))
		}
	}

	var problem string
	switch spare := numRemaining - quorum.MajoritySize(numVoters); {
	case status == nil:
		problem = fmt.Sprintf("the other members cannot be reached (%v)", statusErr)
	case !isOwnCluster:
		problem = "the endpoints belong to another cluster than this member"
	case !status.hasMember(id) || status.member(id).IsLearner:
		return "None for the quorum, because this member has no vote.", nil
	case spare == 0:
		return fmt.Sprintf("%d of %d voters remain. If one more fails, the cluster loses quorum.",
			numRemaining, numVoters), nil
	case spare > 0:
		return fmt.Sprintf("%d of %d voters remain, and a quorum needs %d.",
			numRemaining, numVoters, numRemaining-spare), nil
	default:
		problem = fmt.Sprintf("only %d of %d voters would remain", numRemaining, numVoters)
		if len(unavailable) > 0 {
			problem += "; down or out of sync: " + strings.Join(unavailable, ", ")
		}
	}
	if allowQuorumLoss && isOwnCluster {
		return "WRITE OUTAGE, because " + problem + ".", nil
	}
	if allowQuorumLoss {
		return "Possible WRITE OUTAGE, because " + problem + ".", nil
	}
	return "", fmt.Errorf("%w, because %s\nRun \"parallax repair next\" for the current step. To accept an outage, "+
		"pass --allow-quorum-loss", errQuorumAtRisk, problem)
}

// requestTimeout is how long to wait for a member's response.
const requestTimeout = 3 * time.Second

// ClusterStatusClient implements [ClusterStatusReader] with read-only requests
// to the members.
type ClusterStatusClient struct {
	// Target specifies the endpoints and credentials. Its LoadConnectionSettings
	// method must have been called.
	Target *etcdclient.Target
}

// Status implements [ClusterStatusReader]. It connects anew on each call, so
// that it never reports a cached state.
func (l ClusterStatusClient) Status(ctx context.Context) (*ClusterStatus, error) {
	target := *l.Target
	if !target.Flags.Changed("wait") {
		target.WaitTimeout = 0 // some member is usually down during a repair
	}
	c, err := target.Connect(ctx, cli.NewProgress(io.Discard))
	if err != nil {
		// Return only the message, on one line. Wrapping err would make the exit
		// code that it carries the exit code of the step.
		return nil, errors.New(strings.Join(strings.Fields(err.Error()), " "))
	}
	defer c.Close()
	etcdclient.PollUntil(ctx, requestTimeout, func() bool {
		return !slices.ContainsFunc(c.View().Members, func(m *cluster.Member) bool {
			return !m.LastProbe().Reachable && c.MemberProblem(m.ID).Kind == ""
		})
	})

	view := c.View()
	lists := make([][]*pb.Member, len(view.Members))
	var wg sync.WaitGroup
	for i, m := range view.Members {
		wg.Go(func() { lists[i] = currentMemberList(ctx, m) })
	}
	wg.Wait()

	list, inSync := view.MemberList(), map[quorum.MemberID]bool{}
	for i, m := range view.Members {
		if lists[i] != nil {
			list, inSync[m.ID] = lists[i], true
		}
	}
	status := &ClusterStatus{ID: view.ClusterID}
	for _, entry := range list {
		id := quorum.MemberID(entry.GetID())
		status.Members = append(status.Members, Member{
			ID: id, Name: entry.GetName(), ClientURLs: entry.GetClientURLs(), PeerURLs: entry.GetPeerURLs(),
			IsLearner: entry.GetIsLearner(),
			IsServing: view.Member(id) != nil && view.Member(id).LastProbe().Reachable,
			InSync:    inSync[id] && !entry.GetIsLearner(),
		})
	}
	return status, nil
}

// currentMemberList returns the member list of m if a linearizable read shows
// that m is up to date, and nil otherwise.
func currentMemberList(ctx context.Context, m *cluster.Member) []*pb.Member {
	if !m.LastProbe().Reachable {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	// A read that fails with PermissionDenied also shows that m is up to date,
	// because etcd checks permissions only after it has caught up with the
	// leader.
	read := m.LinearizableRevision(ctx)
	if read.IDMismatch || read.Err != nil && grpcstatus.Code(read.Err) != codes.PermissionDenied {
		return nil
	}
	return m.MemberList(ctx).Body.GetMembers()
}
