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

	// Patroni keeps its connection. Go clients close theirs, as "etcdctl member list" does, and a gRPC client that
	// stays is more likely to monitor the members. Only the first kind is certain enough for a warning.
	isBypassing := func(c *roster.Client) bool { return c.Standing == roster.Bypassing }
	isCertain := func(c *roster.Client) bool { return isBypassing(c) && len(c.Connections) > 0 && !usesGRPC(*c) }
	if i := slices.IndexFunc(clients, isCertain); i >= 0 {
		r.Warn(report.Noticef(report.CodeClientBypasses, "%s",
			describeBypass(rowOf(clients[i], p), p.HidesClients, "so it probably")))
	} else if i := slices.IndexFunc(clients, isBypassing); i >= 0 {
		text := describeBypass(rowOf(clients[i], p), p.HidesClients, "so unless it is a tool such as etcdctl, it")
		c.Details = append(c.Details, report.Detail{Label: "Bypass", Text: text})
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

// describeBypass names the setting that the client needs, if its user agent tells.
func describeBypass(c report.ClientRow, isHidden bool, inference string) string {
	name, setting := "The client at "+c.Address, ""
	if c.CommonName != "" {
		name = "The client " + c.Name()
	}
	switch program, _, _ := strings.Cut(c.Program(), "/"); {
	case isHidden:
		name = "A client"
	case program == "Patroni":
		setting = ` Patroni needs "use_proxies: true".`
	case program == "grpc-go":
		setting = ` Vault needs sync = "false", M3 a negative autoSyncInterval, and other Go clients no ` +
			"AutoSyncInterval."
	}
	return name + " has asked for the members and for no key, " + inference + " bypasses the proxy, and is not " +
		"protected." + setting
}
