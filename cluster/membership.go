package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// refreshMembership reads the member list, connects to newly discovered
// members, and publishes a new View. It runs after each round of probes.
func (t *Tracker) refreshMembership(ctx context.Context, conns []*endpointConn) {
	clusterID := t.routes.clusterID()
	if clusterID == 0 {
		// No endpoint has identified a cluster, so the previous View still applies.
		t.recordConnProblems(t.View(), conns, t.View().ClusterID)
		t.cfg.Metrics.observeView(t.View(), time.Now())
		return
	}

	t.chooseBetweenClones(conns, clusterID)
	list, voterIDs := t.fetchMembership(ctx, conns, clusterID)
	refetch := func() {
		if newList, newVoterIDs := t.fetchMembership(ctx, conns, clusterID); newList != nil {
			list, voterIDs = newList, newVoterIDs
		}
	}

	switch prev := t.View(); {
	case list == nil && prev.ClusterID != clusterID:
		// The previous list cannot be reused, because it is from another cluster.
		t.recordConnProblems(prev, conns, clusterID)
		return
	case list == nil:
		list, voterIDs = prev.memberList, prev.VoterIDs
	case t.cfg.DiscoverMembers:
		if t.detectClones(ctx, conns, clusterID, list) {
			refetch()
		}
		if added := t.connectToAdvertisedURLs(list, conns); len(added) > 0 {
			// Probe the new endpoints without waiting for the next round. With
			// them, a quorum may be able to confirm the list.
			for _, c := range added {
				t.probe(ctx, c, t.cfg.timeUnit)
			}
			conns = append(conns, added...)
			refetch()
		}
	}

	t.publishView(clusterID, list, voterIDs, conns)
}

// fetchMembership requests the member list from all reachable voters. It
// returns a nil list if it obtained none, and nil voterIDs if no quorum
// confirmed the voters.
//
// The request is linearizable, so that the stale list of a partitioned member
// cannot shrink the cluster. Members older than etcd 3.5 ignore that option and
// return their local list.
func (t *Tracker) fetchMembership(
	ctx context.Context, conns []*endpointConn, clusterID uint64,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	var linearizableConns, localOnlyConns []*endpointConn
	for _, c := range conns {
		state := c.state.Load()
		switch {
		case state.err != nil || !c.belongsTo(clusterID) || state.status.GetIsLearner():
		case state.hasOnlyLocalMemberList():
			localOnlyConns = append(localOnlyConns, c)
		case state.leaderlessProbes > 0:
			// A linearizable request would block and delay the round.
		default:
			linearizableConns = append(linearizableConns, c)
		}
	}

	req := &pb.MemberListRequest{Linearizable: true}
	linearizableLists := t.fetchMemberLists(ctx, linearizableConns, req, clusterID)
	localLists := t.fetchMemberLists(ctx, localOnlyConns, req, clusterID)

	list, voterIDs = selectLinearizableList(linearizableLists, localLists)
	if list != nil {
		return list, voterIDs
	}
	list, voterIDs = selectLocalList(localOnlyConns, localLists)
	if list != nil || t.View().ClusterID == clusterID {
		return list, voterIDs
	}
	return t.fetchListWithoutLeader(ctx, conns, clusterID), nil
}

// fetchListWithoutLeader returns the local member list of the leaderless member
// with the highest applied index. It is the fallback when the cluster has had
// no quorum since the Tracker started following it. The list is good enough to
// find and compare the members, but not to attribute a divergence.
func (t *Tracker) fetchListWithoutLeader(ctx context.Context, conns []*endpointConn, clusterID uint64) []*pb.Member {
	leaderless := slices.DeleteFunc(slices.Clone(conns), func(c *endpointConn) bool {
		state := c.state.Load()
		return state.err != nil || !c.belongsTo(clusterID) || state.status.GetIsLearner() || state.leaderlessProbes == 0
	})
	list, _ := selectLocalList(leaderless, t.fetchMemberLists(ctx, leaderless, &pb.MemberListRequest{}, clusterID))
	return list
}

// selectLinearizableList returns the first linearizable list whose voters are
// confirmed by a majority of those voters. Local lists count as confirmations.
// This prevents a zombie entry in one member's list (etcd #19557) from raising
// the quorum size or taking the place of a real member.
//
// If no list is confirmed, it returns the first one with nil voterIDs. The
// members can then be found and compared, but no divergence is attributed.
func selectLinearizableList(
	linearizable, local []*pb.MemberListResponse,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	for _, candidate := range linearizable {
		if candidate == nil {
			continue
		}

		candidateVoters := sortedVoterIDs(candidate)
		var responded, agreeing []quorum.MemberID
		for _, other := range slices.Concat(linearizable, local) {
			id := quorum.MemberID(other.GetHeader().GetMemberId())
			if other == nil || !slices.Contains(candidateVoters, id) || slices.Contains(responded, id) {
				continue
			}
			responded = append(responded, id)
			if slices.Equal(candidateVoters, sortedVoterIDs(other)) {
				agreeing = append(agreeing, id)
			}
		}

		if quorum.IsMajority(len(agreeing), len(candidateVoters)) {
			return candidate.GetMembers(), candidateVoters
		}
		if list == nil {
			list = candidate.GetMembers()
		}
	}
	return list, nil
}

// selectLocalList determines the membership when only local member lists are
// available, as with etcd before 3.5. responses[i] is the response from
// conns[i]. It returns the list of the member with the highest applied index.
//
// voterIDs is non-nil only if all responses list the same voters and a majority
// of those voters have applied the commit index that they reported in the
// previous probe. Without voterIDs, no divergence is attributed to a minority.
//
// Under that condition, the result is as good as a linearizable list from the
// time of the previous probe. Voters change one at a time: the leader proposes
// a change only after it has applied the previous one, and a quorum must append
// the new entry, which also informs them that the previous change is committed.
// So any quorum that has applied its commit index includes a member that has
// applied at least the second-to-last change. Since all lists are equal, they
// show either the current voters or those before a change that is in progress.
// Every quorum of one of these configurations intersects every quorum of the
// other, so a member that agrees with a real quorum is never reported as the
// minority (the no false positives guarantee in docs/design/guarantees.md).
func selectLocalList(
	conns []*endpointConn, responses []*pb.MemberListResponse,
) (list []*pb.Member, voterIDs []quorum.MemberID) {
	allAgree := true
	var upToDateVoters []quorum.MemberID
	var maxApplied uint64
	for i, resp := range responses {
		if resp == nil {
			// The member has just responded to Status, and its list may differ.
			allAgree = false
			continue
		}
		if list != nil && !slices.Equal(voterIDs, sortedVoterIDs(resp)) {
			allAgree = false
		}

		state := conns[i].state.Load()
		if applied := state.status.GetRaftAppliedIndex(); list == nil || applied > maxApplied {
			list = resp.GetMembers()
			voterIDs = sortedVoterIDs(resp)
			maxApplied = applied
		}
		id := quorum.MemberID(resp.GetHeader().GetMemberId())
		if state.appliedPrevCommit && slices.Contains(voterIDs, id) && !slices.Contains(upToDateVoters, id) {
			upToDateVoters = append(upToDateVoters, id)
		}
	}

	if !allAgree || !quorum.IsMajority(len(upToDateVoters), len(voterIDs)) {
		return list, nil
	}
	return list, voterIDs
}

// fetchMemberLists sends req to all conns concurrently. The result has one
// element per connection, which is nil if there was no valid response.
func (t *Tracker) fetchMemberLists(
	ctx context.Context, conns []*endpointConn, req *pb.MemberListRequest, clusterID uint64,
) []*pb.MemberListResponse {
	responses := make([]*pb.MemberListResponse, len(conns))
	var group errgroup.Group
	for i, c := range conns {
		group.Go(func() error {
			t.cfg.runWithRecover(func() { responses[i] = t.fetchMemberList(ctx, c, req, clusterID) })
			return nil
		})
	}
	_ = group.Wait()
	return responses
}

// fetchMemberList sends req to one endpoint and stores the voters in its probe
// state. It returns nil if the request fails, the response is from another
// cluster, or the list is too large.
func (t *Tracker) fetchMemberList(
	ctx context.Context, c *endpointConn, req *pb.MemberListRequest, clusterID uint64,
) *pb.MemberListResponse {
	ctx, cancel := context.WithTimeout(ctx, t.cfg.timeUnit)
	defer cancel()
	resp, err := pb.NewClusterClient(c.client).MemberList(ctx, req)
	if err != nil || resp.GetHeader().GetClusterId() != clusterID {
		return nil
	}

	next := *c.state.Load()
	next.oversizedListReason = oversizedListReason(resp)
	if next.oversizedListReason != "" {
		c.state.Store(&next)
		return nil
	}
	next.voters = votersWithAddresses(resp.GetMembers())
	c.state.Store(&next)
	return resp
}

// The size of a member list is limited because each URL in it can cause a
// connection (the bounded resources guarantee in docs/design/guarantees.md).
// etcd recommends no more than seven members.
const (
	maxMembers    = 100
	maxClientURLs = 500
)

// oversizedListReason returns a message if the member list exceeds maxMembers
// or maxClientURLs, and "" otherwise.
func oversizedListReason(resp *pb.MemberListResponse) string {
	numURLs := 0
	for _, m := range resp.GetMembers() {
		numURLs += len(m.GetClientURLs())
	}
	if numMembers := len(resp.GetMembers()); numMembers > maxMembers || numURLs > maxClientURLs {
		return fmt.Sprintf("the endpoint reports %d members with %d client URLs (the limits are %d and %d), so it is "+
			"probably not an etcd server",
			numMembers, numURLs, maxMembers, maxClientURLs)
	}
	return ""
}

// sortedVoterIDs returns the IDs of the voting members in ascending order.
func sortedVoterIDs(resp *pb.MemberListResponse) []quorum.MemberID {
	var ids []quorum.MemberID
	for _, m := range resp.GetMembers() {
		if !m.GetIsLearner() {
			ids = append(ids, quorum.MemberID(m.GetID()))
		}
	}
	slices.Sort(ids)
	return ids
}

// connectToAdvertisedURLs creates connections to the client URLs of each member
// that none of conns currently reaches, and returns the new connections.
func (t *Tracker) connectToAdvertisedURLs(list []*pb.Member, conns []*endpointConn) (added []*endpointConn) {
	for _, m := range list {
		// An endpoint that no longer responds may be a former address of the member.
		isReached := slices.ContainsFunc(conns, func(c *endpointConn) bool {
			return c.identifiesAs(quorum.MemberID(m.GetID())) && !isNoResponse(c.state.Load().err)
		})
		if isReached {
			continue
		}
		for _, url := range m.GetClientURLs() {
			ep, err := parseAdvertisedURL(url)
			if err != nil || t.cfg.wouldDowngradeTLS(ep) || t.conns.get(ep) != nil {
				continue
			}
			if c := t.ensureConn(ep); c != nil {
				added = append(added, c)
			}
		}
	}
	return added
}

// findMember returns the entry of list with the given ID, or nil.
func findMember(list []*pb.Member, id quorum.MemberID) *pb.Member {
	if i := slices.IndexFunc(list, func(m *pb.Member) bool { return quorum.MemberID(m.GetID()) == id }); i >= 0 {
		return list[i]
	}
	return nil
}

// tlsDowngradeMessage explains why an advertised plaintext URL is not used.
const tlsDowngradeMessage = "the member advertises an http:// URL, which Parallax does not use because --endpoints " +
	"uses TLS; make the member advertise an https:// URL, or add its https:// URL to --endpoints"

// explainMissingConn returns the reason why none of the client URLs of the
// listed member m can be used to reach it.
func (t *Tracker) explainMissingConn(m *pb.Member, clusterID uint64, list []*pb.Member) Problem {
	p := Problem{Kind: ProblemNoAddress, Message: "the member does not advertise a client URL"}
	for _, url := range m.GetClientURLs() {
		ep, err := parseAdvertisedURL(url)
		c := t.conns.get(ep)
		p = Problem{Kind: ProblemNoAddress, URL: redactURL(url)}
		switch {
		case err != nil:
			p.Message = "the member's advertised client URL is invalid: " + err.Error()
		case c != nil && c.currentProblem(clusterID).Kind != "":
			p = c.currentProblem(clusterID)
		case c != nil && c.state.Load().memberID != 0:
			otherID := c.state.Load().memberID
			otherName := cmp.Or(findMember(list, otherID).GetName(), otherID.String())
			p.Kind = ProblemMemberIDMismatch
			p.Message = fmt.Sprintf(
				"%s advertises this URL, but requests to it reach %s; "+
					"give each member its own --advertise-client-urls, or list every member "+
					"in --endpoints", m.GetName(), otherName)
			return p
		case t.cfg.wouldDowngradeTLS(ep):
			p.Message = tlsDowngradeMessage
		case !t.cfg.DiscoverMembers:
			p.Message = "the member is not listed in --endpoints, and member discovery is turned off"
		default:
			p.Message = "the endpoint is unreachable"
		}
	}
	return p
}

// parseAdvertisedURL parses a client URL from the member list. It rejects Unix
// sockets, because they are on the member's host, which may not be this one.
func parseAdvertisedURL(url string) (endpoint.Endpoint, error) {
	ep, err := endpoint.Parse(endpoint.Server, url)
	if err == nil && ep.Scheme != "http" && ep.Scheme != "https" {
		err = errors.New("expected http://HOST:PORT or https://HOST:PORT")
	}
	return ep, err
}

// redactURL returns a URL from the member list in a form that is safe to log.
// A URL that may contain a password is replaced with a placeholder (the
// confidentiality guarantee in docs/design/guarantees.md).
func redactURL(url string) string {
	if strings.Contains(url, "@") {
		return "(URL redacted because it may contain a password)"
	}
	return url
}

// advertisesEndpoint reports whether ep is one of m's client URLs.
func advertisesEndpoint(m *pb.Member, ep endpoint.Endpoint) bool {
	return slices.ContainsFunc(m.GetClientURLs(), func(url string) bool {
		advertised, err := parseAdvertisedURL(url)
		return err == nil && advertised == ep
	})
}

// identifiesAs reports whether the endpoint last responded as the given member
// and is usable for shadow reads.
func (c *endpointConn) identifiesAs(memberID quorum.MemberID) bool {
	state := c.state.Load()
	return state.memberID == memberID && state.unusableReason == ""
}

// publishView builds and stores a new View, records the problems of members and
// endpoints, and closes the connections that are no longer needed.
func (t *Tracker) publishView(clusterID uint64, list []*pb.Member, voterIDs []quorum.MemberID, conns []*endpointConn) {
	view := &View{
		ClusterID:        clusterID,
		VoterIDs:         voterIDs,
		memberList:       list,
		memberByEndpoint: map[endpoint.Endpoint]*Member{},
	}
	inUse := map[string]bool{}
	for _, entry := range list {
		view.MemberIDs = append(view.MemberIDs, quorum.MemberID(entry.GetID()))
		for _, url := range entry.GetClientURLs() {
			inUse[redactURL(url)] = true
			if ep, err := parseAdvertisedURL(url); err == nil {
				inUse[ep.String()] = true
			}
		}

		m := &Member{
			ID:        quorum.MemberID(entry.GetID()),
			Name:      entry.GetName(),
			IsLearner: entry.GetIsLearner(),
			clusterID: clusterID,
			conn:      t.bestConnFor(entry, clusterID, conns),
		}
		switch {
		case m.conn != nil:
			m.URL = m.conn.url
		case m.Name == "" && len(entry.GetClientURLs()) == 0:
			continue // the member has never started, so it has no data
		default:
			m.problem = t.explainMissingConn(entry, clusterID, list)
			m.conn = newUnavailableEndpointConn()
			// Other kinds of problems are recorded under the endpoint's URL.
			if m.problem.Kind == ProblemNoAddress || m.problem.Kind == ProblemMemberIDMismatch {
				t.problems.record(m.ID.String(), m, m.problem)
				inUse[m.ID.String()] = true
			}
		}
		view.Members = append(view.Members, m)
	}
	slices.SortFunc(view.Members, func(a, b *Member) int { return cmp.Compare(a.ID, b.ID) })

	t.recordConnProblems(view, conns, clusterID)
	for _, c := range conns {
		if state := c.state.Load(); c.belongsTo(clusterID) && state.unusableReason == "" {
			if m := view.Member(state.memberID); m != nil {
				view.memberByEndpoint[c.endpoint] = m
			}
		}
	}

	t.views.publish(view)
	t.cfg.Metrics.observeView(view, time.Now())
	t.closeUnusedConns(inUse)
}

// bestConnFor returns the connection to use for shadow reads of m, or nil.
//
// It prefers endpoints that have identified as m: first those whose last probe
// succeeded, and among equals the configured ones. Failing that, it returns an
// advertised endpoint that has never responded, so that m is reported as
// unreachable rather than as having no address. Ties are broken by URL.
func (t *Tracker) bestConnFor(m *pb.Member, clusterID uint64, conns []*endpointConn) *endpointConn {
	var best *endpointConn
	bestRank := 0
	for _, c := range conns {
		state := c.state.Load()
		rank := 0
		switch {
		case state.unusableReason != "", c.isLoop.Load():
		case c.identifiesAs(quorum.MemberID(m.GetID())) && c.belongsTo(clusterID):
			rank = 2
			if state.err == nil {
				rank += 2
			}
			if slices.Contains(t.cfg.Endpoints, c.endpoint) {
				rank++
			}
		case t.cfg.DiscoverMembers && state.memberID == 0 && advertisesEndpoint(m, c.endpoint):
			rank = 1
		}
		if rank > bestRank || rank == bestRank && rank > 0 && c.url < best.url {
			best, bestRank = c, rank
		}
	}
	return best
}

// recordConnProblems records the current problem of each endpoint in conns.
//
// A Kubernetes Service often appears among the endpoints or the advertised
// URLs. As long as every member of view has an endpoint of its own, it is not a
// problem that such an address is a load balancer, or that it is advertised but
// has never been reachable from here.
func (t *Tracker) recordConnProblems(view *View, conns []*endpointConn, clusterID uint64) {
	allFound := !slices.ContainsFunc(view.Members, func(m *Member) bool { return m.problem.Kind != "" })
	for _, c := range conns {
		state, problem := c.state.Load(), c.currentProblem(clusterID)
		isLoadBalancer := state.isLoadBalancer && problem.Message == state.unusableReason
		isSpareURL := state.memberID == 0 && !slices.Contains(t.cfg.Endpoints, c.endpoint) &&
			!slices.ContainsFunc(view.Members, func(m *Member) bool { return m.conn == c })
		if allFound && (isLoadBalancer || isSpareURL) {
			problem = Problem{URL: c.url}
		}
		t.problems.record(c.url, t.View().Member(state.memberID), problem)
	}
}

// currentProblem derives the endpoint's problem from its last probe. The Kind
// is empty if there is none. A single failed probe is not reported.
func (c *endpointConn) currentProblem(clusterID uint64) Problem {
	state := c.state.Load()
	problem := func(kind ProblemKind, message string) Problem {
		return Problem{Kind: kind, URL: c.url, Message: message}
	}
	missedRepeatedly := isNoResponse(state.err) && state.consecutiveMisses > 1

	switch loginProblem := c.auth.loginProblem.Load(); {
	case c.isLoop.Load():
		return problem(ProblemUnsupportedEndpoint,
			"the endpoint points back to this Parallax instance, so it receives no clients until an etcd member "+
				"responds there; remove it from --endpoints unless it can also reach etcd")
	case state.isClone:
		return problem(ProblemForeignCluster, state.unusableReason)
	case state.unusableReason != "":
		return problem(ProblemUnsupportedEndpoint, state.unusableReason)
	case state.oversizedListReason != "":
		return problem(ProblemUnsupportedEndpoint, state.oversizedListReason)
	case missedRepeatedly && state.health != healthNoResponse && c.connectErr.Load() == nil:
		return problem(ProblemSlow, "the endpoint accepts connections, but its Status requests time out")
	case missedRepeatedly:
		return c.classifyConnectError(state.err)
	case loginProblem != nil:
		return problem(loginProblem.Kind, loginProblem.Message)
	case state.err != nil && !isNoResponse(state.err) && state.consecutiveFailures > 1:
		return problem(c.auth.classifyStatusError(state.err))
	case state.err == nil && state.clusterID == clusterID && c.isForeign.Load():
		return problem(ProblemForeignCluster,
			"the member has the cluster's ID, but its member list does not match the cluster's voters; "+
				"see 'parallax runbook foreign-cluster'")
	case state.err == nil && clusterID != 0 && state.clusterID != 0 && state.clusterID != clusterID:
		return problem(ProblemForeignCluster, fmt.Sprintf(
			"the endpoint belongs to cluster %x, but the other endpoints belong to cluster %x; "+
				"remove it from --endpoints, or see 'parallax runbook foreign-cluster' if it used "+
				"to be a member", state.clusterID, clusterID))
	}
	return Problem{URL: c.url}
}
