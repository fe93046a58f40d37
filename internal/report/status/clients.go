package status

import (
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/proxy"
)

// AddClients returns a copy of list with the clients that it lacks, up to
// [report.MaxClients]. Their names are shortened and escaped.
func AddClients(list []report.Client, clients ...proxy.Client) []report.Client {
	list = slices.Clone(list)
	for _, c := range clients {
		client := report.Client{Address: c.Address, CommonName: escape.Text(truncate(c.CommonName, maxNameLen))}
		if len(list) < report.MaxClients && !slices.Contains(list, client) {
			list = append(list, client)
		}
	}
	return list
}

// DescribeMove returns a clause such as "2 connections from app (10.0.0.1) were moved".
func DescribeMove(connections int64, clients []report.Client) string {
	switch connections {
	case 0:
		return "no connection had to be moved"
	case 1:
		return "1 connection from " + describeClients(clients) + " was moved"
	}
	return report.Plural(connections, "connection") + " from " + describeClients(clients) + " were moved"
}

func describeClients(clients []report.Client) string {
	const maxNamed = 3
	var names []string
	for _, c := range clients {
		if c.CommonName == "" {
			names = append(names, c.Address)
		} else {
			names = append(names, c.CommonName+" ("+c.Address+")")
		}
	}
	slices.Sort(names)
	if len(names) > maxNamed {
		names = append(names[:maxNamed], "others")
	}
	return report.JoinWords(names)
}

// describeDrain says which clients were moved, and whether any needs a restart.
func describeDrain(d *report.Drain) string {
	text := fmt.Sprintf("%s at %s", DescribeMove(d.Connections, d.Clients), d.DrainedAt.UTC().Format(time.TimeOnly))
	switch {
	case d.Caches == report.CachesUnaffected:
		return "none has used a divergent member through this instance"
	case d.Caches == report.CachesStale:
		return text + "; restart the clients that cache data, such as kube-apiserver"
	case d.IsResetPending:
		return text + ", and the reset of watches is not complete until the cluster passes the member's revision"
	case len(d.NotReset) > 0:
		return text + ", and watches were reset, except that a cache in " + describeClients(d.NotReset) +
			" needs a restart"
	}
	return text + ", and all watches were reset"
}
