package patroni

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	leaderKey = "/service/test/leader"
	configKey = "/service/test/config"
)

// directSection connects Patroni to etcd without Parallax.
const directSection = `etcd3:
  hosts: [10.0.0.1:2379, 10.0.0.2:2379, 10.0.0.3:2379]
  protocol: https
  cacert: /etc/patroni/ca.crt
  cert: /etc/patroni/client.crt
  key: /etc/patroni/client.key
`

// A site is what the reader of the guide begins with: three etcd members with mutual TLS, and three database hosts
// whose Patroni connects to etcd directly. The first host has the primary.
type site struct {
	etcd  *cluster.Cluster
	hosts []*host

	// witness is a member that has the right data.
	witness *cluster.Member

	// firstPrimary is the result of describePrimary before any disruption.
	firstPrimary string
}

func startSite(t *testing.T) *site {
	t.Helper()
	install := findInstallation(t)
	s := &site{etcd: cluster.StartT(t, cluster.Options{TLS: true, ElectionTimeout: time.Second})}
	s.witness = s.etcd.Members[0]
	for _, name := range []string{"pg1", "pg2", "pg3"} {
		s.hosts = append(s.hosts, newHost(t, install, s.etcd.CA, name))
	}
	for i, h := range s.hosts {
		h.localize = s.localizer(i)
		h.configurePatroni(t, directSection)
	}

	s.primary().startPatroni(t)
	s.primary().waitForLog(t, "initialized a new cluster")
	s.waitForSQL(t, "CREATE TABLE writes (n serial)", "")
	for _, h := range s.replicas() {
		h.startPatroni(t)
	}
	s.waitForSQL(t, "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'", "2")
	for _, h := range s.replicas() {
		h.waitForLog(t, "no action")
	}

	var err error
	s.firstPrimary, err = s.primary().sql(t.Context(), describePrimary)
	require.NoError(t, err)
	return s
}

func (s *site) primary() *host { return s.hosts[0] }

func (s *site) replicas() []*host { return s.hosts[1:] }

// localizer adapts the guide to the host with the given index. That host takes the address 10.0.1.1, and the other
// hosts follow in ring order.
func (s *site) localizer(index int) *strings.Replacer {
	h := s.hosts[index]
	pairs := []string{
		"/etc/", h.path("etc") + "/",
		":23790", ":" + strconv.Itoa(proxyPort),
		"0.0.0.0:23794", h.ip + ":" + strconv.Itoa(metricsPort),
	}
	for i, m := range s.etcd.Members {
		pairs = append(pairs, fmt.Sprintf("10.0.0.%d:2379", i+1), strings.TrimPrefix(m.ClientURL, "https://"))
	}
	for i := range s.hosts {
		pairs = append(pairs, fmt.Sprintf("10.0.1.%d", i+1), s.hosts[(index+i)%len(s.hosts)].ip)
	}
	return strings.NewReplacer(pairs...)
}

// waitForSQL runs statements on the primary until they return want.
func (s *site) waitForSQL(t *testing.T, statements, want string) {
	t.Helper()
	harness.Eventually(t, fmt.Sprintf("%q to return %q", statements, want), slowly(t, func() bool {
		got, err := s.primary().sql(t.Context(), statements)
		return err == nil && got == want
	}))
}

// describePrimary selects the timeline and the start time of the server. A demotion restarts PostgreSQL, so it would
// show even if it began and ended between two polls.
const describePrimary = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), pg_postmaster_start_time()"

// checkRoles returns an error unless the first primary accepts a write, on the same timeline and without having
// restarted, and both other servers are replicas.
func (s *site) checkRoles(ctx context.Context) error {
	got, err := s.primary().sql(ctx, "INSERT INTO writes DEFAULT VALUES; "+describePrimary)
	if err != nil {
		return err
	}
	if got != s.firstPrimary {
		return fmt.Errorf("the primary's timeline and start time have changed from %s to %s", s.firstPrimary, got)
	}
	for _, h := range s.replicas() {
		if got, err := h.sql(ctx, "SELECT pg_is_in_recovery()"); err != nil || got != "t" {
			return errors.Join(fmt.Errorf("%s is no longer a replica", h.name), err)
		}
	}
	return nil
}

// assertKeepsRoles calls checkRoles about once a second while disrupt runs, and once more afterward.
func (s *site) assertKeepsRoles(t *testing.T, disrupt func()) {
	t.Helper()
	application := harness.NewStrictClients(t)
	numWrites := 0
	application.Go(func(int) error {
		defer wait.Sleep(t.Context(), time.Second)
		numWrites++
		return s.checkRoles(t.Context())
	})
	defer func() {
		application.Stop(t)
		t.Logf("the application tried %d writes", numWrites)
	}()
	disrupt()
	require.NoError(t, s.checkRoles(t.Context()))
}

// read returns a key of the witness, or nil if the key does not exist. It repeats a read that fails, as during an
// election on a busy machine.
func (s *site) read(t *testing.T, key string) (kv *mvccpb.KeyValue) {
	t.Helper()
	harness.Eventually(t, "a read of "+key, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		resp, err := s.witness.Client().Get(ctx, key)
		if err == nil && len(resp.Kvs) > 0 {
			kv = resp.Kvs[0]
		}
		return err == nil
	})
	return kv
}

// assertKeepsLock is like assertKeepsRoles, but also requires that the primary goes on renewing the lease of its
// leader key, so failsafe mode cannot make it pass. After disrupt, it waits for two renewals: the first may have been
// under way already.
func (s *site) assertKeepsLock(t *testing.T, disrupt func()) {
	t.Helper()
	before := s.read(t, leaderKey)
	require.NotNil(t, before, "there is no leader key")
	s.assertKeepsRoles(t, func() {
		disrupt()
		numRenewals, lastTTL, lowestTTL := 0, s.remainingTTL(t, before), int64(0)
		harness.Eventually(t, "two renewals of the leader's lease", slowly(t, func() bool {
			ttl := s.remainingTTL(t, before)
			if ttl > lastTTL {
				numRenewals++
			}
			if lastTTL = ttl; lowestTTL == 0 || ttl < lowestTTL {
				lowestTTL = ttl
			}
			return numRenewals == 2
		}))
		t.Logf("the leader's lease always had at least %d s left", lowestTTL)
	})
	after := s.read(t, leaderKey)
	require.NotNil(t, after, "there is no leader key")
	require.Equal(t, s.primary().name, string(after.Value))
	require.Equal(t, before.ModRevision, after.ModRevision, "the leader key was written again")
}

// remainingTTL returns the seconds until the lease of kv expires. It fails the test if the lease has expired.
func (s *site) remainingTTL(t *testing.T, kv *mvccpb.KeyValue) (ttl int64) {
	t.Helper()
	harness.Eventually(t, "the time to live of the leader's lease", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		resp, err := s.witness.Client().TimeToLive(ctx, clientv3.LeaseID(kv.Lease))
		if err == nil {
			ttl = resp.TTL
		}
		return err == nil
	})
	require.Positive(t, ttl, "the leader's lease has expired")
	return ttl
}
