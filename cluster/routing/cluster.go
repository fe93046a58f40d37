package routing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A ClusterPin identifies the cluster that clients are routed to. It is
// persisted, and stays valid across restarts of Parallax and of the members.
//
// The cluster ID alone is not enough. If the first node of a kubeadm cluster is
// removed, wiped and started with its old manifest, it forms a new cluster at
// revision 1 that has the old cluster ID and member ID.
type ClusterPin struct {
	// ClusterID is zero if no cluster is pinned.
	ClusterID uint64  `json:"cluster_id"`
	Voters    []Voter `json:"voters"`
	// Revision is the latest revision that a quorum of Voters was seen to have.
	Revision int64 `json:"revision"`
	// Endpoints is the value of --endpoints that the pin applies to.
	Endpoints []endpoint.Endpoint `json:"endpoints"`

	// ForeignMembers records the members of other clusters that have responded
	// at configured endpoints. They are persisted because a wiped member can be
	// recognized only while its revision is still low.
	ForeignMembers map[endpoint.Endpoint]ForeignMember `json:"strangers,omitempty"`
}

// A ForeignMember is a member of a cluster other than the pinned one.
type ForeignMember struct {
	ClusterID uint64 `json:"cluster_id"`
	MemberID  uint64 `json:"member_id"` // not a quorum.MemberID, because it is stored as a number
	// LowestRevision is the lowest revision at which its cluster was observed.
	LowestRevision int64 `json:"revision"`
}

// A Voter is a voting member of a cluster.
type Voter struct {
	ID uint64 `json:"id"` // not a quorum.MemberID, because it is stored as a number
	// Addresses holds the client URLs that the member advertises. In a
	// [ClusterPin], it holds the endpoints where the member actually responded,
	// because an advertised URL such as http://localhost:2379 can reach an
	// unrelated etcd.
	Addresses []endpoint.Endpoint `json:"addresses"`
}

// ForEndpoints returns the pin to use with the given configured endpoints. If
// none of them was configured before or is the address of a pinned voter, the
// operator has chosen a different cluster, and the result pins no cluster.
func (m ClusterPin) ForEndpoints(endpoints []endpoint.Endpoint) ClusterPin {
	if !slices.ContainsFunc(endpoints, func(e endpoint.Endpoint) bool {
		return slices.Contains(m.Endpoints, e) ||
			slices.ContainsFunc(m.Voters, func(v Voter) bool { return slices.Contains(v.Addresses, e) })
	}) {
		m = ClusterPin{}
	}
	m.Endpoints, m.ForeignMembers = slices.Clone(endpoints), maps.Clone(m.ForeignMembers)
	maps.DeleteFunc(m.ForeignMembers, func(e endpoint.Endpoint, _ ForeignMember) bool {
		return !slices.Contains(endpoints, e)
	})
	return m
}

func ids(voters []Voter) (all []quorum.MemberID) {
	for _, v := range voters {
		all = append(all, quorum.MemberID(v.ID))
	}
	slices.Sort(all)
	return all
}

// majority tells whether these are more than half of the voters.
func (m ClusterPin) majority(members []quorum.MemberID) bool {
	return quorum.HasMajority(members, ids(m.Voters))
}

// An affiliation describes how an endpoint relates to the pinned cluster.
type affiliation int

const (
	affiliationUnknown affiliation = iota // it has never responded, or no cluster is pinned
	inPinnedCluster                       // it is a member of the pinned cluster
	notInMemberList                       // it has the cluster ID, but has just joined or was removed
	inForeignCluster                      // it belongs to another cluster
)

// IsForeign reports whether the member that last responded at an endpoint is
// known to belong to a cluster other than the pinned one.
func (m ClusterPin) IsForeign(a EndpointStatus) bool { return m.affiliationOf(a) == inForeignCluster }

// affiliationOf a member: it belongs to the cluster if it has its id and, by its own list, a quorum of its voters. Else
// it was wiped, restored alone, or started with --force-new-cluster, and goes its own way with its old ids. Who does is
// on its own list; who is not was removed.
func (m ClusterPin) affiliationOf(a EndpointStatus) affiliation {
	voters, listed := ids(m.Voters), ids(a.Voters)
	switch {
	case m.ClusterID == 0 || a.ClusterID == 0:
		return affiliationUnknown
	case a.ClusterID != m.ClusterID || a.IsClone:
		return inForeignCluster
	case a.Voters == nil || m.Voters == nil:
		return inPinnedCluster
	case !m.majority(listed) && (a.IsLearner || slices.Contains(listed, a.MemberID)):
		return inForeignCluster
	case a.IsLearner || slices.Contains(voters, a.MemberID):
		return inPinnedCluster
	case quorum.HasMajority(without(listed, voters), listed): // which can go on without ours
		return inForeignCluster
	}
	return notInMemberList
}

func without(all, some []quorum.MemberID) []quorum.MemberID {
	return slices.DeleteFunc(slices.Clone(all), func(id quorum.MemberID) bool { return slices.Contains(some, id) })
}

// These durations are in seconds, scaled by Router.TimeUnit.
const (
	looking   = 2  // for the clients' cluster at the start, at least, unless all endpoints agree
	waiting   = 60 // for the others, when one member alone was restored
	longPause = 10 // between two looks: this process was stopped
	hintEvery = 60 // between two hints to the operator
)

// clusterSearch is what lasts while the clients' cluster is not found.
type clusterSearch struct {
	// Nothing is remembered:
	began time.Time  // the first member answered
	best  ClusterPin // so far

	looked time.Time // last; there is a look after each probe, about once a second

	// No quorum of the voters answers:
	heard time.Time  // one of them was, last
	led   time.Time  // … and had a leader, or did not say
	rival ClusterPin // answers in their place
	since time.Time  // the rival began to
}

// updatePin follows the clients' cluster, and says what changes. The first that is true decides:
//
//  1. --endpoints was changed, and none of them was one of before: see [ClusterPin.ForEndpoints].
//  2. A quorum of the voters answers, at whatever address: it stays.
//  3. A quorum of their addresses answers as another cluster: it was restored.
//  4. Fewer do. It is followed after a minute in which no voter was heard, or none had a leader while two or more of
//     the other cluster are a quorum of it. If it has less than half of our revision, or had and is not from a
//     backup, it was wiped, and only an operator's hand makes it theirs.
//
// Who answers as another cluster while 2 holds is not at an address of theirs any more: 3 and 4 never count it.
func (r *Router) updatePin(now time.Time, all []EndpointStatus) (news []string) {
	asked := !slices.ContainsFunc(all, func(a EndpointStatus) bool { return !a.Probed })
	if r.Pin.ClusterID == 0 {
		r.first(now, filterEndpoints(all, func(a EndpointStatus) bool { return a.ClusterID != 0 && !a.IsLoop }), asked,
			!slices.ContainsFunc(all, func(a EndpointStatus) bool { return a.Configured && !a.answers() }))
		return nil
	}
	answer := filterEndpoints(all, EndpointStatus.answers)
	if asked { // or who goes on may not have answered yet
		r.Pin.change(answer)
	}
	r.Pin.noteStrangers(answer)
	if r.Pin.majority(members(filterEndpoints(answer, func(a EndpointStatus) bool { return !r.Pin.IsForeign(a) }))) {
		r.clusterSearch = clusterSearch{looked: now}
		r.Pin.refresh(answer)
		return r.missing(now, all)
	}
	if now.Sub(r.looked) > r.seconds(longPause) { // what is known may be as old
		r.clusterSearch = clusterSearch{}
	}
	r.looked = now
	for _, a := range all { // also who is slow, refuses, or has just restarted
		if a.Probed && a.UnreachableFor == 0 && !r.Pin.IsForeign(a) && slices.Contains(ids(r.Pin.Voters), a.MemberID) {
			r.heard = now
			if a.LeaderlessFor == 0 {
				r.led = now
			}
			if a.answers() && a.LeaderlessFor == 0 { // it is the only one that is reached
				r.Pin.Revision = max(r.Pin.Revision, a.Revision)
			}
		}
	}
	one, addresses := r.replacement(answer)
	if one == nil || !r.updateRival(now, *one, all) {
		return nil
	}
	if !quorum.IsMajority(addresses, len(r.Pin.Voters)) {
		long := func(since time.Time) bool { return now.Sub(since) >= r.seconds(waiting) }
		if !long(r.since) {
			return nil
		}
		given := long(r.heard) || long(r.led) && r.rivalHasQuorum(answer)
		lowest := one.Revision
		if seen, known := r.Pin.ForeignMembers[one.Endpoint]; known {
			lowest = seen.LowestRevision
		}
		if wiped := 2*lowest < r.Pin.Revision; wiped || !given || addresses == 0 {
			return r.hint(now, fmt.Sprintf("no client gets %s: it was wiped or restored alone, "+
				"or is of another cluster (it was seen at revision %d, and clients had seen %d), "+
				"and no quorum of theirs answers; "+
				"to make it theirs, stop Parallax, delete cluster.json in --data-dir, "+
				"and start it with --endpoints=%[1]s", one.Endpoint, lowest, r.Pin.Revision))
		}
	}
	news = []string{fmt.Sprintf("clients follow their cluster, which was restored: %x, before it %x",
		one.ClusterID, r.Pin.ClusterID)}
	r.Pin.adopt(*one, answer)
	return news
}

// noteStrangers that answer at --endpoints, until ours do there.
func (m *ClusterPin) noteStrangers(answer []EndpointStatus) {
	seen := map[endpoint.Endpoint]ForeignMember{} // anew: who was given the memory has the old one
	maps.Copy(seen, m.ForeignMembers)
	for _, a := range filterEndpoints(answer, func(a EndpointStatus) bool { return a.Configured && !a.IsLearner }) {
		switch {
		case !m.IsForeign(a):
			if a.Voters != nil { // without its list a wiped one looks like ours
				delete(seen, a.Endpoint)
			}
		case a.Revision > int64(a.CommitIndex)+1: // more data than log: from a backup, and what it was before is over
			maps.DeleteFunc(seen, func(at endpoint.Endpoint, s ForeignMember) bool {
				return at == a.Endpoint || s.ClusterID == a.ClusterID && quorum.MemberID(s.MemberID) == a.MemberID
			})
		default:
			seen[a.Endpoint] = ForeignMember{a.ClusterID, uint64(a.MemberID), m.lowestRevision(a, answer)}
		}
	}
	m.ForeignMembers = seen
}

// lowestRevision at which the cluster of a stranger was seen, now or before, at any address.
func (m ClusterPin) lowestRevision(a EndpointStatus, answer []EndpointStatus) int64 {
	revision := a.Revision // of its cluster now: that of the member that is furthest, as a may be catching up
	for _, b := range filterEndpoints(answer, m.IsForeign) {
		if clusterOf(a).affiliationOf(b) == inPinnedCluster {
			revision = max(revision, b.Revision)
		}
	}
	for _, s := range m.ForeignMembers {
		id := quorum.MemberID(s.MemberID)
		if s.ClusterID == a.ClusterID && (id == a.MemberID || slices.Contains(ids(a.Voters), id)) {
			revision = min(revision, s.LowestRevision)
		}
	}
	return revision
}

// updateRival by who answers in place of the voters now, and tell whether that is it: the one before may only be slow
// for a moment.
func (r *Router) updateRival(now time.Time, one EndpointStatus, all []EndpointStatus) bool {
	one.IsClone = false // it is one of the rival
	before, known := r.rival, r.rival.ClusterID != 0 && !r.rival.IsForeign(one)
	if !known && before.ClusterID != 0 && slices.ContainsFunc(all, func(a EndpointStatus) bool {
		return a.Probed && a.UnreachableFor == 0 && !a.answers() && r.Pin.IsForeign(a) && !before.IsForeign(a)
	}) {
		return false
	}
	if r.rival = clusterOf(one); !known {
		r.since = now
	}
	return true
}

// rivalHasQuorum tells whether the rival is a cluster of more than one member, a quorum of which clients could have.
func (r *Router) rivalHasQuorum(answer []EndpointStatus) bool {
	there := members(filterEndpoints(answer, func(a EndpointStatus) bool {
		return a.Configured && !a.IsLearner && a.LeaderlessFor == 0 && !r.rival.IsForeign(a)
	}))
	return len(there) > 1 && r.rival.majority(there)
}

// likelyPin returns the pin or, until a cluster is pinned, the best candidate.
func (r *Router) likelyPin() ClusterPin {
	if r.Pin.ClusterID == 0 {
		return r.best
	}
	return r.Pin
}

// ClusterID returns the ID of the pinned cluster or, until one is pinned, of
// the best candidate. It returns zero if there is neither.
func (r *Router) ClusterID() uint64 { return r.likelyPin().ClusterID }

// answers tells whether somebody answers there now who can be told from others.
func (a EndpointStatus) answers() bool {
	return a.Probed && a.UnreachableFor == 0 && !a.IsSlow && !a.StatusRejected && !a.MayHaveRestarted &&
		a.ClusterID != 0 && !a.IsLoop
}

// filterEndpoints returns the elements of all for which is returns true.
func filterEndpoints(all []EndpointStatus, is func(EndpointStatus) bool) []EndpointStatus {
	return slices.DeleteFunc(slices.Clone(all), func(a EndpointStatus) bool { return !is(a) })
}

func members(all []EndpointStatus) (ids []quorum.MemberID) {
	for _, a := range all {
		if !slices.Contains(ids, a.MemberID) {
			ids = append(ids, a.MemberID)
		}
	}
	return ids
}

// hint is what an operator can do, once a minute.
func (r *Router) hint(now time.Time, text string) []string {
	if text == r.lastHint && now.Sub(r.lastHintAt) < r.seconds(hintEvery) {
		return nil
	}
	r.lastHintAt, r.lastHint = now, text
	return []string{text}
}

// missing says which members clients could have, and do not get. If they are served by none, it says so each minute,
// and otherwise once.
func (r *Router) missing(now time.Time, all []EndpointStatus) []string {
	var endpoints, found []string
	var served []quorum.MemberID
	away := false // an endpoint is, or hides who is there: its member may be one of those that are found
	for _, a := range all {
		switch {
		case a.Configured && a.answers() && r.Pin.affiliationOf(a) == inPinnedCluster && !a.IsLoadBalancer:
			endpoints, served = append(endpoints, a.String()), append(served, a.MemberID)
		case a.Configured && (a.IsLoadBalancer ||
			r.Pin.affiliationOf(a) != inForeignCluster && a.UnreachableFor < r.seconds(unreachableGraceSeconds)):
			return nil // that may pass
		case a.Configured:
			away = away || !a.answers()
		}
	}
	for _, a := range all {
		if !a.Configured && a.answers() && r.Pin.affiliationOf(a) == inPinnedCluster &&
			slices.Contains(ids(r.Pin.Voters), a.MemberID) && !slices.Contains(served, a.MemberID) {
			found, served = append(found, a.String()), append(served, a.MemberID)
		}
	}
	line := "--endpoints=" + strings.Join(slices.Concat(endpoints, found), ",")
	switch {
	case len(found) == 0:
	case len(endpoints) == 0:
		return r.hint(now, "no client is served: their cluster is well, "+
			"and none of its members answers at --endpoints: restart Parallax with "+line+
			"; or, if those who answer there are meant, stop Parallax, delete cluster.json in --data-dir, "+
			"and start it")
	case !away && r.suggestedEndpoints != line:
		r.suggestedEndpoints = line
		return []string{"clients get some members alone, as --endpoints names no others; with all of them it is " +
			line}
	}
	return nil
}

// change the voters to those of a list that ours show, with a leader, if so many do that the others are no quorum, and
// cannot go on: half of them will do, as where one of two was removed. Where the list keeps most of ours, who does not
// answer is taken to agree. They have what a quorum had, or they were wiped, or restored. Of two such lists that of
// more members counts, at a tie that of the higher revision.
func (m *ClusterPin) change(answer []EndpointStatus) {
	before, most := m.Voters, 0
	answer = slices.SortedStableFunc(slices.Values(answer), func(a, b EndpointStatus) int {
		return cmp.Compare(b.Revision, a.Revision)
	})
	for _, a := range answer {
		listed := ids(a.Voters)
		agree := filterEndpoints(answer, func(b EndpointStatus) bool {
			return b.ClusterID == m.ClusterID && !b.IsClone && b.LeaderlessFor == 0 &&
				slices.Contains(listed, b.MemberID) && slices.Equal(listed, ids(b.Voters))
		})
		n, others := len(members(agree)), without(ids(before), members(agree))
		if quorum.HasMajority(listed, ids(before)) {
			others = members(filterEndpoints(answer, func(b EndpointStatus) bool {
				return slices.Contains(others, b.MemberID)
			}))
		}
		if n <= most || quorum.HasMajority(others, ids(before)) ||
			!slices.ContainsFunc(agree, func(b EndpointStatus) bool { return b.Revision >= m.Revision }) {
			continue
		}
		most, m.Voters = n, clusterOf(a).Voters
		for i, v := range m.Voters {
			if at := slices.IndexFunc(before, func(b Voter) bool { return b.ID == v.ID }); at >= 0 {
				m.Voters[i] = before[at]
			}
		}
	}
}

// refresh where the voters answer, and what a quorum of them has.
func (m *ClusterPin) refresh(answer []EndpointStatus) {
	m.Voters = slices.Clone(m.Voters) // who was given the memory has the others
	strangers := filterEndpoints(answer, m.IsForeign)
	var revisions []int64
	for n, v := range m.Voters {
		v.Addresses = slices.DeleteFunc(slices.Clone(v.Addresses), func(e endpoint.Endpoint) bool {
			return slices.ContainsFunc(strangers, func(a EndpointStatus) bool { return a.Endpoint == e })
		})
		revision := m.Revision // of who is away
		isVoter := func(a EndpointStatus) bool { return a.MemberID == quorum.MemberID(v.ID) && !m.IsForeign(a) }
		for _, a := range filterEndpoints(answer, isVoter) {
			revision = a.Revision
			if !slices.Contains(v.Addresses, a.Endpoint) {
				v.Addresses = append(v.Addresses, a.Endpoint)
			}
		}
		m.Voters[n], revisions = v, append(revisions, revision)
	}
	if slices.Sort(revisions); len(revisions) > 0 {
		m.Revision = revisions[(len(revisions)-1)/2]
	}
}

// clusterOf a member, as it has it.
func clusterOf(a EndpointStatus) ClusterPin {
	m := ClusterPin{ClusterID: a.ClusterID, Revision: a.Revision}
	for _, id := range ids(a.Voters) {
		m.Voters = append(m.Voters, Voter{ID: uint64(id)})
	}
	return m
}

// adopt the cluster of a member.
func (m *ClusterPin) adopt(one EndpointStatus, answer []EndpointStatus) {
	of := clusterOf(one)
	m.ClusterID, m.Voters, m.Revision, m.ForeignMembers = of.ClusterID, of.Voters, of.Revision, nil
	if len(m.Voters) == 0 { // it does not tell
		for _, id := range members(filterEndpoints(answer, func(a EndpointStatus) bool { return !m.IsForeign(a) })) {
			m.Voters = append(m.Voters, Voter{ID: uint64(id)})
		}
	}
	m.refresh(answer)
}

// replacement is who answers at --endpoints as another cluster, and at how many addresses of the voters that cluster
// does. Voters that had one address count once, and so does a member that answers at many.
func (r *Router) replacement(answer []EndpointStatus) (one *EndpointStatus, addresses int) {
	strangers := filterEndpoints(answer, r.Pin.IsForeign)
	for i, a := range strangers {
		if !a.Configured || a.IsLearner { // which does not say who votes
			continue
		}
		of := clusterOf(a)
		var counted []endpoint.Endpoint
		for _, v := range r.Pin.Voters {
			at := slices.IndexFunc(strangers, func(b EndpointStatus) bool {
				return !of.IsForeign(b) && slices.Contains(v.Addresses, b.Endpoint) &&
					!slices.Contains(counted, b.Endpoint)
			})
			if at >= 0 {
				counted = append(counted, strangers[at].Endpoint)
			}
		}
		there := members(filterEndpoints(strangers, func(b EndpointStatus) bool {
			return slices.Contains(counted, b.Endpoint)
		}))
		n := min(len(counted), len(there))
		if one == nil || n > addresses || n == addresses && a.Revision > one.Revision {
			one, addresses = &strangers[i], n
		}
	}
	return one, addresses
}

// first finds the clients' cluster where none is remembered: that with the most voters that have answered, and at a
// tie that of the first endpoint. Endpoints are never counted. asked: all addresses that are known were, which takes a
// busy machine its time. complete: each endpoint answers. Then, if they are of one cluster, there is nothing to wait
// for. Until it is found the others get clients, too, after the best so far. One voter may have been wiped: it is not
// the clients' cluster while an endpoint is away.
func (r *Router) first(now time.Time, answer []EndpointStatus, asked, complete bool) {
	if len(answer) == 0 {
		r.began = time.Time{}
		return
	}
	if r.began.IsZero() {
		r.began = now
	}
	var best EndpointStatus
	most, still, unanimous, long := 0, 0, complete, now.Sub(r.began) >= r.seconds(waiting)
	candidates := filterEndpoints(answer, func(a EndpointStatus) bool { return a.Configured && !a.IsLearner })
	if long { // who was the best for a minute wins a tie
		is := func(a EndpointStatus) bool { return r.best.affiliationOf(a) == inPinnedCluster }
		candidates = slices.Concat(filterEndpoints(candidates, is),
			filterEndpoints(candidates, func(a EndpointStatus) bool { return !is(a) }))
	}
	for _, a := range candidates {
		of := clusterOf(a)
		here := filterEndpoints(answer, func(b EndpointStatus) bool {
			return of.affiliationOf(b) == inPinnedCluster &&
				(a.Voters == nil || slices.Contains(ids(a.Voters), b.MemberID))
		})
		unanimous = unanimous && len(here) == len(answer)
		n := len(members(here))
		there := len(filterEndpoints(here, EndpointStatus.answers))
		if n > most || n == most && there > still && !long {
			best, most, still = a, n, there
		}
	}
	if most == 0 {
		return // learners alone
	}
	r.best.adopt(best, answer)
	if t := now.Sub(r.began); unanimous || t >= r.seconds(looking) && asked && most > 1 ||
		long && (complete || len(r.best.Voters) > 1) {
		endpoints := r.Pin.Endpoints
		r.Pin, r.clusterSearch = r.best, clusterSearch{}
		r.Pin.Endpoints = endpoints
	}
}
