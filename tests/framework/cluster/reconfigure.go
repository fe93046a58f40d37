package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Add adds a new voter or learner, starts it, and waits until the cluster is
// ready. The new member runs the same etcd version as the first member. Its
// endpoint is not added to [Cluster.Client].
func (c *Cluster) Add(ctx context.Context, learner bool) (*Member, error) {
	m, err := c.newMember(c.Members[0].Version)
	if err != nil {
		return nil, err
	}
	if err := c.addToMembership(ctx, m, learner); err != nil {
		return nil, errors.Join(err, m.close())
	}
	c.Members = append(c.Members, m)
	return m, m.Start(ctx)
}

// Provision appends a stopped member with new URLs to c.Members, without telling etcd about it.
// Before starting the member, the caller must add it to etcd's member list and put
// --initial-cluster in [Member.Flags].
func (c *Cluster) Provision() (*Member, error) {
	m, err := c.newMember(c.Members[0].Version)
	if err != nil {
		return nil, err
	}
	m.initialClusterState = "existing"
	c.Members = append(c.Members, m)
	return m, nil
}

// Replace removes m from the cluster, deletes its data, and adds it back at the
// same URLs as a voter or learner with a new member ID. It waits until the
// cluster is ready.
func (c *Cluster) Replace(ctx context.Context, m *Member, learner bool) error {
	if err := c.removeFromMembership(ctx, m); err != nil {
		return err
	}
	if err := errors.Join(m.Kill(), os.RemoveAll(m.DataDir)); err != nil {
		return err
	}

	m.ID = 0
	if err := c.addToMembership(ctx, m, learner); err != nil {
		return err
	}
	return m.Start(ctx)
}

// Promote promotes a learner to a voter, retrying until it has caught up.
func (c *Cluster) Promote(ctx context.Context, m *Member) error {
	return c.poll(ctx, "the promotion of "+m.Name, func(ctx context.Context) error {
		_, err := c.client.MemberPromote(ctx, m.ID)
		return ignoreAlreadyApplied(err, rpctypes.ErrMemberNotLearner)
	})
}

// Remove removes m from the cluster, kills its process and deletes its data.
func (c *Cluster) Remove(ctx context.Context, m *Member) error {
	if err := c.removeFromMembership(ctx, m); err != nil {
		return err
	}
	if err := m.close(); err != nil {
		return err
	}
	c.Members = slices.DeleteFunc(c.Members, func(other *Member) bool { return other == m })
	return os.RemoveAll(m.DataDir)
}

// addToMembership calls MemberAdd for m, and configures m to join the existing
// cluster at its next start.
func (c *Cluster) addToMembership(ctx context.Context, m *Member, learner bool) error {
	memberAdd := c.client.MemberAdd
	if learner {
		memberAdd = c.client.MemberAddAsLearner
	}
	// etcd rejects a new voter until the existing members have been connected
	// for five seconds, so this takes a while if the cluster has only just
	// started.
	err := c.poll(ctx, "the addition of "+m.Name, func(ctx context.Context) error {
		_, err := memberAdd(ctx, []string{m.PeerURL})
		return ignoreAlreadyApplied(err, rpctypes.ErrPeerURLExist)
	})
	if err != nil {
		return err
	}

	if err := c.waitUntilListed(ctx, m); err != nil {
		return err
	}

	peers := []string{m.Name + "=" + m.PeerURL}
	for _, other := range c.OtherMembers(m) {
		peers = append(peers, other.Name+"="+other.PeerURL)
	}
	m.initialCluster = strings.Join(peers, ",")
	m.initialClusterState = "existing"
	return nil
}

// waitUntilListed waits until the active voters have applied the addition of m. A new member
// fetches the member list from the first peer that responds, and exits if it is not in that list.
func (c *Cluster) waitUntilListed(ctx context.Context, m *Member) error {
	// A single member applies the addition before it responds, so there is nothing
	// to wait for. If m is a voter, the wait would also fail with authentication,
	// because there is no quorum for a login until m starts.
	if len(c.OtherMembers(m)) == 1 {
		return nil
	}

	// The entry of a member that has never started has no name.
	isNewEntry := func(entry *etcdserverpb.Member) bool {
		return entry.Name == "" && slices.Contains(entry.PeerURLs, m.PeerURL)
	}
	return c.poll(ctx, "all voters to list "+m.Name, func(ctx context.Context) error {
		for _, other := range c.OtherMembers(m) {
			if !other.isActive() {
				continue
			}
			if status, err := other.Status(ctx); err == nil && status.IsLearner {
				continue // a learner refuses MemberList
			}
			resp, err := other.client.MemberList(ctx, clientv3.WithSerializable())
			if err != nil {
				return fmt.Errorf("%s: %w", other.Name, err)
			}
			if !slices.ContainsFunc(resp.Members, isNewEntry) {
				return fmt.Errorf("%s does not list it", other.Name)
			}
		}
		return nil
	})
}

// removeFromMembership calls MemberRemove for m, retrying until it succeeds.
func (c *Cluster) removeFromMembership(ctx context.Context, m *Member) error {
	// c.client knows only the initial members. If m is the last of them and exits before it
	// responds, a retry through that client would reach nobody.
	client, err := c.connect(c.Endpoints()...)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()

	return c.poll(ctx, "the removal of "+m.Name, func(ctx context.Context) error {
		_, err := client.MemberRemove(ctx, m.ID)
		return ignoreAlreadyApplied(err, rpctypes.ErrMemberNotFound)
	})
}

// ignoreAlreadyApplied returns nil if err matches alreadyApplied, and err
// otherwise. A retried membership change fails with such an error if an earlier
// attempt succeeded but its response was lost.
func ignoreAlreadyApplied(err, alreadyApplied error) error {
	if errors.Is(err, alreadyApplied) {
		return nil
	}
	return err
}
