package simtest

// These tests run --wait-for-majority with the whole detector, so that the sampler, the key
// comparison and the drain all take part.

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	targetKey   = "/pods/b"
	otherKey    = "/services/a"
	intactValue = "intact"

	// recoveryTime covers a member's restart, and the five seconds in which the range of a broken
	// read is not read from any member.
	recoveryTime = 8 * time.Second
)

// withOldKeys enables the wait for a majority. It writes its keys before Parallax starts, so that
// the watches cannot confirm them and their first verification has to read from a peer.
func withOldKeys(t *testing.T) func(*harness) {
	return func(h *harness) {
		h.waitsForMajority = true
		conn := h.connectDirectly(h.cluster.Members()[0])
		for _, key := range []string{"/pods/a", targetKey, "/pods/c", otherKey, "/last"} {
			if err := putDirectly(t.Context(), conn, key, intactValue); err != nil {
				t.Error(err)
			}
		}
		time.Sleep(time.Second)
	}
}

func getRequest(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }

func listRequest() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("/pods/"), RangeEnd: []byte("/pods0")}
}

// beforeWatches returns req at the revision before the last write of withOldKeys. The watches know nothing
// about that revision, so Parallax reads from a peer each time that the request is repeated.
func beforeWatches(req *pb.RangeRequest) *pb.RangeRequest {
	return &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd, Revision: 5}
}

func (h *harness) damageTargetKey(members ...*Member) {
	fault := Fault{corruptNow: func(s *store, _ *rand.Rand) bool {
		s.keysByName[targetKey].modifyLatest(func(kv *mvccpb.KeyValue) { kv.Value = corruptedValue(kv.Value) })
		return true
	}}
	if !h.cluster.InjectFault(fault, members...) {
		panic("failed to damage " + targetKey)
	}
}

func (h *harness) isDrained(m *Member) bool { return slices.Contains(h.tracker.AvoidedMembers(), m.ID) }

// isProtected reads from the first member, and reports whether the response was protected.
func (c *client) isProtected(req *pb.RangeRequest) bool {
	before := c.h.detector.Majority().Status().Protected
	c.sendRange(c.firstMember(), req)
	return c.h.detector.Majority().Status().Protected > before
}

// readWithRetries repeats req until it gets a response, and returns nil if that takes longer than
// timeout. Like a client of the proxy, it moves to the second member once the first is drained.
func (c *client) readWithRetries(req *pb.RangeRequest, timeout time.Duration) *pb.RangeResponse {
	for start := time.Now(); time.Since(start) < timeout; time.Sleep(25 * time.Millisecond) {
		m := c.firstMember()
		if c.h.isDrained(m) {
			m = c.h.cluster.Members()[1]
		}
		if resp := c.sendRange(m, req); resp != nil {
			return resp
		}
	}
	return nil
}

// crashDuringReads makes m crash four times while it verifies req, which must cover key. That
// pauses the scan for 40 seconds. Afterward, m is healthy.
func (c *client) crashDuringReads(t *testing.T, m *Member, key string, req *pb.RangeRequest) {
	m.CrashOnRead([]byte(key))
	defer m.CrashOnRead()
	numCrashes := 0
	for range 300 {
		c.sendRange(c.firstMember(), beforeWatches(req))
		time.Sleep(time.Second)
		if m.IsRunning() {
			continue
		}
		m.Start()
		if numCrashes++; numCrashes == 4 {
			return
		}
	}
	t.Errorf("%s crashed %d times, want 4", m.Name, numCrashes)
}

// A crashHistory says what m2 was reading when it crashed earlier.
type crashHistory string

const (
	noCrashes         crashHistory = "none"
	crashesOnOtherKey crashHistory = "other key"
	crashesOnSameKey  crashHistory = "same key"
	crashesOnSameList crashHistory = "same list"
)

// An adversity is one combination of the reasons for which verification could fail open.
type adversity struct {
	numMembers int
	distance   time.Duration
	crashes    crashHistory
	slowPeer   string // a member's name, or "none"
	slowness   time.Duration
}

func allAdversities() (all []adversity) {
	const ms = time.Millisecond
	for _, numMembers := range []int{3, 5} {
		for _, distance := range []time.Duration{60 * ms, 200 * ms, 350 * ms} {
			for _, crashes := range []crashHistory{noCrashes, crashesOnOtherKey, crashesOnSameKey, crashesOnSameList} {
				all = append(all, adversity{numMembers, distance, crashes, "none", 0})
				for _, slowPeer := range []string{"m2", "m3"} {
					// The first latency is within the proxy's wait of one second, and the second is not.
					all = append(all, adversity{numMembers, distance, crashes, slowPeer, 700 * ms},
						adversity{numMembers, distance, crashes, slowPeer, 1500 * ms})
				}
			}
		}
	}
	return all
}

func (a adversity) String() string {
	return fmt.Sprintf("members=%d,distance=%v,crashes=%s,slow=%s,%v",
		a.numMembers, a.distance, a.crashes, a.slowPeer, a.slowness)
}

// hasSpareVoter reports whether Parallax may read from the peers. A peer that is too slow for the
// probes counts as down.
func (a adversity) hasSpareVoter() bool { return a.numMembers > 3 || a.slowness < time.Second }

// simulate sets up the adversity, and calls run with a request that returns targetKey. There is no
// scan, which could otherwise find the damage before the client does.
func (a adversity) simulate(t *testing.T, run func(*client, *pb.RangeRequest)) {
	simulate(t, 1, a.numMembers, func(h *harness) {
		c, peers := h.newClient(0), h.cluster.Members()[1:]
		for _, m := range peers {
			m.SetLatency(a.distance)
		}
		peers[0].SetLatency(a.distance - 10*time.Millisecond) // so that m2 is asked first
		time.Sleep(recoveryTime)

		req := getRequest(targetKey)
		switch a.crashes {
		case crashesOnOtherKey:
			c.crashDuringReads(t, peers[0], otherKey, getRequest(otherKey))
		case crashesOnSameKey:
			c.crashDuringReads(t, peers[0], targetKey, req)
		case crashesOnSameList:
			req = listRequest()
			c.crashDuringReads(t, peers[0], targetKey, req)
		}
		time.Sleep(recoveryTime)

		for _, m := range peers {
			if m.Name == a.slowPeer {
				m.SetLatency(a.slowness)
				time.Sleep(recoveryTime)
			}
		}
		run(c, req)
		time.Sleep(5 * time.Second) // a verification can outlast its response
	}, withOldKeys(t), withoutScan)
}

// expectIntactResponse damages the member with the given index, and returns how long a retrying
// client then needs to get the right records.
func (a adversity) expectIntactResponse(t *testing.T, damagedIndex int) (took time.Duration) {
	a.simulate(t, func(c *client, req *pb.RangeRequest) {
		damaged := c.h.cluster.Members()[damagedIndex]
		c.h.damageTargetKey(damaged)

		start := time.Now()
		resp := c.readWithRetries(req, 20*time.Second)
		took = time.Since(start)
		if len(resp.GetKvs()) == 0 {
			t.Errorf("damage on %s: the client got no records in %v", damaged.Name, took)
		}
		for _, kv := range resp.GetKvs() {
			if string(kv.Value) != intactValue {
				t.Errorf("damage on %s: the client got %q after %v; %+v",
					damaged.Name, kv.Value, took, c.h.detector.Majority().Status())
			}
		}
		for _, m := range c.h.cluster.Members() {
			if m != damaged && c.h.isDrained(m) {
				t.Errorf("damage on %s: %s was drained", damaged.Name, m.Name)
			}
		}
	})
	return took
}

func TestVerification_HidesDamageWhereverIntactKeyIsProtected(t *testing.T) {
	var numRun, numProtected int
	var longest, longestForPeer time.Duration
	// FULL=1 runs all 120 cases. The other strides are prime, so that they vary every dimension.
	stride := numRuns(43, 13, 1)
	for i, a := range allAdversities() {
		if i%stride != 0 {
			continue
		}
		t.Run(a.String(), func(t *testing.T) {
			numRun++
			var isProtected bool
			a.simulate(t, func(c *client, req *pb.RangeRequest) { isProtected = c.isProtected(req) })
			if isProtected {
				numProtected++
				longest = max(longest, a.expectIntactResponse(t, 0))
			} else if a.hasSpareVoter() {
				t.Error("the intact key is not protected")
			}
			longestForPeer = max(longestForPeer, a.expectIntactResponse(t, 1), a.expectIntactResponse(t, 2))
		})
	}
	t.Logf("the intact key was protected in %d of %d cases", numProtected, numRun)
	t.Logf("the slowest read took %v with damage on the member, and %v with damage on a peer", longest, longestForPeer)
}

// A crashReport describes what four minutes of reading a fatal record have done to the cluster.
type crashReport struct {
	numCrashes, numQuorumLosses int
	// numReads counts the client's reads of the record, and numProtected the protected ones.
	numReads, numProtected int
}

// readFatalRecord sends req to the first member twice a second. Each crashed member is restarted
// within two seconds, and still has the fatal record.
func (h *harness) readFatalRecord(req *pb.RangeRequest, victims ...*Member) (r crashReport) {
	time.Sleep(recoveryTime)
	for _, m := range victims {
		m.CrashOnRead([]byte(targetKey))
	}

	c := h.newClient(0)
	for start := time.Now(); time.Since(start) < 4*time.Minute; {
		for range 4 {
			r.numReads++
			if c.isProtected(beforeWatches(req)) {
				r.numProtected++
			}
			time.Sleep(500 * time.Millisecond)
		}
		numDown := len(h.downMemberNames())
		r.numCrashes += numDown
		if numDown > 1 {
			r.numQuorumLosses++
		}
		for _, m := range victims {
			m.Start()
		}
	}
	time.Sleep(5 * time.Second) // a verification can outlast its response
	return r
}

func TestVerification_BacksOffFromFatalRecord(t *testing.T) {
	// A pause for all keys that doubles from five seconds would allow crashes after 0, 5, 15, 35,
	// 75 and 155 seconds.
	const maxCrashes = 6
	for _, tt := range []struct {
		name         string
		from, to     int // the indexes of the members on which the record is fatal
		far          int // the index of the peer that verification asks last
		scanInterval time.Duration
	}{
		{"on the near peer", 1, 2, 2, time.Hour},
		{"on the far peer, which only the sampler reads", 2, 3, 2, 0},
		{"on both peers", 1, 3, 2, 0},
		{"on both peers, with a scan", 1, 3, 2, time.Hour},
		{"on both peers, and the sampler starts with the far peer", 1, 3, 1, 0},
	} {
		for kind, req := range map[string]*pb.RangeRequest{"get": getRequest(targetKey), "list": listRequest()} {
			t.Run(tt.name+","+kind, func(t *testing.T) {
				simulate(t, 1, 3, func(h *harness) {
					h.cluster.Members()[tt.far].SetLatency(20 * time.Millisecond)
					victims := h.cluster.Members()[tt.from:tt.to]
					r := h.readFatalRecord(req, victims...)
					t.Logf("%+v", r)

					limit := maxCrashes
					if tt.scanInterval > 0 {
						limit += 2 // a crash that the scan causes does not lengthen verification's pause
					}
					if r.numCrashes == 0 || r.numCrashes > limit {
						t.Errorf("got %d crashes, want 1 to %d", r.numCrashes, limit)
					}
					if r.numQuorumLosses > 0 {
						t.Errorf("the cluster lost its quorum %d times", r.numQuorumLosses)
					}
					if len(victims) == 1 && r.numProtected < r.numReads*3/4 {
						t.Errorf("the other peer protected only %d of %d reads", r.numProtected, r.numReads)
					}

					if !h.newClient(1).isProtected(getRequest(otherKey)) {
						t.Error("another key is not protected")
					}
				}, withOldKeys(t), func(h *harness) { h.scanInterval = tt.scanInterval })
			})
		}
	}
}

// The peers are so far away that the sampler or a hedged request could read the fatal record from
// the second peer before the crash of the first is noticed.
func TestVerification_CrashesDistantPeersOneAtATime(t *testing.T) {
	for _, milliseconds := range [][2]time.Duration{{220, 200}, {200, 220}, {350, 330}, {330, 350}} {
		simulate(t, 1, 3, func(h *harness) {
			peers := h.cluster.Members()[1:]
			for i, m := range peers {
				m.SetLatency(milliseconds[i] * time.Millisecond)
			}
			time.Sleep(30 * time.Second) // for the probes to measure the distance
			if r := h.readFatalRecord(getRequest(targetKey), peers...); r.numCrashes < 3 || r.numQuorumLosses > 0 {
				t.Errorf("at %d ms: got %+v, want repeated crashes, but no loss of the quorum", milliseconds, r)
			}
		}, withOldKeys(t), withoutScan)
	}
}

func TestVerification_BackedOffPeerBreaksTie(t *testing.T) {
	a := adversity{numMembers: 3, distance: 20 * time.Millisecond, crashes: crashesOnSameKey}
	a.simulate(t, func(c *client, req *pb.RangeRequest) {
		m3 := c.h.cluster.Members()[2]
		c.h.damageTargetKey(m3)
		if !c.isProtected(req) {
			t.Error("m2 did not outvote the damaged peer")
		}
		if err := c.h.waitForKeyBlamedOn(targetKey, m3, 3*time.Second); err != nil {
			t.Error(err)
		}
	})
}

// m3 answers probes in time, but needs two seconds for the damaged record, so the sampler sees a tie.
func TestVerification_WaitsForSlowPeerToBreakTie(t *testing.T) {
	value := strings.Repeat("v", 20_000)
	withLargeValue := func(h *harness) {
		if err := putDirectly(t.Context(), h.connectDirectly(h.cluster.Members()[0]), targetKey, value); err != nil {
			t.Error(err)
		}
		time.Sleep(time.Second)
	}
	simulate(t, 1, 3, func(h *harness) {
		h.cluster.Members()[2].SetBandwidth(len(value) / 2)
		time.Sleep(recoveryTime)
		h.damageTargetKey(h.cluster.Members()[0])

		kvs := h.newClient(0).readWithRetries(getRequest(targetKey), 20*time.Second).GetKvs()
		if len(kvs) != 1 || string(kvs[0].Value) != value {
			t.Errorf("the client did not get the intact value; %+v", h.detector.Majority().Status())
		}
		time.Sleep(5 * time.Second) // a verification can outlast its response
	}, withOldKeys(t), withLargeValue, withoutScan)
}
