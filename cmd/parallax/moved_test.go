package main

import (
	"net"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/shadow/choice"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// A member that was ahead showed its watchers revisions that the others reach later: what is written there then is
// nothing new to them. So the log and the page name these clients, once.
func TestClientsOfAMemberThatWasAhead(t *testing.T) {
	odd, other := endpoint.Endpoint{Scheme: "http", Address: "m2:2379"},
		endpoint.Endpoint{Scheme: "http", Address: "m3:2379"}
	var m movedClients
	for _, client := range []string{"10.0.0.5", "10.0.0.5", "127.0.0.1", "10.0.0.6"} {
		m.left(odd, &net.TCPAddr{IP: net.ParseIP(client), Port: 4711})
	}
	m.left(other, &net.TCPAddr{IP: net.ParseIP("10.0.0.7")})
	off := []choice.Off{{Endpoint: odd, Member: 0xb, Reason: choice.Differs},
		{Endpoint: other, Member: 0xc, Reason: choice.Silent}}
	ahead := func(gap int64) []incident.Outsider {
		return []incident.Outsider{{ID: "b", Numbers: incident.Numbers{RevisionGap: gap}}}
	}
	for _, gap := range []int64{0, -3} {
		if news := m.restart(off, ahead(gap)); len(news) > 0 {
			t.Errorf("%d revisions ahead: %q", gap, news)
		}
	}
	const want = "restart the clients on 10.0.0.5, this machine, 10.0.0.6: they watched http://m2:2379, which was 3 " +
		"revisions ahead"
	if news := m.restart(off, ahead(3)); len(news) != 1 || !strings.HasPrefix(news[0], want) {
		t.Errorf("%q", news)
	}
	if news := m.restart(off, ahead(3)); len(news) > 0 || len(m.hints) != 1 {
		t.Errorf("it is said again: %q", news)
	}
}
