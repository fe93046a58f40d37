package kvcheck

import (
	"bytes"
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
)

// LinearizableRevision returns the revision of m in a linearizable read, and
// the connection epoch, which identifies the connection on which m responded.
// The revision is 0 if the read fails. The read may have to wait for a leader,
// so a slow response does not make the Checker back off from m.
func (c *Checker) LinearizableRevision(
	ctx context.Context, m *cluster.Member,
) (revAndConnEpoch cluster.EpochRevision) {
	c.throttleAndSend(ctx, m, sendPolicy{}, func(ctx context.Context) ReadStatus {
		resp := m.LinearizableRevision(ctx)
		status := classifyResponse(resp)
		if status == OK {
			revAndConnEpoch = cluster.EpochRevision{Epoch: resp.Epoch, Revision: resp.Body.GetHeader().GetRevision()}
		}
		return status
	})
	return revAndConnEpoch
}

// A KeyHistoryEvent identifies a key that was written or deleted at a revision.
type KeyHistoryEvent struct {
	Key        []byte
	Revision   int64
	IsDeletion bool
}

// KeyChangedAtRevision returns a key that m wrote or deleted at the given
// recent revision, which it learns by briefly watching all keys from that
// revision. Callers use the result only to decide which key to read, not as
// evidence of the member's data. etcd delivers past events only every 100 ms,
// so a slow response does not make the Checker back off from m.
func (c *Checker) KeyChangedAtRevision(
	ctx context.Context, m *cluster.Member, revision int64,
) (change KeyHistoryEvent, found bool) {
	c.throttleAndSend(ctx, m, sendPolicy{readsKeys: true}, func(ctx context.Context) ReadStatus {
		resp := m.EventsFrom(ctx, revision)
		status := classifyResponse(resp)
		c.chargeByteRateLimit(m, status, resp.Bytes)
		if resp.ConnLost {
			c.Breaker.trip(m, Range{Key: []byte{0}, End: []byte{0}, Revision: revision})
		}
		if events := resp.Body.GetEvents(); status == OK && len(events) > 0 {
			event := events[0]
			change = KeyHistoryEvent{
				Key:        bytes.Clone(event.GetKv().GetKey()),
				Revision:   revision,
				IsDeletion: event.GetType() == mvccpb.Event_DELETE,
			}
			found = len(change.Key) > 0 && event.GetKv().GetModRevision() == revision
		}
		return status
	})
	return change, found
}
