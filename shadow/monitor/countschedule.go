package monitor

import (
	"maps"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Counting keys locks a member's index, so counts are rationed. Each process can cause
// maxCountTries attempts, and all attempts share a token bucket that holds countBurst tokens and
// gains one per countInterval. See "Counting keys" in docs/design/detection.md.
const (
	maxCountTries = 3
	countBurst    = 3
	countInterval = 5 * time.Second
	countTimeout  = 5 * time.Second
	// etcd finishes a count even after its timeout, so an early retry would add to the load.
	countTimeoutPause = time.Minute
)

// A countSchedule decides when keys may be counted. It identifies each etcd process by its
// connection. It does no I/O, reads no clock, and is not safe for concurrent use.
type countSchedule struct {
	limiter *rate.Limiter
	states  map[*cluster.Conn]countState

	// lastAttempt lets begin recognize a retry. lastTimeout holds the processes that are paused.
	lastAttempt, lastTimeout countAttempt
}

// A countState is the progress of one process. The zero value describes a new process.
type countState struct {
	phase countPhase
	tries int // the attempts that the process has used up
}

type countPhase int

const (
	awaitingCount    countPhase = iota
	awaitingRevision            // the key count has matched a majority, but the revision has not yet
	finished                    // the process has passed, was in the minority, or has denied a request
)

// A countAttempt records which processes were to be counted, and when the attempt began or timed
// out.
type countAttempt struct {
	conns []*cluster.Conn
	at    time.Time
}

func newCountSchedule() *countSchedule {
	return &countSchedule{
		limiter: rate.NewLimiter(rate.Every(countInterval), countBurst),
		states:  map[*cluster.Conn]countState{},
	}
}

// isDue reports whether counting conns would be useful: they must be a majority of numVoters, at
// least two, and include a process that needs a count.
//
// A paused process cannot cause a count. It is still counted when another process needs a count,
// because that process can pass only by matching a majority.
func (s *countSchedule) isDue(now time.Time, conns []*cluster.Conn, numVoters int) bool {
	needsCount := func(conn *cluster.Conn) bool {
		isPaused := slices.Contains(s.lastTimeout.conns, conn) && now.Sub(s.lastTimeout.at) < countTimeoutPause
		state := s.states[conn]
		return state.phase == awaitingCount && state.tries < maxCountTries && !isPaused
	}
	return len(conns) > 1 && quorum.IsMajority(len(conns), numVoters) && slices.ContainsFunc(conns, needsCount)
}

// begin reports whether the limits allow an attempt on conns, and if so, records the attempt. It
// does not take a token; the caller does that with takeToken.
//
// Repeated attempts on the same processes are spaced out, and never get the last token. Suppose
// that two voters have different counts while the third is down. Their retries leave a token, so
// the third voter can be counted, and break the tie, as soon as it returns.
func (s *countSchedule) begin(now time.Time, conns []*cluster.Conn) bool {
	tokens := s.limiter.TokensAt(now)
	if tokens < 1 {
		return false
	}
	isRetry := slices.Equal(conns, s.lastAttempt.conns)
	if isRetry && (tokens < 2 || now.Sub(s.lastAttempt.at) < minPollPause) {
		return false
	}

	s.lastAttempt = countAttempt{conns, now}
	return true
}

// takeToken charges an attempt to the rate limit, and reports whether a token was left.
func (s *countSchedule) takeToken(now time.Time) bool { return s.limiter.AllowN(now, 1) }

func (s *countSchedule) useTry(conn *cluster.Conn) {
	state := s.states[conn]
	state.tries++
	s.states[conn] = state
}

func (s *countSchedule) passCount(conn *cluster.Conn) {
	s.states[conn] = countState{phase: awaitingRevision}
}
func (s *countSchedule) finish(conn *cluster.Conn) { s.states[conn] = countState{phase: finished} }

// failCount records that a process was in the minority or has denied a request. A process is also
// counted for the sake of its peers, and a failure then does not undo its earlier pass.
func (s *countSchedule) failCount(conn *cluster.Conn) {
	if s.states[conn].phase == awaitingCount {
		s.finish(conn)
	}
}

// counted returns the processes that have passed the count, and need only a matching revision.
func (s *countSchedule) counted() (conns []*cluster.Conn) {
	for conn, state := range s.states {
		if state.phase == awaitingRevision {
			conns = append(conns, conn)
		}
	}
	return conns
}

// recordTimeout pauses all processes of the current attempt for countTimeoutPause.
func (s *countSchedule) recordTimeout(now time.Time) {
	s.lastTimeout = countAttempt{s.lastAttempt.conns, now}
}

// prune forgets the processes whose connections have ended.
func (s *countSchedule) prune() {
	maps.DeleteFunc(s.states, func(conn *cluster.Conn, _ countState) bool { return !conn.Alive() })
}
