package routing

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// TestRouter_Scenarios runs the files in testdata. Each describes a sequence of
// events in a cluster and the routing decision after each event. Endpoints have
// names such as m1 and m2. The commands are:
//
//	endpoints of=(m1,m2)   sets --endpoints
//	observe                changes the probe results of one endpoint per line
//	divergent of=(3)       sets the IDs of the divergent members
//	incident open|closed   sets whether an incident is open
//	failover-to-discovered sets the flag of that name
//	copied-host            takes this host for a copy
//	write n=100            advances all members of the first endpoint's cluster,
//	                       unless they are stalled or unreachable
//	tick 10s               advances the time, with one update per second
//	pause 10m              advances the time while Parallax is suspended
//	accept of=(m1)         sets --accept-cluster to the token of m1, or to "any"
//	restart [without-pin]  restarts Parallax, optionally without its saved pin
//
// Each input line of observe has an endpoint followed by any of these words.
// State that is not mentioned stays as it was.
//
//	A1/123         member 1 of cluster A, whose list has the voters 1, 2 and 3
//	@1000          the revision and the raft indexes
//	index=100      only the raft indexes
//	from-a-backup  resets the raft indexes, as a snapshot restore does
//	reconfigured   keeps the connection, which any other new identity replaces
//	unidentified   forgets the identity
//	healthy        clears all conditions except local
//	local, learner, balancer, loop, clone, rejects-status, rejects-handshake, slow,
//	restarted, stalled, leaderless, unreachable, unchecked, tls, forgotten
//	               set the condition from now on
//
// The output shows the switches with their times, the groups of endpoints in
// order of preference, and the exclusions with their reasons. Run
// "go test -update" to rewrite it.
func TestRouter_Scenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := newScenario()
		datadriven.RunTest(t, path, s.runCommand)
	})
}

func TestRouter_DrainsDivergentMemberWithOtherProblems(t *testing.T) {
	for _, condition := range []string{"slow", "rejects-status", "restarted", "unidentified"} {
		s := newHealthyScenario(t)
		m3 := s.serverAt("m3")
		s.applyObservation(t, m3, condition)
		s.avoidedIDs = []quorum.MemberID{3}
		if decision := s.updateRouter(); decision.Actions[m3.Endpoint] != endpoint.Close {
			t.Errorf("%s: the divergent member is not drained: %+v", condition, decision)
		}
	}
}

// After a restart of Parallax, only a saved address may show that an endpoint is the divergent member.
func TestRouter_RefusesDivergentMemberThatIsUnidentified(t *testing.T) {
	s := newHealthyScenario(t)
	s.avoidedIDs = []quorum.MemberID{3}
	decision := s.observe(t, "m1 unreachable; m2 unreachable; m3 unidentified")
	require.Equal(t, endpoint.Close, decision.Actions[httpEndpoint("m3")])
	require.NotContains(t, slices.Concat(decision.Priority...), httpEndpoint("m3"))
}

// A member with a slow disk stalls again and again. However long it is well in
// between, it must not keep taking clients only to have them drained.
func TestRouter_RarelyDrainsIntermittentlyStalledMember(t *testing.T) {
	for wellSeconds := 1; wellSeconds <= 50; wellSeconds++ {
		s := newHealthyScenario(t)
		m3, numDrains, hasClients := s.serverAt("m3"), 0, true
		for second := range 101 {
			m3.isSlow = second%(3+wellSeconds) < 3
			switch decision := s.tick(); {
			case slices.Contains(decision.Priority[0], m3.Endpoint):
				hasClients = true
			case hasClients && decision.Actions[m3.Endpoint] != endpoint.Keep:
				hasClients = false
				numDrains++
			}
		}
		if numDrains < 1 || numDrains > 4 {
			t.Errorf("%d s between stalls: %d drains in 101 s, want 1 to 4", wellSeconds, numDrains)
		}
	}
}

func TestRouter_PenaltyGrowsUpToLimitAndExpires(t *testing.T) {
	s := newHealthyScenario(t)
	m3 := s.serverAt("m3")
	for i, tt := range []struct{ wellSeconds, want int }{
		{0, 5}, {0, 15}, {500, 45}, {0, 135}, {0, 300}, {0, 300}, {300, 5},
	} {
		for second := range tt.wellSeconds + 3 {
			m3.isSlow = second >= tt.wellSeconds
			s.tick()
		}
		m3.isSlow = false
		got := 1
		for got < 1000 && len(s.tick().Exclusions) > 0 {
			got++
		}
		if got != tt.want {
			t.Errorf("drain %d: the member returned after %d probes, want %d", i+1, got, tt.want)
		}
	}
}

// newHealthyScenario returns a scenario in which m1, m2 and m3 are in rotation.
func newHealthyScenario(t *testing.T) scenario {
	s := newScenario()
	for id := 1; id <= 3; id++ {
		server := s.serverAt(fmt.Sprint("m", id))
		server.Configured = true
		s.applyObservation(t, server, fmt.Sprintf("A%d/123", id))
	}
	s.updateRouter()
	return s
}

// observe runs the observe command on lines that are separated by semicolons.
func (s *scenario) observe(t *testing.T, lines string) Decision {
	s.runCommand(t, &datadriven.TestData{Cmd: "observe", Input: strings.ReplaceAll(lines, ";", "\n")})
	return s.updateRouter()
}

// tick advances the time by a second, and updates the Router.
func (s *scenario) tick() Decision {
	s.now = s.now.Add(time.Second)
	return s.updateRouter()
}

// A scenario is a Router together with simulated endpoints and a fake clock.
type scenario struct {
	Router
	startedAt, now time.Time
	servers        []*fakeServer
	configured     []endpoint.Endpoint
	avoidedIDs     []quorum.MemberID
	// partitionedSince holds the endpoints that are running but cannot be reached
	// from this Parallax instance.
	partitionedSince map[endpoint.Endpoint]time.Time
	probeRuns        map[endpoint.Endpoint]probeRun
}

// A probeRun is a series of probes, one per second, that all fail or all pass.
type probeRun struct {
	isFailing bool
	since     time.Time
}

func newScenario() scenario {
	start := time.Unix(1e9, 0)
	return scenario{startedAt: start, now: start}
}

// A fakeServer is the simulated state of the server at one endpoint.
type fakeServer struct {
	EndpointStatus
	isStalled   bool      // it neither applies new writes nor serves linearizable reads
	downSince   time.Time // zero while it is running
	isSlow      bool      // it responds only to the health check
	wasProbed   bool
	isForgotten bool // it is no longer probed
}

// reconnect replaces the connection to the server.
func (f *fakeServer) reconnect() { f.ConnectedAt, f.WasRestored = f.ConnectedAt.Add(1), false }

func (f *fakeServer) isUp() bool { return f.downSince.IsZero() }

func httpEndpoint(address string) endpoint.Endpoint {
	return endpoint.Endpoint{Scheme: "http", Address: address}
}

// serverAt returns the server at the given address and creates it if necessary.
func (s *scenario) serverAt(address string) *fakeServer {
	for _, server := range s.servers {
		if server.Address == address {
			return server
		}
	}
	server := &fakeServer{EndpointStatus: EndpointStatus{Endpoint: httpEndpoint(address)}}
	s.servers = append(s.servers, server)
	return server
}

// runCommand executes one command of a scenario file and returns its output.
func (s *scenario) runCommand(t *testing.T, d *datadriven.TestData) string {
	var out strings.Builder
	switch d.Cmd {
	case "endpoints":
		s.configured = nil
		for _, server := range s.servers {
			server.Configured = false
		}
		for _, address := range d.CmdArgs[0].Vals {
			s.configured = append(s.configured, httpEndpoint(address))
			s.serverAt(address).Configured = true
		}
		s.Pin = s.Pin.ResetIfEndpointsReplaced(s.configured)
	case "observe":
		for line := range strings.Lines(d.Input) {
			words := strings.Fields(line)
			server := s.serverAt(words[0])
			for _, word := range words[1:] {
				s.applyObservation(t, server, word)
			}
			if strings.Contains(line, "/") && !slices.Contains(words, "reconfigured") {
				server.reconnect()
			}
		}
	case "accept":
		s.AcceptClusterFlagValue = d.CmdArgs[0].Vals[0]
		if s.AcceptClusterFlagValue != AcceptAny {
			exclusions, ep := s.updateRouter().Exclusions, httpEndpoint(s.AcceptClusterFlagValue)
			i := slices.IndexFunc(exclusions, func(e Exclusion) bool { return e.Endpoint == ep })
			s.AcceptClusterFlagValue = exclusions[i].ClusterSwitchRefusal.AcceptClusterToken
		}
	case "divergent":
		s.avoidedIDs = memberIDsArg(d)
	case "incident":
		s.IsIncidentOpen = d.HasArg("open")
	case "copied-host":
		s.IsOnCopiedHost = true
	case "failover-to-discovered":
		s.FailoverToDiscovered = true
	case "write":
		var n int
		d.ScanArgs(t, "n", &n)
		for _, server := range s.servers {
			if server.ClusterID == s.servers[0].ClusterID && !server.isStalled && server.isUp() {
				server.Revision += int64(n)
				server.CommitIndex += uint64(n)
			}
		}
	case "restart":
		pin := s.Pin
		if d.HasArg("without-pin") {
			pin = ClusterPin{}
		}
		s.Router = Router{
			Pin:                    pin.ResetIfEndpointsReplaced(s.configured),
			AcceptClusterFlagValue: s.AcceptClusterFlagValue,
		}
	case "pause":
		s.pause(durationArg(t, d))
	case "tick":
		for end := s.now.Add(durationArg(t, d) - time.Second); s.now.Before(end); {
			s.writeSwitch(&out, s.tick())
		}
		s.now = s.now.Add(time.Second)
	}
	s.writeDecision(&out, s.updateRouter())
	return out.String()
}

// pause lets time pass without probes, which package cluster does not count.
func (s *scenario) pause(d time.Duration) {
	s.now = s.now.Add(d)
	for _, server := range s.servers {
		if !server.isUp() {
			server.downSince = server.downSince.Add(d)
		}
	}
	for ep, run := range s.probeRuns {
		s.probeRuns[ep] = probeRun{run.isFailing, run.since.Add(d)}
	}
}

// memberIDsArg parses the first argument of a command as a list of member IDs.
func memberIDsArg(d *datadriven.TestData) (ids []quorum.MemberID) {
	for _, arg := range d.CmdArgs[0].Vals {
		if id, err := strconv.Atoi(arg); err == nil { // "of=()" has one empty value
			ids = append(ids, quorum.MemberID(id))
		}
	}
	return ids
}

// durationArg parses the first argument of a command as a duration.
func durationArg(t *testing.T, d *datadriven.TestData) time.Duration {
	duration, err := time.ParseDuration(d.CmdArgs[0].Key)
	require.NoError(t, err)
	return duration
}

// applyObservation applies one word of an observe command to server.
func (s *scenario) applyObservation(t *testing.T, server *fakeServer, word string) {
	server.wasProbed = true
	switch word {
	case "reconfigured": // handled by runCommand
	case "unidentified":
		server.ClusterID, server.MemberID, server.Voters = 0, 0, nil
	case "local":
		server.IsLocal = true
	case "unchecked":
		server.IsUnchecked = true
	case "tls":
		server.Scheme = "https"
	case "forgotten":
		server.isForgotten = true
	case "learner":
		server.IsLearner = true
	case "balancer":
		server.IsLoadBalancer = true
	case "loop":
		server.IsLoop = true
	case "clone":
		server.IsInClonedCluster = true
	case "rejects-status":
		server.StatusRejected = true
	case "rejects-handshake":
		server.StatusRejected, server.RejectsClients = true, true
	case "slow":
		server.isSlow = true
	case "restarted":
		server.IsDisconnected = true
	case "stalled":
		server.isStalled = true
	case "unreachable":
		server.downSince = s.now
	case "leaderless":
		server.IsLeaderless = true
	case "from-a-backup":
		server.CommitIndex = 5
	case "healthy":
		*server = fakeServer{wasProbed: true, EndpointStatus: EndpointStatus{
			Endpoint:    server.Endpoint,
			Configured:  server.Configured,
			IsLocal:     server.IsLocal,
			ConnectedAt: server.ConnectedAt,
			WasRestored: server.WasRestored,
			ClusterID:   server.ClusterID,
			MemberID:    server.MemberID,
			Voters:      server.Voters,
			Revision:    server.Revision,
			CommitIndex: server.CommitIndex,
		}}
	default:
		server.setRevisionOrIdentity(t, word)
	}
}

// setRevisionOrIdentity applies a word of the form "@1000", "index=100" or "A1/123".
func (f *fakeServer) setRevisionOrIdentity(t *testing.T, word string) {
	if revision, ok := strings.CutPrefix(word, "@"); ok {
		n, err := strconv.Atoi(revision)
		require.NoError(t, err)
		f.Revision, f.CommitIndex = int64(n), uint64(n)
		return
	}
	if _, err := fmt.Sscanf(word, "index=%d", &f.CommitIndex); err == nil {
		return
	}

	identity, voters, ok := strings.Cut(word, "/")
	if !ok || len(identity) != 2 {
		t.Fatalf("unknown observation %q", word)
	}
	f.ClusterID = uint64(identity[0])
	f.MemberID = quorum.MemberID(identity[1] - '0')
	f.Voters = nil
	for _, digit := range voters {
		addresses := []endpoint.Endpoint{httpEndpoint("m" + string(digit))}
		f.Voters = append(f.Voters, Voter{ID: uint64(digit - '0'), Addresses: addresses})
	}
}

// updateRouter passes the current state of all servers to the Router.
func (s *scenario) updateRouter() Decision {
	var statuses []EndpointStatus
	for _, server := range s.servers {
		if !server.isForgotten {
			statuses = append(statuses, s.probe(server))
		}
	}
	s.Pin.AvoidedIDs = s.avoidedIDs
	return s.Update(s.now, statuses)
}

// probe returns what package cluster would report about server.
func (s *scenario) probe(server *fakeServer) EndpointStatus {
	server.WasRestored = server.WasRestored || ProvesRestore(server.Revision, server.CommitIndex)
	status := server.EndpointStatus
	if !server.wasProbed {
		return status
	}
	if since, ok := s.partitionedSince[server.Endpoint]; ok {
		status.SilentFor = max(s.now.Sub(since), time.Nanosecond)
	}
	if !server.isUp() {
		status.SilentFor = max(s.now.Sub(server.downSince), status.SilentFor, time.Nanosecond)
		status.IsDisconnected = true
	}
	if status.SilentFor > 0 {
		status.SilentProbes = 1 + int(status.SilentFor/time.Second)
	}
	isMissing := status.SilentFor > 0 || server.isSlow
	status.StatusRejected = status.StatusRejected && !isMissing
	status.IsCurrent = !isMissing && !status.IsDisconnected && !status.StatusRejected

	if s.probeRuns == nil {
		s.probeRuns = map[endpoint.Endpoint]probeRun{}
	}
	run, ok := s.probeRuns[server.Endpoint]
	if isFailing := isMissing || status.IsLeaderless || server.isStalled; !ok || isFailing != run.isFailing {
		run = probeRun{isFailing, s.now}
		s.probeRuns[server.Endpoint] = run
	}
	switch n := 1 + int(s.now.Sub(run.since)/time.Second); {
	case isMissing:
		status.FailedProbes = max(n, 2) // a single miss has no effect
	case run.isFailing:
		status.FailedProbes = n
	default:
		status.PassedProbes = n
	}
	return status
}

// writeSwitch writes the switch to another cluster, if there is one.
func (s *scenario) writeSwitch(out *strings.Builder, decision Decision) {
	elapsed := s.now.Sub(s.startedAt)
	if change := decision.ClusterSwitch; change != nil {
		fmt.Fprintf(out, "%v: switched from %s to %s (%s)\n",
			elapsed, formatCluster(change.From), formatCluster(change.To), change.Reason)
	}
}

// formatCluster returns a string such as "A/123 @1000".
func formatCluster(c Cluster) string {
	var voters strings.Builder
	for _, id := range c.VoterIDs {
		fmt.Fprint(&voters, id)
	}
	return fmt.Sprintf("%c/%s @%d", rune(c.ID), voters.String(), c.Revision)
}

func formatReason(e Exclusion) string {
	if e.ClusterSwitchRefusal.Reason == "" {
		return e.Reason.String()
	}
	return fmt.Sprintf("%s (%s)", e.Reason, e.ClusterSwitchRefusal.Reason)
}

// writeDecision writes decision in the output format of the scenario files.
func (s *scenario) writeDecision(out *strings.Builder, decision Decision) {
	s.writeSwitch(out, decision)

	var groups []string
	for _, group := range decision.Priority {
		var addresses []string
		for _, ep := range group {
			addresses = append(addresses, ep.Address)
		}
		groups = append(groups, strings.Join(addresses, " "))
	}
	fmt.Fprintf(out, "priority: %s\n", strings.Join(groups, ", then "))
	if decision.LacksFailover {
		out.WriteString("no failover\n")
	}

	for _, e := range decision.Exclusions {
		fmt.Fprintf(out, "%s: %s since %v", e.Endpoint.Address, formatReason(e), e.Since.Sub(s.startedAt))
		if action := decision.Actions[e.Endpoint]; action != endpoint.Keep {
			fmt.Fprintf(out, "; %s", action)
		}
		out.WriteString("\n")
	}
	for _, server := range s.servers {
		isListed := slices.ContainsFunc(decision.Exclusions, func(e Exclusion) bool {
			return e.Endpoint == server.Endpoint
		})
		if action := decision.Actions[server.Endpoint]; action != endpoint.Keep && !isListed {
			fmt.Fprintf(out, "%s: %s\n", server.Address, action)
		}
	}
}
