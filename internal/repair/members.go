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
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/internal/etcdadmin"
	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	// requestTimeout is how long to wait for a member's response.
	requestTimeout = 3 * time.Second

	// settleTimeout is how long to wait for an election or a slow member.
	settleTimeout = 10 * time.Second
)

// A member is an entry of the member list. The zero value stands for a member
// that is not listed.
type member struct {
	id quorum.MemberID
	// name and clientURLs are empty if the member has never started.
	name       string
	clientURLs []string
	peerURLs   []string
	isLearner  bool
	// isNameShared is true if another member has the same name.
	isNameShared bool

	// endpoint is the URL at which the member responds, or empty if it does not.
	endpoint string
	// inSync is true for a voter that has just served a linearizable read, and
	// therefore follows the leader and is caught up.
	inSync bool
	// leader is the member that this one follows.
	leader quorum.MemberID
}

func (m member) String() string { return report.DisplayName(m.name, m.id.String(), m.isNameShared) }
func (m member) isListed() bool { return m.id != 0 }
func (m member) isVoter() bool  { return m.isListed() && !m.isLearner }
func (m member) responds() bool { return m.endpoint != "" }

type memberList []member

func (l memberList) filter(matches func(member) bool) memberList {
	return slices.DeleteFunc(slices.Clone(l), func(m member) bool { return !matches(m) })
}

func (l memberList) find(matches func(member) bool) member {
	if i := slices.IndexFunc(l, matches); i >= 0 {
		return l[i]
	}
	return member{}
}

func (l memberList) withID(id quorum.MemberID) member {
	return l.find(func(m member) bool { return m.id == id })
}

func (l memberList) named(nameOrID string) memberList {
	return l.filter(func(m member) bool { return (m.name != "" && m.name == nameOrID) || m.id.String() == nameOrID })
}

// at returns the member that has one of the given peer URLs.
func (l memberList) at(peerURLs []string) member {
	return l.find(func(m member) bool {
		return slices.ContainsFunc(m.peerURLs, func(url string) bool { return slices.Contains(peerURLs, url) })
	})
}

func (l memberList) voters() memberList { return l.filter(member.isVoter) }

// isMajorityOf reports whether l has a majority of the voters in all.
func (l memberList) isMajorityOf(all memberList) bool {
	return quorum.HasMajority(l.ids(), all.voters().ids())
}

// leader returns zero unless the cluster has a quorum.
func (l memberList) leader() quorum.MemberID {
	return l.find(func(m member) bool { return m.inSync }).leader
}

func (l memberList) ids() (ids []quorum.MemberID) {
	for _, m := range l {
		ids = append(ids, m.id)
	}
	return ids
}

func (l memberList) names() (names []string) {
	for _, m := range l {
		names = append(names, m.String())
	}
	return names
}

func (l memberList) String() string { return report.JoinWords(l.names()) }

// occupant returns the member that is listed at the address being repaired. That
// is first the old member, then none, and then the new member.
func (r *repair) occupant() member {
	if old := r.members.withID(r.decision.MemberID); old.isListed() {
		return old
	}
	return r.members.at(r.decision.PeerURLs)
}

// kept returns the members to keep that are still listed.
func (r *repair) kept() memberList {
	return r.members.filter(func(m member) bool { return slices.Contains(r.decision.Keep, m.id) })
}

// connect returns new connections, after waiting for members that are down.
func (r *repair) connect(ctx context.Context, wait time.Duration) (*etcdclient.Cluster, error) {
	target := r.Target
	target.WaitTimeout = wait
	// A single endpoint may be that of the member that the repair stops.
	if r.decision != nil && len(target.Seeds) == 1 {
		kept, err := endpoint.ParseList(endpoint.Server, r.decision.Endpoints)
		if err != nil {
			return nil, fmt.Errorf("%s is damaged: %w", r.decisionPath(), err)
		}
		if !slices.Contains(kept, target.Seeds[0]) {
			target.Seeds = slices.Concat(kept, target.Seeds)
		}
	}
	client, err := target.Connect(ctx, cli.NewProgress(io.Discard))
	if isLoginFailure(err) {
		return nil, err
	}
	if err != nil {
		return nil, refuse("quorum-lost", "no member responds: %s", strings.Join(strings.Fields(err.Error()), " "))
	}
	if r.decision != nil && client.View().ClusterID != r.decision.ClusterID {
		client.Close()
		return nil, refuse("repair-resume", "the endpoints do not belong to the cluster of the repair in %s; pass "+
			"the members to keep with --endpoints", r.decisionPath())
	}
	client.WaitTimeout = r.WaitTimeout // --wait also extends the time for each download
	return client, nil
}

func isLoginFailure(err error) bool { return etcdclient.FailureCode(err) == report.CodeLoginFailed }

func (r *repair) disconnect() {
	if r.client != nil {
		r.client.Close()
	}
	r.client, r.members = nil, nil
}

// observe sets r.client and r.members. It reconnects, so that it never
// reports a cached state.
func (r *repair) observe(ctx context.Context) (err error) {
	r.disconnect()
	if r.client, err = r.connect(ctx, 0); err != nil {
		return err
	}
	etcdclient.PollUntil(ctx, requestTimeout, func() bool {
		return !slices.ContainsFunc(r.client.View().Members, func(m *cluster.Member) bool {
			return !m.LastProbe().Reachable && r.client.MemberProblem(m.ID).Kind == ""
		})
	})

	view := r.client.View()
	lists := make([][]*pb.Member, len(view.Members))
	var wg sync.WaitGroup
	for i, m := range view.Members {
		wg.Go(func() { lists[i] = currentMemberList(ctx, m) })
	}
	wg.Wait()
	list := view.MemberList()
	inSync := map[quorum.MemberID]bool{}
	for i, m := range view.Members {
		inSync[m.ID] = lists[i] != nil
		// A divergent member can have a wrong list, so use the most common one.
		if lists[i] != nil && countEqualLists(lists, lists[i]) >= countEqualLists(lists, list) {
			list = lists[i]
		}
	}

	for _, entry := range list {
		m := member{
			id: quorum.MemberID(entry.GetID()), name: entry.GetName(), isLearner: entry.GetIsLearner(),
			clientURLs: entry.GetClientURLs(), peerURLs: entry.GetPeerURLs(),
			isNameShared: view.IsNameShared(entry.GetName()),
		}
		if tracked := view.Member(m.id); tracked != nil && tracked.LastProbe().Reachable {
			m.endpoint, m.inSync = tracked.URL, inSync[m.id] && !m.isLearner
			m.leader = quorum.MemberID(tracked.LastProbe().Status.GetLeader())
		}
		r.members = append(r.members, m)
	}
	slices.SortFunc(r.members, func(a, b member) int { return cmp.Compare(a.String(), b.String()) })
	return nil
}

func countEqualLists(lists [][]*pb.Member, list []*pb.Member) (count int) {
	for _, other := range lists {
		if slices.EqualFunc(list, other, func(a, b *pb.Member) bool { return proto.Equal(a, b) }) {
			count++
		}
	}
	return count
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
	if read.Err != nil && status.Code(read.Err) != codes.PermissionDenied {
		return nil
	}
	return m.MemberList(ctx).Body.GetMembers()
}

// observeUntil observes the cluster until it has a quorum and check, if not nil,
// accepts it. It returns the last error if that does not happen soon.
func (r *repair) observeUntil(ctx context.Context, check func() error) (err error) {
	poll(ctx, settleTimeout, func() bool {
		switch err = r.observe(ctx); {
		case err != nil:
		case r.members.leader() == 0:
			err = refuse("quorum-lost", "the cluster has no quorum; the members that respond are: %s",
				cmp.Or(r.members.filter(member.responds).String(), "none"))
		case check != nil:
			err = check()
		}
		return err == nil || isLoginFailure(err)
	})
	return err
}

// recheck observes the cluster before a change. It fails unless the occupant is
// still the given member, and the kept members are all in sync and a majority.
func (r *repair) recheck(ctx context.Context, occupant member) error {
	return r.observeUntil(ctx, func() error {
		if now := r.occupant(); now.id != occupant.id || now.isLearner != occupant.isLearner {
			return errors.New("the member list has changed")
		}
		return requireKeptQuorum(r.kept(), r.members)
	})
}

// change calls send with a client of the leader.
func (r *repair) change(send func(*etcdadmin.Client) error) error {
	admin, err := etcdadmin.New(r.client, r.members.leader(), r.progress.Update)
	if err != nil {
		return err
	}
	defer admin.Close()
	return send(admin)
}
