package load

import (
	"context"
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// catchUpTimeout is how long the caches get to converge after the final write, before their wrong
// entries count as stale.
const catchUpTimeout = 5 * time.Second

// lastKey, appended to the prefix, is the key that Finish writes to mark the end of the load.
const lastKey = "end"

// Harm summarizes what went wrong for the clients of a [Conditional] load.
type Harm struct {
	Writes     int // acknowledged writes, not counting failed comparisons
	LostWrites int // acknowledged writes that the reference never applied
	// LostWriteTimes has the time from the request to the response of each lost write.
	LostWriteTimes []cluster.Period

	Reads      int // successful lists, not counting cache reloads
	WrongReads int // lists whose keys or values differ from the reference

	FailedRequests int   // writes and reads that returned an error or timed out
	FirstError     error // the error of the first failed request, or nil

	CanceledWatches int // times that a cache had to list again
	StaleEntries    int // keys that were missing, extra or outdated at the end, in all caches

	// LongestSilence is the longest time for which a cache received nothing. It
	// is meaningful only if the load writes.
	LongestSilence time.Duration

	LostLeases int // leases that expired, or that their client gave up

	// LastServed records, by member ID, when each member last served a write or a list. Members
	// that served none are absent.
	LastServed map[uint64]Exchange
}

// An Exchange records when a member last served the load. Among all requests that the member
// answered, RequestAt is the latest start time and ResponseAt is the latest completion time. The
// two may belong to different requests.
type Exchange struct{ RequestAt, ResponseAt time.Time }

// String summarizes the harm in one line.
func (h Harm) String() string {
	text := fmt.Sprintf("%d of %d writes lost, %d of %d reads wrong, %d watches canceled, longest silence %v, "+
		"%d cache entries stale, %d leases lost, %d requests failed",
		h.LostWrites, h.Writes, h.WrongReads, h.Reads, h.CanceledWatches, h.LongestSilence.Round(time.Millisecond),
		h.StaleEntries, h.LostLeases, h.FailedRequests)
	if h.FirstError != nil {
		text += fmt.Sprintf(" (%v)", h.FirstError)
	}
	return text
}

// Finish lets the requests in progress complete, compares what the clients saw with the
// reference, and stops the load. By default, the caches get five seconds to catch up.
// The cluster must have a quorum. An error means that the measurement failed.
func (c *Conditional) Finish(ctx context.Context) (Harm, error) {
	defer c.Stop()
	// Measure the silence before stopping the writes, after which every cache goes quiet.
	var harm Harm
	for _, cache := range c.caches {
		harm.LongestSilence = max(harm.LongestSilence, cache.longestSilence())
	}
	c.traffic.Finish()

	ctx, cancel := context.WithTimeout(ctx, RequestTimeout+catchUpTimeout)
	defer cancel()
	if err := c.completeHistory(ctx); err != nil {
		return Harm{}, err
	}

	harm.LostWriteTimes = c.history.findLost(c.acknowledged)
	harm.Writes, harm.LostWrites = len(c.acknowledged), len(harm.LostWriteTimes)
	harm.Reads, harm.WrongReads = len(c.lists), c.history.countWrong(c.lists)
	harm.FailedRequests, harm.FirstError = int(c.traffic.Failed.Load()), c.traffic.Err()
	harm.LastServed = c.lastServed

	for _, l := range c.leases {
		resp, err := c.opts.Reference.TimeToLive(ctx, l.id)
		if err != nil {
			return Harm{}, fmt.Errorf("look up a lease: %w", err)
		}
		if resp.TTL < 0 || l.abandoned.Load() {
			harm.LostLeases++
		}
	}

	if c.opts.WaitForLastWrite {
		if err := wait.Until(ctx, "the caches to catch up", c.checkLastWriteCached); err != nil {
			return Harm{}, err
		}
	}
	harm.StaleEntries = c.countStaleEntries(ctx)
	for _, cache := range c.caches {
		harm.CanceledWatches += int(cache.canceledWatches.Load())
	}
	return harm, nil
}

// completeHistory writes a final key and waits until the history includes it, and therefore all
// earlier writes. The write also exposes a cache whose watch has silently stopped working, even if
// nothing else was written.
func (c *Conditional) completeHistory(ctx context.Context) error {
	var revision int64
	return wait.Until(ctx, "the history of the reference", func() error {
		if revision == 0 {
			resp, err := c.opts.Reference.Put(ctx, c.opts.Prefix+lastKey, time.Now().String())
			if err != nil {
				return err
			}
			revision = resp.Header.Revision
		}
		return c.history.checkReached(revision)
	})
}

func (c *Conditional) checkLastWriteCached() error {
	key := c.opts.Prefix + lastKey
	want := c.history.currentValues()[key]
	for i, cache := range c.caches {
		if cache.value(key) != want {
			return fmt.Errorf("cache %d has not received the last write", i)
		}
	}
	return nil
}

// countStaleEntries returns the total number of wrong entries in all caches. Unless
// WaitForLastWrite is set, it waits up to catchUpTimeout for the number to reach zero.
func (c *Conditional) countStaleEntries(ctx context.Context) int {
	const pollInterval = 50 * time.Millisecond
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	for {
		truth, stale := c.history.currentValues(), 0
		for _, cache := range c.caches {
			stale += cache.countStale(truth)
		}
		if stale == 0 || c.opts.WaitForLastWrite || ctx.Err() != nil {
			return stale
		}
		wait.Sleep(ctx, pollInterval)
	}
}
