package harness

import (
	"context"
	"errors"
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// StartCheckingClients starts n clients that connect to endpoint and verify
// every response. Each client has its own connection and its own key under
// prefix, which it repeatedly writes, reads back and watches.
//
// If etcd reports a timeout or a leader change, the client can no longer be
// sure of the state of its key, so it starts over with a new key.
func StartCheckingClients(t testing.TB, endpoint, prefix string, n int) *StrictClients {
	t.Helper()
	clients := NewStrictClients(t)
	ctx := clients.ctx
	for i := range n {
		c := &checkingClient{client: Connect(t, endpoint)}
		generation := 0
		switchToNewKey := func() {
			c.key = fmt.Sprintf("%s/%d/%d", prefix, i, generation)
			c.numWrites = 0
			c.events = c.client.Watch(ctx, c.key, clientv3.WithRev(1))
			generation++
		}
		switchToNewKey()

		clients.Go(func(int) error {
			err := c.writeAndVerify()
			switch {
			case ctx.Err() != nil && errors.Is(err, errWatchClosed):
				return nil // stopping the clients canceled the watch
			case clients.tolerates(err):
				switchToNewKey()
				return nil
			}
			return err
		})
	}
	return clients
}

// A checkingClient is the only writer of its key, so it can predict the result
// of every read and every watch event.
type checkingClient struct {
	client    *clientv3.Client
	key       string
	events    clientv3.WatchChan
	numWrites int64 // equals the expected version of the key
}

var errWatchClosed = errors.New("watch closed")

// writeAndVerify writes the key, and checks that a read and the next watch
// response both return exactly that write.
func (c *checkingClient) writeAndVerify() error {
	ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
	defer cancel()

	c.numWrites++
	value := fmt.Sprint("value ", c.numWrites)
	putResp, err := c.client.Put(ctx, c.key, value)
	if err != nil {
		return err
	}
	revision := putResp.Header.Revision

	getResp, err := c.client.Get(ctx, c.key)
	if err != nil {
		return err
	}
	kvs := getResp.Kvs
	if len(kvs) != 1 || string(kvs[0].Value) != value || kvs[0].ModRevision != revision ||
		kvs[0].Version != c.numWrites {
		return fmt.Errorf("put %q at revision %d, but read back %v", value, revision, kvs)
	}

	select {
	case resp, ok := <-c.events:
		if !ok || resp.Err() != nil {
			return errors.Join(errWatchClosed, resp.Err())
		}
		if len(resp.Events) != 1 || resp.Events[0].Kv.ModRevision != revision {
			return fmt.Errorf("got watch events %v, want one event at revision %d", resp.Events, revision)
		}
	case <-ctx.Done():
		return fmt.Errorf("no watch event for revision %d: %w", revision, ctx.Err())
	}
	return nil
}
