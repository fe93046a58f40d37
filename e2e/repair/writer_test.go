package repair

import (
	"context"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/harness"
)

const (
	writeTimeout = 2 * time.Second

	numSharedKeys = 3
	// updatesPerOwnKey is how often a writer updates a key of its own before it
	// creates the next one.
	updatesPerOwnKey = 4
)

// A write is an update that a member has acknowledged. No two writes have the
// same value.
type write struct {
	key, value string
	// memberID is the ID in the response. It distinguishes a replaced member
	// from its successor on the same host.
	memberID uint64
}

// writers is a set of clients, one for each member, that update keys the way
// kube-apiserver does: they read the key from their member, and then write it
// in a transaction that requires an unchanged mod_revision. Once a member's
// revisions differ, such a transaction can succeed on that member alone.
type writers struct {
	cancel context.CancelFunc
	group  sync.WaitGroup

	mu           sync.Mutex
	acknowledged []write // for each member, in the order of acknowledgment
	numFailed    int
}

// start starts a client for each member. They alternate between keys that they
// share and keys of their own, all under prefix, and pause for
// interval after each update.
func (w *writers) start(ctx context.Context, members []*cluster.Member, prefix string, interval time.Duration) {
	ctx, w.cancel = context.WithCancel(ctx)
	for _, m := range members {
		client := m.Client()
		w.group.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("%sshared-%d", prefix, n/2%numSharedKeys)
				if n%2 == 1 {
					key = fmt.Sprintf("%s%s-%05d", prefix, m.Name, n/2/updatesPerOwnKey)
				}
				if err := w.update(ctx, client, key, fmt.Sprint(m.Name, "-", n)); err != nil && ctx.Err() == nil {
					w.mu.Lock()
					w.numFailed++
					w.mu.Unlock()
				}
				harness.Sleep(ctx, interval)
			}
		})
	}
}

// update performs one compare-and-swap, and records it if it succeeds. A failed
// comparison is not an error.
func (w *writers) update(ctx context.Context, client *clientv3.Client, key, value string) error {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	current, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	var revision int64
	if len(current.Kvs) > 0 {
		revision = current.Kvs[0].ModRevision
	}
	resp, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
		Then(clientv3.OpPut(key, value)).
		Commit()
	if err == nil && resp.Succeeded {
		w.record(write{key: key, value: value, memberID: resp.Header.MemberId})
	}
	return err
}

func (w *writers) record(acknowledged write) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.acknowledged = append(w.acknowledged, acknowledged)
}

// stop stops the clients and waits for them. Afterwards, the fields may be read
// without the lock.
func (w *writers) stop() {
	if w.cancel != nil {
		w.cancel()
	}
	w.group.Wait()
}
