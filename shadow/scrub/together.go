package scrub

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/member"
)

// attempts at a page that is not answered alike, before it is passed as a gap.
const attempts = 5

// together asks members for a row at once, compares it key by key, and tells what differs: by the rule PIN, with its
// two rounds. Only this accuses anybody. apart: each member is asked at its own revision.
//
// GUARANTEE G5: whatever the answers, a page is compared, or stays owed, or is said to be a gap.
func (r *run) together(ctx context.Context, c *column, t task, apart bool) {
	var members []*member.Member
	page, o := t.Range, compare.Options{Insist: true}
	r.locked(func() { members, o.Limit = r.partners(c), r.limit(t) })
	found, limit := outcome{}, o.Limit
	for tries := 0; page.Key != nil && before(page.Key, closed(t.End)); {
		if len(members) < r.fewest() {
			r.locked(func() { c.backoff = later(c.backoff, time.Now().Add(time.Second)) })
			return
		}
		asked := time.Now()
		res := r.ask(ctx, members, page, o, apart)
		if ctx.Err() != nil { // answers were cut short by our own stop
			return
		}
		if compare.Has(res.Answers, compare.Exhausted) && !o.KeysOnly {
			o = smaller(o)
			continue
		}
		unsure := res.Outcome == compare.Inconclusive && compare.Suspects(res.Answers) || len(res.Answers) == 0
		compacted := !apart && compare.Has(res.Answers, compare.Compacted)
		silent := r.silent(c, members, res, asked)
		if len(silent) == 0 && (!unsure || tries >= attempts) {
			r.tell(res, asked)
			found.add(res)
			page.Key, tries = res.Range.Next(), 0
			r.locked(func() { o.Limit, o.KeysOnly = r.bounded(4*o.Limit), false })
			continue
		}
		if !r.once && res.Outcome == compare.Divergent { // it does not wait for those who were silent
			r.tell(res, asked)
		}
		if !r.once && (!compacted || tries >= attempts) {
			if slices.Contains(silent, c.id) { // it would have all others read again and again
				r.locked(func() {
					c.backoff = time.Now().Add(12 * backoff(c.failures))
					t.postpone(c.id)
				})
				return
			}
			members = slices.DeleteFunc(members, func(m *member.Member) bool { return slices.Contains(silent, m.ID) })
		}
		sleep(ctx, backoff(tries))
		tries++
		r.locked(func() {
			if o.Limit, o.KeysOnly = limit, false; r.once {
				members = r.partners(c)
			}
			if revision, _ := r.newest(); compacted && revision > 0 {
				page.Revision = revision
			}
		})
	}
	r.locked(func() {
		for _, m := range members {
			if c := r.columns[m.ID]; c != nil && (r.once || found.epochs[m.ID] == c.epoch) {
				c.succeeded()
				found.members = append(found.members, m.ID)
			}
		}
		r.table.fillTogether(t, found)
	})
}

// partners are asked together with a member. For [Scrub.Once] these are all that are not left out, so that each key is
// told once, with all its sides. Otherwise quick members do not wait for slow ones, which owe the row then.
func (r *run) partners(c *column) []*member.Member {
	var quick, all []*member.Member
	for _, other := range r.inOrder() {
		if other.member == nil || other.leftOut || !r.once && other != c && !other.reachable() {
			continue
		}
		if all = append(all, other.member); other == c || other.quick() {
			quick = append(quick, other.member)
		}
	}
	if r.once || c.slow || len(quick) < 2 {
		return all
	}
	return quick
}

func (r *run) ask(ctx context.Context, members []*member.Member, page compare.Range, o compare.Options,
	apart bool) (res compare.Result) {
	if apart {
		res = r.Comparer.CompareApart(ctx, members, page, o, r.Places)
	} else {
		res = r.Comparer.Compare(ctx, members, page, o)
	}
	if r.Alone && res.Reason == compare.TooFew {
		res.Reason = ""
	}
	for _, a := range res.Answers {
		r.bytes.Add(int64(a.Bytes))
	}
	return res
}

// silent are the members that gave no answer, and might the next time. One that is not among the answers at all has no
// place in common with the others: it refuses what clients write, say.
func (r *run) silent(self *column, members []*member.Member, res compare.Result, asked time.Time) (ids []uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range members {
		c := r.columns[m.ID]
		i := slices.IndexFunc(res.Answers, func(a compare.Answer) bool { return a.Member == m.ID })
		switch {
		case c == nil: // it has left the cluster
		case len(res.Answers) == 0 && (r.once || c != self): // nobody can tell which member that is
			continue
		case i < 0:
			if c.failed(compare.FutureRev, 0, asked); r.once {
				c.leftOut, c.reason = true, c.why
			}
		case slices.Contains([]compare.Kind{compare.OK, compare.Impossible, compare.Quarantined}, res.Answers[i].Kind):
			if r.once { // it is not left out for what others do
				c.succeeded()
			}
			continue
		default:
			c.failed(res.Answers[i].Kind, res.Range.Revision, asked)
		}
		ids = append(ids, m.ID)
	}
	return ids
}

// tell of a page.
func (r *run) tell(res compare.Result, asked time.Time) {
	snap := r.Members.Snapshot()
	for _, a := range res.Answers {
		if m := snap.Member(a.Member); m != nil && res.Outcome == compare.Consistent {
			m.Verify(time.Now())
		}
	}
	r.telling.Lock()
	defer r.telling.Unlock()
	r.Metrics.page(res.Outcome, res.Reason, int64(res.Keys()))
	r.Compared(snap, res, asked)
}

// add a page.
func (o *outcome) add(res compare.Result) {
	o.keys += int64(res.Keys())
	o.differing += int64(len(res.Differences))
	if res.Reason != "" && !passes(o.gap) {
		o.gap = res.Reason
	}
	if o.epochs == nil { // those of the first page: a member that has another one since may differ there now
		o.epochs = map[uint64]uint64{}
		for _, a := range res.Answers {
			o.epochs[a.Member] = a.Epoch
		}
	}
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
