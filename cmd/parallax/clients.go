package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/smallfile"
	"github.com/etcd-parallax/parallax/shadow/choice"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/member"
)

// clusterFile keeps what is known of the clients' cluster in --data-dir, so that a member that was wiped while
// Parallax was down gets no clients.
//
// GUARANTEE G2: no client waits for the disk. Where it hangs, the cluster is looked for anew.
type clusterFile struct {
	path string // "": there is no --data-dir
	now  atomic.Pointer[choice.Memory]
}

// loadClusterFile reads what an earlier run knew.
func (s *server) loadClusterFile() {
	s.members.Recall(choice.Memory{})
	if s.cfg.DataDir == "" {
		return
	}
	s.cluster.path = filepath.Join(s.cfg.DataDir, "cluster.json")
	found := make(chan choice.Memory, 1)
	s.withDiskTimeout("cluster.json in --data-dir", func() {
		var m choice.Memory
		text, err := os.ReadFile(s.cluster.path)
		if err == nil {
			err = json.Unmarshal(text, &m)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.log.Warn("which cluster is the clients' cannot be read, and is found anew", "error", err)
			return
		}
		found <- m
	})
	select {
	case m := <-found:
		s.members.Recall(m)
	default:
	}
	s.members.Remember = func(m choice.Memory) { s.cluster.now.Store(&m) }
}

// revisionEvery is how old a revision in the file may be.
const revisionEvery = time.Minute

// keep the file until ctx ends: who the voters are at once, and their revision now and then.
func (f *clusterFile) keep(ctx context.Context, report func(error)) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	var kept choice.Memory
	var at time.Time
	failed := false
	for {
		if m := f.now.Load(); m != nil {
			same := *m
			same.Revision = kept.Revision
			if !reflect.DeepEqual(same, kept) || m.Revision != kept.Revision && time.Since(at) >= revisionEvery {
				err := f.write(*m)
				if at = time.Now(); err == nil {
					kept = *m
				}
				if (err != nil) != failed {
					report(err)
				}
				failed = err != nil
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

func (f *clusterFile) write(m choice.Memory) error {
	text, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(f.path), 0o700); err != nil {
		return err
	}
	return smallfile.Write(f.path, append(text, '\n'))
}

// movedClients are those that left a member that differs. Where it was ahead of the others, their watches go on behind
// what is written next, and miss it in silence.
type movedClients struct {
	mu    sync.Mutex
	from  map[endpoint.Endpoint][]string // their hosts
	hints []string                       // who has to restart them
}

// mostHosts are kept of an endpoint, and hints.
const mostHosts = 100

// left is called for each client that leaves an endpoint. It does not block.
func (m *movedClients) left(from endpoint.Endpoint, client net.Addr) {
	host, _, err := net.SplitHostPort(client.String())
	if ip := net.ParseIP(host); err != nil || ip.IsLoopback() {
		host = "this machine"
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.from == nil {
		m.from = map[endpoint.Endpoint][]string{}
	}
	if hosts := m.from[from]; !slices.Contains(hosts, host) && len(hosts) < mostHosts {
		m.from[from] = append(hosts, host)
	}
}

// restart says which clients are to be restarted, each once.
func (m *movedClients) restart(off []choice.Off, differ []incident.Outsider) (news []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, o := range off {
		at := slices.IndexFunc(differ, func(d incident.Outsider) bool {
			return d.ID == member.FormatID(o.Member) && d.RevisionGap > 0
		})
		if hosts := m.from[o.Endpoint]; o.Reason == choice.Differs && at >= 0 && len(hosts) > 0 {
			news = append(news, fmt.Sprintf(
				"restart the clients on %s: they watched %s, which was %d revisions ahead, "+
					"and miss what is written next",
				strings.Join(hosts, ", "), o.Endpoint, differ[at].RevisionGap))
			delete(m.from, o.Endpoint)
		}
	}
	m.hints = append(m.hints, news...)
	m.hints = m.hints[max(0, len(m.hints)-mostHosts):]
	return news
}

// watchMoved tells the log which clients are to be restarted, until ctx ends.
func (s *server) watchMoved(ctx context.Context) {
	tick := time.NewTicker(5 * time.Second) // most of those on one endpoint are named together
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		for _, text := range s.moved.restart(s.members.Choice().Off, s.records.Now(time.Now()).Members) {
			s.log.Error(text)
		}
	}
}

// aboutClients says in words which endpoints they do not get, since when and why, and who of them has to be restarted.
func (s *server) aboutClients() (lines []string) {
	if s.proxy == nil {
		return nil
	}
	for _, o := range s.members.Choice().Off {
		what := "gets clients where no other endpoint can be reached"
		switch {
		case o.Reason >= choice.Loop:
			what = "gets no clients"
		case o.Leaves:
			what = "is left by its clients"
		}
		since := o.Since.UTC().Format(time.RFC3339)
		lines = append(lines, fmt.Sprintf("%s %s, since %s: it %s", o.Endpoint, what, since, o.Reason.Text()))
	}
	s.moved.mu.Lock()
	defer s.moved.mu.Unlock()
	return append(lines, s.moved.hints...)
}
