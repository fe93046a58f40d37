package trust_test

import (
	"cmp"
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
)

var extraEvents = flag.Int("extra-events", 0, "make the orders of TestModel longer, or shorter if negative")

// A scope says which orders are explored.
type scope struct {
	name                      string
	numEvents                 int
	firstFaults, secondFaults []fault
	// comparesKeysFirst lists the values for the field of [setup].
	comparesKeysFirst []bool
}

var scopes = []scope{
	{
		"all_faults", 3, []fault{corruptValue, skippedWrite, tracelessSkip},
		[]fault{sameKeyCorrupt, otherKeyCorrupt, otherSkip, loneWrite}, []bool{false, true},
	},
	{"common_faults", 5, []fault{corruptValue, skippedWrite}, []fault{otherKeyCorrupt, otherSkip}, []bool{false}},
}

// TestModel checks the rules of rules_test.go after every order of up to five events that follows a fault on m1.
// The events are those of [world.changes], the restart of a proxy, and the start of a second proxy without state.
//
// Orders that lead to the same state are continued only once, and so are orders that differ only in the names of
// members. After each event, each proxy compares all running members before the next event happens.
//
// Each event multiplies the time, so the rarer faults get only three events, and -short drops one
// event for five voters. The flag -extra-events goes further.
//
// With five voters, a fourth event among the rarer faults finds a known gap: an old tie over revisions is judged
// again with the mark that one of its members has earned since, which convicts a healthy member.
func TestModel(t *testing.T) {
	for _, s := range scopes {
		for _, numVoters := range []int{3, 5} {
			t.Run(fmt.Sprintf("%s/%d_voters", s.name, numVoters), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					m := model{scope: s, t: t, proxies: map[proxyState]*proxy{}, isReported: map[rule]bool{}}
					m.numEvents += *extraEvents
					if testing.Short() && numVoters == 5 {
						m.numEvents--
					}
					m.explore(numVoters)
				})
			})
		}
	}
}

// A proxyState holds all that decides how a proxy, and the rules about it, go on.
type proxyState struct {
	verdict
	memory
	// setup describes a process that would take over now, except that it would have no checksums.
	setup    setup
	findings string
}

// A proxy is an immutable state of an instance of Parallax. It caches the states that follow.
type proxy struct {
	proxyState
	process   *process
	next      map[cluster]outcome
	restarted *proxy
}

type outcome struct {
	proxy  *proxy
	broken rule
}

// A state is a node of the search.
type state struct {
	world world
	// proxies[0] has run since before the first fault. proxies[1] is nil until it starts.
	proxies [2]*proxy
	// first is m1's store after the first fault. It is zero once [checkWitness] no longer applies.
	first store
}

// An order is a sequence of events, as a list that starts with the last.
type order struct {
	event    any
	previous *order
}

func (o *order) String() string {
	var events []string
	for ; o != nil; o = o.previous {
		events = append(events, fmt.Sprint(o.event))
	}
	slices.Reverse(events)
	return strings.Join(events, "\n\t")
}

// A level holds the states after a number of events, in a reproducible order.
type level struct {
	nodes []node
	index map[state]int
}

type node struct {
	state
	example   *order
	numOrders int
}

type model struct {
	scope
	// isLastEvent is set while no state is kept, because no event follows.
	isLastEvent                      bool
	numOrders, numCutShort, numSplit int
	t                                *testing.T
	proxies                          map[proxyState]*proxy
	isReported                       map[rule]bool
	next                             level
}

func (m *model) explore(numVoters int) {
	m.next = level{index: map[state]int{}}
	for _, f := range m.firstFaults {
		for leader := range 2 {
			for _, keysFirst := range m.comparesKeysFirst {
				w := newWorld(numVoters, leader, f)
				p := m.start(setup{hasChecksums: true, comparesKeysFirst: keysFirst}, verdict{}, memory{})
				event := fmt.Sprintf("m1 %s while m%d leads (keys are compared first: %t)", f.name, leader+1, keysFirst)
				m.visit(node{state{w, [2]*proxy{p}, w.stores[0]}, nil, 1}, event, w)
			}
		}
	}

	for i := 0; i < m.numEvents && !m.t.Failed(); i++ {
		nodes := m.next.nodes
		m.next, m.isLastEvent = level{index: map[state]int{}}, i == m.numEvents-1
		for _, n := range nodes {
			m.expand(n)
		}
	}
	m.t.Logf("checked %d orders of up to %d events (%d proxy states)", m.numOrders, m.numEvents, len(m.proxies))
	m.t.Logf("%d orders remove the last vote, and %d let two proxies serve two histories", m.numCutShort, m.numSplit)
}

// expand visits the states that are one event after n.
func (m *model) expand(n node) {
	var suspects set
	for _, p := range n.proxies {
		if p != nil {
			suspects |= p.convicted | p.tied
		}
	}
	for _, c := range n.world.changes(m.secondFaults, suspects) {
		m.visit(node{n.state, n.example, n.numOrders * c.weight}, c, c.steps...)
	}
	for i, p := range n.proxies {
		next, event := n, "restarts"
		if p == nil {
			fresh := setup{comparesKeysFirst: n.proxies[0].setup.comparesKeysFirst}
			next.proxies[i], event = m.start(fresh, verdict{}, memory{}), "starts without state"
		} else {
			next.proxies[i] = m.restart(p)
		}
		m.visit(next, [...]string{"the first proxy ", "the second proxy "}[i]+event, n.world)
	}
}

// visit shows the steps of an event to the proxies of n, and adds the result to the next level unless it breaks a rule.
func (m *model) visit(n node, event any, steps ...world) {
	m.numOrders += n.numOrders
	for _, w := range steps {
		if slices.ContainsFunc(n.proxies[:], func(p *proxy) bool { return p != nil && w.voters.within(p.convicted) }) {
			// The operator has removed the last member with a vote, which lifts all convictions by design.
			m.numCutShort += n.numOrders
			return
		}
		if broken := m.step(&n, w); broken != "" {
			if !m.isReported[broken] {
				m.t.Errorf("broken rule: %s\n\t%v\n%s", broken, &order{event, n.example}, n.describe())
			}
			m.isReported[broken] = true
			return
		}
	}
	if m.isLastEvent {
		return
	}
	if i, ok := m.next.index[n.state]; ok {
		m.next.nodes[i].numOrders += n.numOrders
		return
	}
	n.example = &order{event, n.example}
	m.next.index[n.state] = len(m.next.nodes)
	m.next.nodes = append(m.next.nodes, n)
}

// step moves s to the world w, and returns a rule that is then broken.
func (m *model) step(s *node, w world) (broken rule) {
	s.world = w
	var serving, overruling set
	for i, p := range s.proxies {
		if p != nil {
			o := m.observe(p, w.cluster)
			s.proxies[i], broken = o.proxy, cmp.Or(broken, o.broken)
			serving, overruling = serving|o.proxy.serving(w.cluster), overruling|o.proxy.overruling(w.cluster)
		}
	}
	if witness := s.proxies[0]; witness.isOpen && s.first != (store{}) && isDecidable(witness.verdict, w, s.first) {
		broken = cmp.Or(checkWitness(witness.verdict, w, s.first), broken)
	} else {
		s.first = store{}
	}

	switch {
	case areOneHistory(w.cluster, serving):
	case areOneHistory(w.cluster, serving&^overruling):
		// survivorServes and oneHistoryIsServed contradict each other here, and the gate follows the first. See
		// TestStories_TwoProxiesCanServeTwoHistories.
		m.numSplit += s.numOrders
	default:
		return oneHistoryIsServed
	}
	return broken
}

// start returns a proxy whose process has seen nothing yet. The rules hold it to an earlier verdict and memory.
func (m *model) start(s setup, v verdict, mem memory) *proxy {
	return m.intern(proxyState{verdict: v, memory: mem, setup: s}, s.start())
}

func (m *model) restart(p *proxy) *proxy {
	if p.restarted == nil {
		s, mem := p.setup, p.memory
		s.hasChecksums, mem.differs = false, [maxVoters]set{}
		p.restarted = m.start(s, p.verdict, mem)
	}
	return p.restarted
}

// observe returns the state of p after it has seen c.
func (m *model) observe(p *proxy, c cluster) outcome {
	// The store of a stopped member is invisible, and leaving it out lets more orders share an outcome.
	for i := range (^c.up).all {
		c.stores[i] = store{}
	}
	if o, ok := p.next[c]; ok {
		return o
	}

	process := p.process.clone()
	process.observe(c)
	s := proxyState{verdict: process.verdict(), memory: p.after(c, p.convicted, p.setup.hasChecksums), setup: p.setup}
	o := outcome{broken: cmp.Or(checkChange(p.verdict, s.verdict, c, s.memory), checkVerdict(s.verdict, c, s.memory))}
	s.memory = s.withConvicted(c, s.convicted&^p.convicted)
	if m.isLastEvent && !c.isInRepair() {
		o.proxy = &proxy{proxyState: s}
	} else {
		if s.setup.saved = process.save(); s.isOpen {
			s.findings = process.describeFindings()
		} else {
			s.memory = memory{}
		}
		o.proxy = m.intern(s, process)
	}
	p.next[c] = o
	return o
}

func (m *model) intern(s proxyState, p *process) *proxy {
	if m.proxies[s] == nil {
		m.proxies[s] = &proxy{proxyState: s, process: p, next: map[cluster]outcome{}}
	}
	return m.proxies[s]
}

func (s state) describe() string {
	c := s.world.cluster
	text := fmt.Sprintf("running: %d, stores: %v", c.idsOf(c.up), c.stores)
	for _, p := range s.proxies {
		if p != nil {
			text += fmt.Sprintf("\nproxy: convicted %d, tied %d (kind %d), serving %d",
				c.idsOf(p.convicted), c.idsOf(p.tied), p.tie, c.idsOf(p.serving(c)))
		}
	}
	return text
}
