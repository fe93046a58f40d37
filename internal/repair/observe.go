package repair

import (
	"cmp"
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
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/internal/etcdadmin"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

const (
	// requestTimeout is how long to wait for a member's response.
	requestTimeout = 3 * time.Second

	// settleTimeout is how long to wait for an election or a slow member.
	settleTimeout = 10 * time.Second
)

// An observation is the state of the cluster at one moment.
type observation struct {
	clusterID uint64
	members   memberList
	// runsEtcd34 is true if any member runs etcd 3.4.
	runsEtcd34 bool
}

// errListChanged means that someone else has changed the membership during the command.
var errListChanged = errors.New("the member list has changed")

// occupant returns the member that is listed at the address being repaired: the old member until it
// is removed, then the zero value, and finally the new member.
func (r *repair) occupant(obs observation) member {
	if old := obs.members.withID(r.decision.MemberID); old.isListed() {
		return old
	}
	return obs.members.at(r.decision.PeerURLs)
}

// kept returns the members to keep that are still listed.
func (r *repair) kept(obs observation) memberList {
	return obs.members.filter(func(m member) bool { return slices.Contains(r.decision.Keep, m.id) })
}

// hasAllVoters reports whether the cluster has as many voters as the repair is meant to restore.
func (r *repair) hasAllVoters(obs observation) bool {
	return len(obs.members.voters()) >= r.decision.NumVoters
}

// observe returns the current state of the cluster. It replaces r.client with new connections, so
// that it never reports a cached state.
func (r *repair) observe(ctx context.Context) (observation, error) {
	r.disconnect()
	client, err := r.connect(ctx, 0)
	if err != nil {
		return observation{}, err
	}

	members := readMembers(ctx, client)

	// If the other kept members are no longer listed, this one has either been started with
	// --force-new-cluster, which keeps its keys, or has lost its data during the repair.
	if r.decision != nil && !quorum.HasMajority(members.ids(), r.decision.Keep) {
		if err := requireKeys(ctx, client, members); err != nil {
			client.Close()
			return observation{}, err
		}
	}

	runsEtcd34 := slices.ContainsFunc(client.View().Members, func(m *cluster.Member) bool {
		return cluster.ParseVersion(m.LastProbe().Status.GetVersion()).IsOnBranchOf("3.4.0")
	})
	r.client = client
	r.latest = observation{clusterID: client.View().ClusterID, members: members, runsEtcd34: runsEtcd34}
	return r.latest, nil
}

// requireKeys fails unless the cluster, which has the given members, is known to have a key. It tells
// the old cluster from an empty one with the same ID, which the first member of a kubeadm cluster starts
// if it has lost its data.
func requireKeys(ctx context.Context, client *etcdclient.Cluster, members memberList) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	problem, allKeys := "has no keys", []byte{0}
	for _, m := range client.View().Members {
		revision := m.LastProbe().Status.GetHeader().GetRevision()
		switch count := m.CountKeys(ctx, allKeys, allKeys, revision); {
		case count.Err != nil:
			problem = fmt.Sprintf("is not known to have keys (%v)", count.Err)
		case count.Body.GetCount() > 0:
			return nil
		}
	}
	return refuse("foreign-cluster", "the cluster of %s %s. A member that has lost its data can start an empty "+
		"cluster, so keep the data of all other members, and start those that are down", members, problem)
}

// observeUntil observes the cluster until it has a quorum and passes the optional validate
// function. If that does not happen within settleTimeout, it returns the last error along with the
// last observation, which is empty if no member responded.
func (r *repair) observeUntil(ctx context.Context, validate func(observation) error) (obs observation, err error) {
	poll(ctx, settleTimeout, func() bool {
		switch obs, err = r.observe(ctx); {
		case err != nil:
		case obs.members.leader() == 0:
			err = refuse("quorum-lost", "the cluster has no quorum; the members that respond are: %s",
				cmp.Or(obs.members.filter(member.responds).String(), "none"))
		case validate != nil:
			err = validate(obs)
		}
		// An election may be over by the next attempt, but wrong settings stay wrong.
		return err == nil || isSettingsFailure(err)
	})
	return obs, err
}

// recheck observes the cluster again before a change. It fails unless the occupant still has the
// same ID and role, and the kept members are all in sync and form a majority.
func (r *repair) recheck(ctx context.Context, occupant member) (observation, error) {
	return r.observeUntil(ctx, func(obs observation) error {
		if now := r.occupant(obs); now.id != occupant.id || now.isLearner != occupant.isLearner {
			return errListChanged
		}
		return requireKeptQuorum(r.kept(obs), obs.members)
	})
}

// readMembers returns the member list, sorted by name, with the state of each member.
func readMembers(ctx context.Context, client *etcdclient.Cluster) (members memberList) {
	// The connections are new. Wait until each member has either responded or failed, so that a
	// member whose first probe is still in flight is not taken to be down.
	etcdclient.PollUntil(ctx, requestTimeout, func() bool {
		return !slices.ContainsFunc(client.View().Members, func(m *cluster.Member) bool {
			return m.Liveness() < cluster.Responding && client.MemberProblem(m.ID).Cause == ""
		})
	})

	// Ask every member for its own copy of the member list.
	view := client.View()
	lists := make([][]*pb.Member, len(view.Members))
	var wg sync.WaitGroup
	for i, m := range view.Members {
		wg.Go(func() { lists[i] = currentMemberList(ctx, m) })
	}
	wg.Wait()

	// A divergent member can have a wrong list, so use the most common list. If several lists are
	// equally common, the last list wins, even if it is the target's. Differences between the lists
	// are not reported here, but when the members are compared. If no member is in sync, fall back
	// on the list from discovery.
	list := view.MemberList()
	inSync := map[quorum.MemberID]bool{}
	for i, m := range view.Members {
		inSync[m.ID] = lists[i] != nil
		if lists[i] != nil && countEqualLists(lists, lists[i]) >= countEqualLists(lists, list) {
			list = lists[i]
		}
	}

	for _, entry := range list {
		m := member{
			id: quorum.MemberID(entry.GetID()), name: entry.GetName(), isLearner: entry.GetIsLearner(),
			ownClientURLs: ownClientURLs(entry, list), peerURLs: entry.GetPeerURLs(),
			isNameShared: view.IsNameShared(entry.GetName()),
		}
		if tracked := view.Member(m.id); tracked != nil && tracked.Liveness() >= cluster.Responding {
			m.endpoint, m.inSync = tracked.URL, inSync[m.id] && !m.isLearner
			m.leader = quorum.MemberID(tracked.LastProbe().Status.GetLeader())
			m.dbBytes = tracked.LastProbe().Status.GetDbSize()
		}
		members = append(members, m)
	}
	slices.SortFunc(members, func(a, b member) int { return cmp.Compare(a.String(), b.String()) })
	return members
}

// ownClientURLs returns the client URLs of entry that no other member in list advertises.
func ownClientURLs(entry *pb.Member, list []*pb.Member) []string {
	return slices.DeleteFunc(slices.Clone(entry.GetClientURLs()), func(url string) bool {
		return slices.ContainsFunc(list, func(other *pb.Member) bool {
			return other.GetID() != entry.GetID() && slices.Contains(other.GetClientURLs(), url)
		})
	})
}

func countEqualLists(lists [][]*pb.Member, list []*pb.Member) (count int) {
	for _, other := range lists {
		if slices.EqualFunc(list, other, func(a, b *pb.Member) bool { return proto.Equal(a, b) }) {
			count++
		}
	}
	return count
}

// currentMemberList returns the member list of m if a linearizable read shows that m is up to date,
// and nil otherwise.
func currentMemberList(ctx context.Context, m *cluster.Member) []*pb.Member {
	if m.Liveness() < cluster.Responding {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	// A read that fails with PermissionDenied also shows that m is up to date, because etcd checks
	// permissions only after it has caught up with the leader.
	read := m.LinearizableRevision(ctx)
	if read.Err != nil && status.Code(read.Err) != codes.PermissionDenied {
		return nil
	}
	return m.MemberList(ctx).Body.GetMembers()
}

// connect opens new connections to the cluster. It waits at most maxWait for members that are down
// or behind, and then continues without them. If any IDs are given, it waits only for those members.
// The caller must close the result.
func (r *repair) connect(
	ctx context.Context, maxWait time.Duration, awaitedIDs ...quorum.MemberID,
) (*etcdclient.Cluster, error) {
	settings := r.Target
	settings.WaitTimeout, settings.AwaitedIDs = maxWait, awaitedIDs

	var err error
	if settings.Seeds, err = r.seeds(); err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", r.decisionPath(), err)
	}

	client, err := settings.Connect(ctx, cli.NewProgress(io.Discard))
	if isSettingsFailure(err) {
		return nil, err
	}
	if err != nil {
		reason := strings.ReplaceAll(err.Error(), "\n  ", "; ")
		if r.decision == nil && r.AskedOnlyOneMember(err) {
			return nil, refuse("not-starting", "only one member was asked, and it does not respond. To get the "+
				"command that repairs it, run \"parallax check\" on another member's host, or list the other "+
				"members in --endpoints. The failure was: %s", reason)
		}
		return nil, refuse("quorum-lost", "no member responds: %s", reason)
	}

	// Never apply a decision to a different cluster, such as one that a wiped member has
	// bootstrapped at its old address. If that cluster has the old ID, observe refuses it.
	if r.decision != nil && client.View().ClusterID != r.decision.ClusterID {
		client.Close()
		return nil, refuse("repair-resume", "the endpoints do not belong to the cluster of the repair in %s; pass "+
			"the members to keep with --endpoints", r.decisionPath())
	}

	if client.SavedVotersNote != "" {
		r.progress.PrintOnce(client.SavedVotersNote)
	}

	// The client also uses WaitTimeout to extend the time for downloads, so restore --wait.
	client.WaitTimeout = r.WaitTimeout
	return client, nil
}

// seeds returns the endpoints from which to discover the cluster. It fails if the decision has a
// malformed URL.
func (r *repair) seeds() ([]endpoint.Endpoint, error) {
	if r.decision == nil {
		return r.Seeds, nil
	}

	// This host's default etcd may belong to another cluster than the repair.
	urls := r.SeedURLs()
	if !r.HasChosenSeeds {
		urls = r.decision.resumeURLs()
	}

	// If there is only one endpoint, it may belong to the member that the repair stops. Add the
	// kept members' endpoints, so that the cluster can still be found. This is unnecessary if the
	// endpoint belongs to a kept member, which the repair never stops.
	isKept := func(url string) bool { return slices.Contains(r.decision.Endpoints, url) }
	if len(urls) <= 1 && !slices.ContainsFunc(urls, isKept) {
		urls = slices.Concat(r.decision.Endpoints, urls)
	}
	return endpoint.ParseList(endpoint.Server, urls)
}

// isSettingsFailure reports whether connecting has failed because of unusable TLS files, a failed
// handshake or a rejected login. None of these says anything about the quorum.
func isSettingsFailure(err error) bool {
	if exit, ok := errors.AsType[cli.ExitError](err); ok && exit.Code == cli.ExitUsage {
		return true
	}
	code := etcdclient.FailureCode(err)
	return code == report.CodeLoginFailed || code == report.CodeHandshakeFailed
}

// disconnect closes the connections of the latest observation, if there is one.
func (r *repair) disconnect() {
	if r.client != nil {
		r.client.Close()
	}
	r.client, r.latest = nil, observation{}
}

// withLeader calls send with an administrative client that is connected to the leader in obs.
func (r *repair) withLeader(obs observation, send func(*etcdadmin.Client) error) error {
	admin, err := etcdadmin.New(r.client, obs.members.leader(), r.progress.Update)
	if err != nil {
		return err
	}
	defer admin.Close()
	return send(admin)
}
