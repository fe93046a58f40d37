package verdict

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestRandomEvents damages m1, and then applies events in an order that depends only on the seed. It runs two
// seeds, or twenty with FULL=1. SEED selects a single one.
func TestRandomEvents(t *testing.T) {
	t.Parallel()
	first, count := uint64(1), uint64(2)
	if seed := testutil.Seed(0); seed != 0 {
		first, count = seed, 1
	} else if testutil.IsFull() {
		count = 20
	}
	for i := range count {
		t.Run(fmt.Sprint("seed ", first+i), func(t *testing.T) {
			t.Parallel()
			testRandomEvents(t, first+i)
		})
	}
}

func testRandomEvents(t *testing.T, seed uint64) {
	const numEvents = 6
	size := 3
	if seed%4 == 0 {
		size = 5
	}
	s := startSite(t, cluster.Options{Size: size})
	w := &world{s: s, p: s.startProxy(parallax.Options{})}
	for _, m := range s.Members {
		w.voters = append(w.voters, &voter{Member: m})
	}

	rng := rand.New(rand.NewPCG(seed, seed))
	next := w.fault([]damage{skippedWrite, corruptValue}[rng.IntN(2)], w.voters[0])
	for range 1 + numEvents {
		startedAt := time.Now()
		t.Log(next.name)
		next.apply()
		w.convict()
		isServed := w.check()
		t.Logf("  served: %t (%v)", isServed, time.Since(startedAt).Round(100*time.Millisecond))
		if t.Failed() {
			return
		}

		kinds := w.possibleEvents()
		events := kinds[rng.IntN(len(kinds))]
		next = events[rng.IntN(len(events))]
	}
}

// A voter is a member, and what the test knows about it.
type voter struct {
	*cluster.Member
	isCorrupt, hasSkipped bool
	// isConvicted is true once the proxy has had the evidence to convict the member.
	isConvicted bool
	// mayHaveSent is true if the member may have sent a raft snapshot.
	mayHaveSent bool
}

func (v *voter) isDamaged() bool { return v.isCorrupt || v.hasSkipped }

// isSound reports whether v can serve clients and outvote another member.
func (v *voter) isSound() bool { return v.Running() && !v.isDamaged() && !v.isConvicted }

// A world applies events to a cluster, and predicts what clients get.
type world struct {
	s      *site
	p      *proxy
	voters []*voter
}

type event struct {
	name  string
	apply func()
}

func (w *world) count(matches func(*voter) bool) (n int) {
	for _, v := range w.voters {
		if matches(v) {
			n++
		}
	}
	return n
}

func (w *world) isMajority(n int) bool { return 2*n > len(w.voters) }

func (w *world) hasQuorum() bool { return w.isMajority(w.count((*voter).Running)) }

// isTied reports whether a member has skipped a write, and no trusted majority could outvote it.
func (w *world) isTied() bool {
	return w.count(func(v *voter) bool { return v.hasSkipped && !v.isConvicted }) > 0
}

// possibleEvents groups the events by kind. It leaves out the events after which Parallax promises nothing: the
// loss of the last right data, a snapshot during a tie, and a corrupt value that no trusted majority can outvote.
func (w *world) possibleEvents() [][]event {
	var stops, starts, moves, snapshots, repairs, faults []event
	numRunning, numSound := w.count((*voter).Running), w.count((*voter).isSound)
	for _, v := range w.voters {
		if !v.Running() {
			starts = append(starts, event{v.Name + " starts", func() { w.s.start(v.Member) }})
		} else if w.hasQuorum() {
			stops = append(stops, w.stop(v))
			moves = append(moves, event{v.Name + " leads", func() { w.s.MakeLeader(v.Member) }})
		}

		if v.isDamaged() && v.isConvicted && w.isMajority(numSound) {
			repairs = append(repairs, w.repair(v))
		}
		if v.isSound() && w.hasQuorum() && numSound > 1 && !w.isTied() {
			faults = append(faults, w.fault(skippedWrite, v))
		}
		if v.isSound() && numRunning == len(w.voters) && w.isMajority(numSound-1) {
			faults = append(faults, w.fault(corruptValue, v))
		}

		others := slices.DeleteFunc(slices.Clone(w.voters), func(other *voter) bool { return other == v })
		areOthersUp := !slices.ContainsFunc(others, func(other *voter) bool { return !other.Running() })
		if areOthersUp && slices.ContainsFunc(others, (*voter).isSound) && !w.isTied() {
			for _, sender := range others {
				if sender.isDamaged() != v.isDamaged() {
					snapshots = append(snapshots, w.snapshot(sender, v))
				}
			}
		}
	}
	restarts := []event{{"the proxy restarts", w.restartProxy}}

	// Snapshots and faults are possible less often than the other kinds, so they get twice the weight.
	kinds := [][]event{stops, starts, moves, repairs, restarts, snapshots, snapshots, faults, faults}
	return slices.DeleteFunc(kinds, func(events []event) bool { return len(events) == 0 })
}

func (w *world) stop(v *voter) event {
	return event{v.Name + " stops", func() {
		require.NoError(w.s.T, v.Stop())
		if w.hasQuorum() {
			require.NoError(w.s.T, w.s.WaitReady(w.s.Context()))
		}
	}}
}

func (w *world) fault(d damage, v *voter) event {
	return event{fmt.Sprintf("%s has a %s", v.Name, d), func() {
		key := w.s.inflict(d, v.Member)
		v.isCorrupt, v.hasSkipped = d == corruptValue, d == skippedWrite
		if v.hasSkipped {
			w.p.awaitSuspect(v.Member)
			w.s.expect(key)
		}
	}}
}

func (w *world) snapshot(sender, receiver *voter) event {
	return event{sender.Name + " sends a snapshot to " + receiver.Name, func() {
		if sender.mayHaveSent {
			// etcd keeps its whole log for 30 seconds after it has sent a snapshot, unless it restarts.
			require.NoError(w.s.T, sender.Restart(w.s.Context()))
		}
		w.s.stop(receiver.Member)
		w.s.sendSnapshot(sender.Member, receiver.Member)
		sender.mayHaveSent = true
		receiver.isCorrupt, receiver.hasSkipped = sender.isCorrupt, sender.hasSkipped
		receiver.isConvicted = receiver.isConvicted || receiver.isDamaged()
	}}
}

// repair replaces v under a sound leader, as "parallax repair" does.
func (w *world) repair(v *voter) event {
	return event{v.Name + " is replaced", func() {
		leader := w.voters[slices.IndexFunc(w.voters, (*voter).isSound)]
		leader.mayHaveSent = true
		w.s.MakeLeader(leader.Member)
		require.NoError(w.s.T, w.s.Replace(w.s.Context(), v.Member, false))
		require.NoError(w.s.T, w.s.WaitApplied(w.s.Context()))
		*v = voter{Member: v.Member}
		w.p.await("the new "+v.Name, func(r *report.Report) bool {
			m := r.Member(v.HexID())
			return m != nil && m.Routing == report.RoutingInRotation
		})
	}}
}

func (w *world) restartProxy() {
	w.p.restart()
	hasSkipper := w.count(func(v *voter) bool { return v.Running() && v.hasSkipped }) > 0
	if w.hasQuorum() && hasSkipper && w.count((*voter).isSound) > 0 {
		w.p.awaitDifference()
	}
}

// convict marks the damaged members that a trusted majority can now outvote.
func (w *world) convict() {
	for _, v := range w.voters {
		if v.Running() && v.isDamaged() && w.isMajority(w.count((*voter).isSound)) {
			v.isConvicted = true
		}
	}
}

// mustServe reports whether a sound member can serve: a majority makes its changes, or else there is no tie, and
// no majority has made other changes.
func (w *world) mustServe() bool {
	if !w.hasQuorum() || w.count((*voter).isSound) == 0 {
		return false
	}
	return w.isMajority(w.count(func(v *voter) bool { return v.Running() && !v.hasSkipped })) ||
		(!w.isTied() && !w.isMajority(w.count(func(v *voter) bool { return v.hasSkipped })))
}

// mustFail reports whether there is no quorum, or a majority makes the wrong changes.
func (w *world) mustFail() bool {
	return !w.hasQuorum() || w.isMajority(w.count(func(v *voter) bool { return v.Running() && v.hasSkipped }))
}

// check uses the proxy from the moment of the event, until the requests and the status are as predicted.
// Every read is verified on the way.
func (w *world) check() (isServed bool) {
	w.s.Helper()
	var lastProblem string
	harness.Eventually(w.s.T, "the requests and the status to be as predicted", func() bool {
		errs := w.p.onEachClient(patience, w.p.use)
		isServed = len(errs) == 0
		problem := w.findProblem(w.p.status(), errs)
		if problem != "" && problem != lastProblem {
			w.s.Logf("  at first, %s", problem)
		}
		lastProblem = problem
		return problem == ""
	})

	for _, v := range w.voters {
		if w.hasQuorum() && v.isSound() {
			w.s.assertRightData(v.Member)
		}
	}
	return isServed
}

// findProblem compares a status and the clients' errors with the prediction. It returns "" if they match.
func (w *world) findProblem(r *report.Report, errs []error) string {
	switch {
	case len(errs) > 0 && (w.mustServe() || !saysNotServed(r)):
		return fmt.Sprintf("%d clients fail under %q: %.150v", len(errs), r.Monitoring.Clients.Headline, errs[0])
	case len(errs) < len(w.p.clients) && (w.mustFail() || saysNotServed(r)):
		return fmt.Sprintf("%d clients are served under %q", len(w.p.clients)-len(errs), r.Monitoring.Clients.Headline)
	}
	for _, v := range w.voters {
		m := r.Member(v.HexID())
		switch {
		case v.isSound() && m != nil && m.Status == report.MemberDivergent:
			return v.Name + " is convicted, although it is sound"
		case v.Running() && v.isDamaged() && v.isConvicted && w.hasQuorum() && !isDrained(r, v.Member):
			return v.Name + " is not drained"
		}
	}
	return ""
}
