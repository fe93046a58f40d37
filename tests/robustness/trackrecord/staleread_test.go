package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	staleReadKey = "/20418"

	// staleReadAttemptTimeout limits an attempt that cannot proceed, for
	// example because of an unexpected election.
	staleReadAttemptTimeout = 15 * time.Second

	// staleReadWait is how long the old leader is given to respond before its
	// links are restored. A member that has the fix does not respond until then.
	staleReadWait = time.Second
)

// lengthenElectionTimeoutOfFirstMember makes m1 continue as the leader for a
// long time after it has lost contact with its peers, as a paused process does.
// Unlike a paused process, it receives requests in a predictable order.
func lengthenElectionTimeoutOfFirstMember(m *cluster.Member) error {
	if m.Name == "m1" {
		m.Flags = append(m.Flags, "--election-timeout=20000")
	}
	return nil
}

// reproduce20418 makes a deposed leader respond to a linearizable read with an
// overwritten value.
//
// A follower repeats a ReadIndex request with the same ID after 500 ms. If the
// leader receives the repetition late, it accepts the follower's acknowledgement
// of the first request as proof that it is still the leader, and completes all
// reads that it has queued in the meantime.
func reproduce20418(ctx context.Context, t *trial) (string, error) {
	// An attempt fails if one of Parallax's own linearizable requests reaches
	// the old leader first, because a member has only one pending ReadIndex.
	const maxAttempts = 40
	var lastErr error
	numCompleted := 0
	for range maxAttempts {
		wait.Sleep(ctx, rand.N(time.Second)) // do not fall into step with the probes
		anomaly, err := attemptStaleRead(ctx, t)
		if err != nil {
			lastErr = err
			continue
		}
		numCompleted++
		if anomaly != "" || (t.isControl && numCompleted == numControlAttempts) {
			return anomaly, nil
		}
	}
	return "", lastErr
}

func attemptStaleRead(ctx context.Context, t *trial) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, staleReadAttemptTimeout)
	defer cancel()
	leader, follower, writer := t.Cluster.Members[0], t.Cluster.Members[1], t.Cluster.Members[2]
	if err := errors.Join(t.Cluster.WaitReady(ctx), t.Cluster.MoveLeader(ctx, leader)); err != nil {
		return "", err
	}
	readClient, err := t.connectThroughProxy(ctx, leader)
	if err != nil {
		return "", err
	}
	defer closeClient(readClient)
	writeClient, err := t.connectThroughProxy(ctx, writer)
	if err != nil {
		return "", err
	}
	defer closeClient(writeClient)
	oldPut, err := readClient.Put(ctx, staleReadKey, "old")
	if err != nil {
		return "", err
	}
	oldTerm := oldPut.Header.RaftTerm

	defer t.peers.setLinksOf(t.Cluster, leader, linkUp)
	if err := delayRepeatedReadIndex(ctx, t.peers.link(follower, leader), follower); err != nil {
		return "", fmt.Errorf("delay a repeated ReadIndex request: %w", err)
	}
	t.peers.setLinksOf(t.Cluster, leader, linkDelayed)
	if err := waitForNewLeader(ctx, writer, leader); err != nil {
		return "", fmt.Errorf("wait for a new leader: %w", err)
	}
	newPut, err := writeClient.Put(ctx, staleReadKey, "new")
	if err != nil {
		return "", err
	}

	var resp *clientv3.GetResponse
	readErr := make(chan error, 1)
	go func() {
		var err error
		resp, err = readClient.Get(ctx, staleReadKey)
		readErr <- err
	}()
	confirmsRead := func(m raftMessage) bool { return m.messageType == msgHeartbeat && m.hasContext }
	if err := t.peers.link(leader, follower).waitForDelayed(ctx, 1, confirmsRead); err != nil {
		return "", fmt.Errorf("wait for the old leader to start a read: %w", err)
	}
	t.peers.link(follower, leader).deliverWhile(func(m raftMessage) bool { return m.term <= oldTerm })

	restoreLinks := time.AfterFunc(staleReadWait, func() { t.peers.setLinksOf(t.Cluster, leader, linkUp) })
	defer restoreLinks.Stop()
	if err := <-readErr; err != nil {
		return "", err
	}
	if string(resp.Kvs[0].Value) == "new" {
		return "", nil
	}
	return fmt.Sprintf("the value of revision %d, after a put at revision %d was acknowledged",
		resp.Kvs[0].ModRevision, newPut.Header.Revision), nil
}

// delayRepeatedReadIndex performs a linearizable read on follower, whose link
// to the leader is toLeader. When it returns, that link is delayed, and contains
// a repeated ReadIndex request followed by the acknowledgement of the first one.
func delayRepeatedReadIndex(ctx context.Context, toLeader *peerLink, follower *cluster.Member) error {
	toLeader.setState(linkDelayed)
	readErr := make(chan error, 1)
	go func() {
		_, err := follower.Client().Get(ctx, staleReadKey)
		readErr <- err
	}()
	isReadIndex := func(m raftMessage) bool { return m.messageType == msgReadIndex }
	if err := toLeader.waitForDelayed(ctx, 2, isReadIndex); err != nil {
		return err
	}

	numRequests := 0
	toLeader.deliverWhile(func(m raftMessage) bool {
		if isReadIndex(m) {
			numRequests++
		}
		return numRequests < 2
	})
	return <-readErr
}

// waitForNewLeader waits until m reports a leader other than oldLeader.
func waitForNewLeader(ctx context.Context, m, oldLeader *cluster.Member) error {
	return poll(ctx, func() (bool, error) {
		status, err := m.Status(ctx)
		return status.GetLeader() != 0 && status.GetLeader() != oldLeader.ID, err
	})
}

// connectThroughProxy returns a client whose connection Parallax relays to m.
// The caller must close it.
func (t *trial) connectThroughProxy(ctx context.Context, m *cluster.Member) (*clientv3.Client, error) {
	// The other connections stay open until the end, so that Parallax balances
	// the next one to a different member.
	var otherClients []*clientv3.Client
	defer func() {
		for _, c := range otherClients {
			closeClient(c)
		}
	}()
	for range 50 {
		c, err := cluster.Connect([]string{t.Parallax.ClientURL}, nil)
		if err != nil {
			return nil, err
		}
		resp, err := c.Get(ctx, staleReadKey, clientv3.WithSerializable())
		if err == nil && resp.Header.MemberId == m.ID {
			return c, nil
		}
		otherClients = append(otherClients, c)
		wait.Sleep(ctx, 50*time.Millisecond)
	}
	return nil, fmt.Errorf("no connection through Parallax reached %s", m.Name)
}
