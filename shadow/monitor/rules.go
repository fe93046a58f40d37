package monitor

import (
	"cmp"
	"context"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// RuleInfo holds the properties of a comparison, and the text with which incidents, command output
// and the status page describe it.
type RuleInfo struct {
	Rule divergence.Rule

	// ComparedData names what the rule compares, as a plural noun for use in messages.
	ComparedData string

	// RequiredPermission describes the access that Parallax needs for the comparison if
	// authentication is enabled, as a noun phrase that follows "requires".
	RequiredPermission string

	// fetchList is set if the rule compares a list that each member serves from its own
	// state. It fills the listing, and returns the connection that served it.
	fetchList func(*Monitor, context.Context, *cluster.Member, *listing) (*cluster.Conn, error)
}

// Rules describes the periodic comparisons that a [Monitor] runs. It omits the key count, whose
// findings have [divergence.RuleKey], so don't pass that rule to [InfoFor]. Callers must not modify
// it. To compare another list, declare its rule and kind in package divergence, and add an entry
// here.
var Rules = []RuleInfo{{
	Rule:               divergence.RuleRevision,
	ComparedData:       "revisions",
	RequiredPermission: permissionAnyUser,
}, {
	Rule:               divergence.RuleLease,
	ComparedData:       "leases",
	RequiredPermission: permissionReadAll,
	fetchList:          (*Monitor).fetchLeases,
}, {
	Rule:               divergence.RuleMembership,
	ComparedData:       "member lists",
	RequiredPermission: permissionAnyUser,
	fetchList:          (*Monitor).fetchMemberList,
}}

const (
	permissionAnyUser = "an etcd user (with the root role in etcd 3.4.42-3.4.45, 3.5.28-3.5.31 and 3.6.0-3.6.11)"
	permissionReadAll = "read permission on all keys"
)

// listRules returns the rules that compare a list.
func listRules() (rules []divergence.Rule) {
	for _, info := range Rules {
		if info.fetchList != nil {
			rules = append(rules, info.Rule)
		}
	}
	return rules
}

// InfoFor returns the rule's entry in [Rules]. It panics if there is none, so that an unregistered
// rule is never reported with the text of another.
func InfoFor(r divergence.Rule) RuleInfo {
	return Rules[ruleIndex(r)]
}

func ruleIndex(r divergence.Rule) int {
	i := slices.IndexFunc(Rules, func(info RuleInfo) bool { return info.Rule == r })
	if i < 0 {
		panic("monitor: rule " + string(r) + " is not in Rules")
	}
	return i
}

func (m *Monitor) fetchLeases(ctx context.Context, voter *cluster.Member, list *listing) (*cluster.Conn, error) {
	resp := send(ctx, m, leaseListTimeout, voter.LeaseLeases)
	for _, lease := range resp.Body.GetLeases() {
		list.ids = append(list.ids, uint64(lease.GetID()))
	}
	slices.Sort(list.ids)
	return resp.Conn, resp.Err
}

func (m *Monitor) fetchMemberList(ctx context.Context, voter *cluster.Member, list *listing) (*cluster.Conn, error) {
	resp := send(ctx, m, m.cfg.RequestTimeout, voter.MemberList)
	for _, entry := range resp.Body.GetMembers() {
		list.ids = append(list.ids, entry.GetID())
		list.members = append(list.members, memberInfo{
			ID:        quorum.MemberID(entry.GetID()),
			IsLearner: entry.GetIsLearner(),
			PeerURLs:  slices.Sorted(slices.Values(entry.GetPeerURLs())),
		})
	}
	slices.Sort(list.ids)
	slices.SortFunc(list.members, func(a, b memberInfo) int { return cmp.Compare(a.ID, b.ID) })
	return resp.Conn, resp.Err
}
