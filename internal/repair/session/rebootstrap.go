package session

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// findRebootstrapped returns the etcd processes at the addresses of unreachable
// members that have lost their data and bootstrapped a single-member cluster.
// A cluster with several members at such an address is unrelated and is
// ignored.
//
// If such a process still has data of this cluster, it was restored or reset on
// purpose and may be the process that should survive. The method then returns an
// error, because only the operator can decide that.
func (o *Options) findRebootstrapped(
	ctx context.Context, c *etcdclient.Cluster, state repair.ClusterState,
) ([]repair.Member, error) {
	// The timeout matters for addresses that drop packets instead of refusing
	// the connection.
	const timeout = 5 * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var (
		probedURLs []string
		group      errgroup.Group

		mu    sync.Mutex // guards found
		found []repair.Member
	)
	for _, m := range slices.Concat(state.Members, state.Progress.KnownMembers) {
		if m.ClientURL == "" || slices.Contains(probedURLs, m.ClientURL) {
			continue
		}
		isReachableAtSameURL := func(other repair.Member) bool { return other.PeerURL == m.PeerURL && other.Reachable }
		if slices.ContainsFunc(state.Members, isReachableAtSameURL) {
			continue
		}
		probedURLs = append(probedURLs, m.ClientURL)

		group.Go(func() error {
			soleMember, sharesData := o.probeSingleMemberCluster(ctx, c, m.ClientURL)
			if soleMember == nil || strings.Join(soleMember.GetPeerURLs(), ",") != m.PeerURL {
				return nil
			}
			if sharesData {
				return fmt.Errorf("%s has this cluster's data but runs as a separate single-member cluster, as it "+
					"would after being restored or reset on its own; decide which of the two clusters to keep, "+
					`as described in "parallax runbook foreign-cluster"`, m.ClientURL)
			}
			m.ID = quorum.MemberID(soleMember.GetID())
			m.Name = soleMember.GetName()
			mu.Lock()
			defer mu.Unlock()
			found = append(found, m)
			return nil
		})
	}
	err := group.Wait()
	return found, err
}

// probeSingleMemberCluster returns the member at url if it is the only member
// of its cluster. It returns nil otherwise, or if the keys of either cluster
// cannot be read. sharesData is true if the member has a write in common with
// the diagnosed cluster, which shows that it was not wiped.
func (o *Options) probeSingleMemberCluster(
	ctx context.Context, diagnosed *etcdclient.Cluster, url string,
) (soleMember *pb.Member, sharesData bool) {
	e, err := endpoint.Parse(endpoint.Server, url)
	if err != nil {
		return nil, false
	}
	probed := o.TryConnect(ctx, e)
	if probed == nil {
		return nil, false
	}
	defer probed.Close()
	members := probed.View().MemberList()
	if len(members) != 1 {
		return nil, false
	}

	probedKVs, probedOK := readFirstKeys(ctx, probed)
	diagnosedKVs, diagnosedOK := readFirstKeys(ctx, diagnosed)
	if !probedOK || !diagnosedOK {
		return nil, false
	}
	for _, a := range probedKVs {
		for _, b := range diagnosedKVs {
			if a.ModRevision == b.ModRevision && bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) {
				return members[0], true
			}
		}
	}
	return members[0], false
}

// readFirstKeys returns the first few keys of the cluster from the first member
// that can be read. ok is false if none can.
func readFirstKeys(ctx context.Context, c *etcdclient.Cluster) (kvs []kvcheck.KV, ok bool) {
	const maxKeys = 10
	for _, m := range c.View().Members {
		probe := m.LastProbe()
		if !probe.Reachable {
			continue
		}
		revision := probe.Status.GetHeader().GetRevision()
		if revision == 1 { // Nothing has ever been written.
			return nil, true
		}
		allKeys := kvcheck.Range{Key: []byte{0}, End: []byte{0}, Revision: revision}
		checker := scrub.NewChecker(0, c.Breaker)
		resp := checker.ReadPage(ctx, m, allKeys, kvcheck.Options{Limit: maxKeys, IgnoreBackoff: true})
		if resp.Status == kvcheck.OK {
			return resp.KVs, true
		}
	}
	return nil, false
}
