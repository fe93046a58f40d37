package status

// This file lists a proxy's clients, and warns of those that bypass it.

import (
	"cmp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/roster"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// maxClientRows keeps the report small, however many clients there are.
const maxClientRows = 50

var standings = map[roster.Standing]report.ClientStanding{
	roster.Idle:        report.StandingIdle,
	roster.Protected:   report.StandingProtected,
	roster.Unprotected: report.StandingUnprotected,
	roster.Bypassing:   report.StandingBypassing,
}

// addClientTable must run after addClientStatus.
func addClientTable(r *report.Report, p *ProxyState) {
	// Sort pointers, because there can be tens of thousands of clients.
	clients := make([]*roster.Client, len(p.Clients))
	for i := range clients {
		clients[i] = &p.Clients[i]
	}
	slices.SortFunc(clients, compareClients)

	c := r.Monitoring.Clients
	if !p.HidesClients {
		for _, client := range clients[:min(len(clients), maxClientRows)] {
			c.Table = append(c.Table, rowOf(client, p))
		}
	}
	c.NumUnlisted = len(clients) - len(c.Table)

	// "etcdctl member list" looks the same, but leaves at once.
	isBypassing := func(c *roster.Client) bool { return c.Standing == roster.Bypassing && len(c.Connections) > 0 }
	if i := slices.IndexFunc(clients, isBypassing); i >= 0 {
		r.Warn(bypassNotice(rowOf(clients[i], p), p.HidesClients))
	}
}

// compareClients puts the clients that need attention first. The order is stable, so that rows don't jump around on
// the page.
func compareClients(a, b *roster.Client) int {
	isGone := func(c *roster.Client) int { return 1 - min(1, len(c.Connections)) }
	if order := cmp.Or(cmp.Compare(b.Standing, a.Standing), isGone(a)-isGone(b)); order != 0 {
		return order
	}
	return cmp.Or(strings.Compare(a.CommonName, b.CommonName), strings.Compare(a.Address, b.Address),
		strings.Compare(a.UserAgent, b.UserAgent), cmp.Compare(a.Protocol, b.Protocol))
}

func rowOf(c *roster.Client, p *ProxyState) report.ClientRow {
	row := report.ClientRow{
		Address: c.Address, CommonName: escape.Text(truncate(c.CommonName, maxNameLen)),
		UserAgent: escape.Text(truncate(c.UserAgent, maxNameLen)), Protocol: string(c.Protocol),
		Standing: standings[c.Standing], LastRequestAt: report.Time{Time: c.LastRequestAt},
		Protected: c.Responses.Protected, Unprotected: c.Responses.Unprotected, Withheld: c.Responses.Withheld,
	}
	for ep, n := range c.Connections {
		row.Members = append(row.Members, p.MemberAt(ep))
		row.Connections += n
	}
	slices.Sort(row.Members)
	row.Members = slices.Compact(row.Members)
	return row
}

func bypassNotice(c report.ClientRow, isHidden bool) report.Notice {
	name, setting := "The client at "+c.Address, ""
	switch program, _, _ := strings.Cut(c.Program(), "/"); {
	case isHidden:
		name = "A client"
	case program == "Patroni":
		setting = ` Patroni needs "use_proxies: true".`
	case program == "grpc-go":
		setting = ` Vault needs sync = "false", M3 a negative autoSyncInterval, and other Go clients no AutoSyncInterval.`
	}
	return report.Noticef(report.CodeClientBypasses, "%s has asked for the members and for no key, so it probably "+
		"bypasses the proxy, and is not protected.%s", name, setting)
}
