package compare

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/guard"
	"github.com/etcd-parallax/parallax/shadow/pause"
)

const (
	// defaultReadTimeout is used if [Comparer.ReadTimeout] is zero.
	defaultReadTimeout = time.Second
	// maxRateLimitWait is the longest that a request waits for the rate limit. A
	// request that would have to wait longer fails immediately.
	maxRateLimitWait = 30 * time.Second
	// maxRequestSlotWait is the longest that a request waits for other requests
	// to the same member to finish.
	maxRequestSlotWait = 2 * time.Second
)

// A RateLimit bounds the load that a [Comparer] puts on each member.
type RateLimit struct {
	// ReadsPerSecond limits the number of RPCs, including Status requests.
	ReadsPerSecond float64
	// BytesPerSecond limits the total size of the responses.
	BytesPerSecond float64
}

// A Comparer reads key ranges from members and compares them. Create one with
// [NewComparer]. Its exported fields must not be changed after its first use.
// Its methods are safe for concurrent use.
type Comparer struct {
	// Breaker refuses reads that could cost the cluster its quorum. It may be
	// shared with other Comparers.
	Breaker *Breaker
	// Guard recovers from panics. It may be nil.
	Guard *guard.Guard
	// Pause keeps requests from being sent while it is set. It may be nil.
	Pause *pause.Switch
	// OnMismatch, if not nil, is called as soon as two members return different data for the same
	// range and revision, without waiting for confirmation. It may be called concurrently and several
	// times for one mismatch, and must not block.
	OnMismatch func()
	// ReadTimeout is the timeout for a single RPC. If zero, it is one second.
	ReadTimeout time.Duration

	rateLimit atomic.Pointer[RateLimit]
	recent    *recentRecords

	mu sync.Mutex
	// throttles holds each member's rate limiters and backoff. The map is guarded by mu.
	throttles map[quorum.MemberID]*throttle
}

// NewComparer returns a Comparer with the given per-member rate limit. Reading keys requires a
// non-nil breaker.
func NewComparer(limit RateLimit, breaker *Breaker) *Comparer {
	c := &Comparer{Breaker: breaker, recent: new(recentRecords)}
	c.SetRateLimit(limit)
	return c
}

// WithRateLimit returns a copy of c with its own rate limiters and backoffs. The two Comparers share
// their cache of recent records, so OnMismatch is also called if each of them sees only one side of
// a difference.
func (c *Comparer) WithRateLimit(limit RateLimit) *Comparer {
	other := &Comparer{
		Breaker: c.Breaker, Guard: c.Guard, Pause: c.Pause,
		OnMismatch: c.OnMismatch, ReadTimeout: c.ReadTimeout, recent: c.recent,
	}
	other.SetRateLimit(limit)
	return other
}

// RateLimit returns the current per-member rate limit.
func (c *Comparer) RateLimit() RateLimit { return *c.rateLimit.Load() }

// SetRateLimit changes the per-member rate limit, starting with the next
// request.
func (c *Comparer) SetRateLimit(limit RateLimit) { c.rateLimit.Store(&limit) }

// throttleFor returns the member's throttle, creating it if necessary, and
// applies the current rate limit to it.
func (c *Comparer) throttleFor(memberID quorum.MemberID) *throttle {
	c.mu.Lock()
	defer c.mu.Unlock()

	limit := c.RateLimit()
	byteBurst := max(1, int(limit.BytesPerSecond))
	t := c.throttles[memberID]
	if t == nil {
		t = &throttle{readLimiter: rate.NewLimiter(0, 1), byteLimiter: rate.NewLimiter(0, byteBurst)}
		if c.throttles == nil {
			c.throttles = map[quorum.MemberID]*throttle{}
		}
		c.throttles[memberID] = t
	}

	// Keep bursts small, so that the limit also roughly holds within any single
	// second.
	const burstsPerSecond = 10
	setLimit(t.readLimiter, limit.ReadsPerSecond, max(1, int(limit.ReadsPerSecond/burstsPerSecond)))
	setLimit(t.byteLimiter, limit.BytesPerSecond, byteBurst)
	return t
}

// RetainMembers discards the rate limiters and backoffs of all members whose
// IDs are not listed. A comparison that is still in progress may recreate them,
// so a long-running caller has to call it periodically.
func (c *Comparer) RetainMembers(ids []quorum.MemberID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.throttles, func(id quorum.MemberID, _ *throttle) bool { return !slices.Contains(ids, id) })
}

// ReadPage reads r from a single member, once. The response is not evidence of divergence, which
// only a confirmed comparison provides; see [Comparer.Compare].
//
// r should not be open-ended, because etcd walks its index to the end of the range regardless of
// the limit.
func (c *Comparer) ReadPage(ctx context.Context, m *cluster.Member, r Range, opts Options) Response {
	return c.readMembers(ctx, []*cluster.Member{m}, rangeRequest{Range: r, Options: opts})[0]
}

// A rangeRequest describes a read of one key range from several members.
type rangeRequest struct {
	Range
	Options
	// memberRevisions, if not nil, gives the revision at which to read each
	// member, in place of Range.Revision.
	memberRevisions cluster.RevisionsAtIndex
}

// readMembers performs one round of reads, and returns the responses in the order of members. The
// reads are sequential on purpose: if the range crashes a member, the Breaker trips and refuses the
// remaining reads.
func (c *Comparer) readMembers(ctx context.Context, members []*cluster.Member, req rangeRequest) []Response {
	responses := make([]Response, len(members))
	for _, i := range c.readOrder(members) {
		responses[i] = c.readMemberWithRecover(ctx, members[i], req)
		// Report a mismatch right away, because the remaining members may be slow.
		c.notifyIfMismatched(req, responses, responses[i])
	}
	return responses
}

// readOrder returns the indexes of members in the order in which they are read:
// by ascending ID, with slow and unreachable members last.
//
// Unless a member is slow, the order is the same for all ranges and in all
// processes. Concurrent reads of keys that crash etcd then reach the same
// member first, and so crash only that member. See [Breaker].
func (c *Comparer) readOrder(members []*cluster.Member) []int {
	var responsive, slow []int
	for i, m := range members {
		if m.Liveness() >= cluster.Responding && c.Cooldown(m) == 0 {
			responsive = append(responsive, i)
		} else {
			slow = append(slow, i)
		}
	}
	byID := func(a, b int) int { return cmp.Compare(members[a].ID, members[b].ID) }
	slices.SortFunc(responsive, byID)
	slices.SortFunc(slow, byID)
	return append(responsive, slow...)
}

// readMemberWithRecover is like readMember, but turns a panic into a response
// with the status ServerError.
func (c *Comparer) readMemberWithRecover(ctx context.Context, m *cluster.Member, req rangeRequest) Response {
	resp := Response{MemberID: m.ID, Status: ServerError}
	c.Guard.RunWithRecover(func() { resp = c.readMember(ctx, m, req) })
	return resp
}

// notifyIfMismatched calls c.OnMismatch if the responses received so far differ from each other, or
// if latest, the newest response, contradicts an earlier read of the same key and revision.
func (c *Comparer) notifyIfMismatched(req rangeRequest, responses []Response, latest Response) {
	if c.OnMismatch == nil || latest.Status != OK {
		return
	}

	// The cache holds only complete records of single keys that were read at req.Revision.
	isOneRecord := len(req.End) == 0 && !req.KeysOnly && req.memberRevisions == nil
	differsFromRecent := isOneRecord && c.recent.swap(req.Range, findKV(latest.KVs, req.Key))

	// successful is a copy, so truncating it leaves the caller's responses intact.
	successful := SuccessfulResponses(responses)
	truncateToShortest(req.Range, successful)
	if differsFromRecent || HasMismatch(successful) {
		c.OnMismatch()
	}
}

// readMember sends one Range request to m, subject to the rate limit and the
// breaker, and validates the response.
func (c *Comparer) readMember(ctx context.Context, m *cluster.Member, req rangeRequest) Response {
	resp := Response{MemberID: m.ID, Conn: m.Conn()}
	atIndex := req.memberRevisions[m.ID]
	if atIndex.Revision > 0 {
		req.Revision = atIndex.Revision
	}
	req.Limit = cmp.Or(req.Limit, defaultLimit)
	if len(req.End) == 0 {
		// A single key needs no limit.
		req.Limit = 0
	}

	policy := sendPolicy{readsKeys: true, sampledAt: req.SampledAt, ignoreBackoff: req.IgnoreBackoff}
	if req.IsDisputed {
		policy.disputed = &req.Range
	}
	resp.Status = c.throttleAndSend(ctx, m, policy, func(ctx context.Context) ReadStatus {
		read := m.PinnedRange
		if req.KeysOnly {
			read = m.PinnedRangeKeysOnly
		}
		raw := read(ctx, req.Key, req.End, req.Revision, req.Limit)
		status := classifyResponse(raw)
		resp.Bytes = c.chargeByteRateLimit(m, status, raw.Bytes)

		if raw.ConnLost {
			// Only a single key becomes a suspect. The range of a scan page can extend far beyond the
			// keys that were read, and covers all keys in a small database, so backing off from it could
			// switch verification off altogether.
			var suspects []Range
			if len(req.End) == 0 {
				suspects = []Range{req.Range}
			}
			c.Breaker.recordBrokenRead(m, raw.Conn, req.Range, suspects)
		}
		// The member may have reconnected while the request was waiting to be sent.
		resp.Conn = raw.Conn

		switch {
		case status != OK:
			return status
		case !isValidResponse(raw.Body, req.Range, req.Limit):
			return InvalidResponse
		case atIndex.Revision > 0 && atIndex.Conn != raw.Conn:
			// The revision was observed on another connection, and may not hold for the process that has
			// responded.
			return ConnChanged
		}
		resp.setRecords(raw.Body, req.Range)
		return OK
	})

	if req.KeysOnly {
		// Only some etcd versions include the lease in a keys-only response
		// (etcd issue 22209).
		for i := range resp.KVs {
			resp.KVs[i].Lease = 0
		}
	}
	return resp
}

// chargeByteRateLimit counts a response of the given size toward m's byte limit,
// and returns the number of bytes that it counted.
func (c *Comparer) chargeByteRateLimit(m *cluster.Member, status ReadStatus, bytes int) (chargedBytes int) {
	if status == ResourceExhausted {
		// The number of bytes received is unknown, so assume the maximum.
		bytes = cluster.MaxResponseBytes
	}
	c.throttleFor(m.ID).chargeBytes(bytes)
	return bytes
}

// A sendPolicy determines under which conditions a request is refused.
type sendPolicy struct {
	// readsKeys makes the request subject to the [Breaker].
	readsKeys     bool
	sampledAt     time.Time // see Options.SampledAt
	ignoreBackoff bool      // see Options.IgnoreBackoff
	disputed      *Range    // the range to read if Options.IsDisputed is set, and otherwise nil
}

// refusalReason returns OK if a request may be sent to a member now, and
// otherwise the reason why it may not.
func (c *Comparer) refusalReason(m *cluster.Member, t *throttle, policy sendPolicy) ReadStatus {
	if policy.readsKeys {
		if status := c.Breaker.statusFor(m, policy); status != OK {
			return status
		}
	}
	switch {
	case c.Pause.IsPaused():
		return Paused
	case !policy.ignoreBackoff && t.isBackingOff(time.Now()):
		return BackingOff
	}
	return OK
}

// throttleAndSend calls send, which sends one request to m, once the rate
// limit allows it and no other request to m is in flight. The reasons to refuse
// a request can change during the wait, so they are checked both before and
// after it. A slow request starts a backoff from m.
func (c *Comparer) throttleAndSend(ctx context.Context, m *cluster.Member, policy sendPolicy,
	send func(context.Context) ReadStatus) ReadStatus {
	t := c.throttleFor(m.ID)
	timeout := cmp.Or(c.ReadTimeout, defaultReadTimeout)
	if status := c.refusalReason(m, t, policy); status != OK {
		return status
	}
	if t.waitForRateLimit(ctx) != nil {
		return RateLimited
	}

	// The member has a single request slot, which all Comparers share.
	slotCtx, cancelSlot := context.WithTimeout(ctx, maxRequestSlotWait)
	releaseSlot, err := m.AcquireRequestSlot(slotCtx)
	cancelSlot()
	if err != nil {
		return BackingOff
	}
	defer releaseSlot()
	if status := c.refusalReason(m, t, policy); status != OK {
		return status
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	startedAt := time.Now()
	status := send(ctx)
	t.recordLatency(time.Since(startedAt), status, time.Now())
	return status
}

// CommonRevision returns the highest revision that all responding members have
// reached. It returns 0 if fewer than two members respond.
func (c *Comparer) CommonRevision(ctx context.Context, members []*cluster.Member) int64 {
	revisions := slices.DeleteFunc(c.CurrentRevisions(ctx, members, false), func(r int64) bool { return r == 0 })
	if len(revisions) < 2 {
		return 0
	}
	return slices.Min(revisions)
}

// CurrentRevisions queries the members concurrently and returns their current
// revisions, in the order of members. The revision of a member that does not
// respond is 0. ignoreBackoff has the same meaning as [Options.IgnoreBackoff].
func (c *Comparer) CurrentRevisions(ctx context.Context, members []*cluster.Member, ignoreBackoff bool) []int64 {
	revisions := make([]int64, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() {
			c.Guard.RunWithRecover(func() { revisions[i] = c.currentRevision(ctx, m, ignoreBackoff) })
		})
	}
	wg.Wait()
	return revisions
}

// currentRevision returns the current revision of m, or 0 if it is not
// available.
func (c *Comparer) currentRevision(ctx context.Context, m *cluster.Member, ignoreBackoff bool) (revision int64) {
	// A Status request reads no keys, so the Breaker does not apply. The returned status is not
	// needed, because revision stays 0 if there is no response.
	c.throttleAndSend(ctx, m, sendPolicy{ignoreBackoff: ignoreBackoff}, func(ctx context.Context) ReadStatus {
		resp := m.Status(ctx)
		reported := resp.Body.GetHeader().GetRevision()
		if resp.Err == nil && reported < 1 { // Even an empty store is at revision 1.
			return InvalidResponse
		}
		revision = reported
		return classifyResponse(resp)
	})
	return revision
}

// readAtCurrentRevisions reads a range from each member at that member's own
// current revision. It also returns the highest of those revisions.
func (c *Comparer) readAtCurrentRevisions(ctx context.Context, members []*cluster.Member,
	req rangeRequest) (responses []Response, maxRevision int64) {
	responses = make([]Response, len(members))
	revisions := c.CurrentRevisions(ctx, members, req.IgnoreBackoff)
	for _, i := range c.readOrder(members) {
		responses[i] = Response{MemberID: members[i].ID, Status: Unreachable}
		if revisions[i] >= minComparableRevision {
			req.Revision = revisions[i]
			responses[i] = c.readMemberWithRecover(ctx, members[i], req)
		}
	}

	// The extra 0 keeps slices.Max from panicking if there are no members.
	return responses, slices.Max(append(revisions, 0))
}
