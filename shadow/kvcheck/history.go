package kvcheck

import (
	"bytes"
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
)

// LinearizableRevision returns the revision of m in a linearizable read, and
// the connection epoch of the response. The revision is 0 if the read fails.
// The read may have to wait for a leader, so its latency causes no backoff.
func (c *Checker) LinearizableRevision(ctx context.Context, m *cluster.Member) cluster.EpochRevision {
	var result cluster.EpochRevision
	c.admitAndSend(ctx, m, nil, false, func(ctx context.Context) ReadStatus {
		resp := m.LinearizableRevision(ctx)
		status := classifyResponse(resp)
		if status == OK {
			result = cluster.EpochRevision{Epoch: resp.Epoch, Revision: resp.Body.GetHeader().GetRevision()}
		}
		return status
	})
	return result
}

// A KeyChange identifies a key that was written or deleted at a revision.
type KeyChange struct {
	Key        []byte
	Revision   int64
	IsDeletion bool
}

// ChangeAt returns a change that m has applied at the given recent revision.
// Callers use it to decide what to read. It is not evidence of anything. etcd
// delivers past events only every 100 ms, so the latency causes no backoff.
//
// The key is not known in advance, so the request is refused only while the
// quarantine suspends all reads, and a lost connection quarantines nothing.
func (c *Checker) ChangeAt(ctx context.Context, m *cluster.Member, revision int64) (change KeyChange, found bool) {
	if c.Quarantine.IsSuspended() {
		return KeyChange{}, false
	}
	c.admitAndSend(ctx, m, nil, false, func(ctx context.Context) ReadStatus {
		resp := m.EventsFrom(ctx, revision)
		status := classifyResponse(resp)
		c.chargeResponseBytes(m, status, resp.Bytes)
		if events := resp.Body.GetEvents(); status == OK && len(events) > 0 {
			event := events[0]
			change = KeyChange{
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
