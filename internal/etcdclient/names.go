package etcdclient

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// MemberName returns the [report.DisplayName] of the member with the given ID, escaped for
// printing. If the name is unknown, it returns the ID in hexadecimal.
func MemberName(view *cluster.View, id quorum.MemberID) string {
	if member := view.Member(id); member != nil {
		return escape.Text(report.DisplayName(member.Name, id.String(), view.IsNameShared(member.Name)))
	}
	return id.String()
}

// MemberNames returns the [MemberName] of each ID, in alphabetical order.
func MemberNames(view *cluster.View, ids []quorum.MemberID) []string {
	var names []string
	for _, id := range ids {
		names = append(names, MemberName(view, id))
	}
	slices.Sort(names)
	return names
}
