package cluster

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// An outcome is the classification of one probe. Routing, the problem log and the View all use it,
// and none of them looks at the probe's errors again. The zero value means that the endpoint has
// not been probed yet.
//
// status shows whether Parallax can query the member, while passed shows whether clients can use
// it. The two can differ. A member that rejects Parallax's password may still serve clients, and a
// member without a leader answers Status but cannot serve clients.
type outcome struct {
	status statusResult
	// problem says why the Status request failed. Its Cause is empty if the request succeeded.
	problem Problem

	health healthResult
	passed bool

	// isLearner and isLeaderless come from Status or, if Status failed, from the health check. If
	// neither response has this information, both fields keep their previous values.
	isLearner, isLeaderless bool
}

// A statusResult says what became of a probe's Status request.
type statusResult int

const (
	statusNotSent statusResult = iota
	// statusSilent means that the health check got no response either.
	statusSilent
	// statusBlocked means that only the health check got a response, as during a defragmentation.
	statusBlocked
	// statusHandshakeRefused means that a server is running, but that a certificate was rejected.
	statusHandshakeRefused
	// statusLoginPending means that the member asked for a login, which did not finish in time.
	statusLoginPending
	// statusLoginBlocked is statusLoginPending right after an unanswered request. A defragmentation
	// blocks Status until Parallax replaces the Conn, and then blocks the new login. The member must
	// stay drained throughout, whereas a login that is merely slow says nothing about its clients.
	statusLoginBlocked
	// statusRejected means that the member returned an error, or rejected the login.
	statusRejected
	statusOK
)

// isUnanswered reports whether the request got neither a result nor a rejection from the member.
func (r statusResult) isUnanswered() bool {
	return r == statusSilent || r == statusBlocked || r == statusHandshakeRefused || r == statusLoginBlocked
}

// isRefused reports whether the endpoint is alive, but rejects Parallax's certificate, its login or
// the request.
func (r statusResult) isRefused() bool { return r == statusHandshakeRefused || r == statusRejected }

// hasFailed reports whether the request was sent and did not succeed.
func (r statusResult) hasFailed() bool { return r != statusNotSent && r != statusOK }

// A Liveness describes how responsive an endpoint or a member is. Each value implies all lower
// values except Silent, so callers compare them with >=.
type Liveness int

const (
	// Silent means that the last probe got no response at all, or that there has been no probe.
	Silent Liveness = iota
	// Listening means that a server responded to the health check or the TLS handshake.
	Listening
	// Responding means that the server answered the Status request, even if only with an error.
	Responding
	// Connected means that the member has a [Conn], and so can be sent requests.
	Connected
	// Up means that the member last reported having a leader.
	Up
)

// liveness returns the level that this one probe proves, which is never higher than [Responding].
func (o outcome) liveness() Liveness {
	switch o.status {
	case statusNotSent, statusSilent:
		return Silent
	case statusBlocked, statusHandshakeRefused:
		return Listening
	}
	return Responding
}

// acceptsClients reports whether the probe received a response that a relayed connection would have
// received too.
func (o outcome) acceptsClients() bool {
	return o.health != healthNoResponse && o.health != healthTLSRejected
}

// classify returns the outcome of a probe that was sent on conn. prev is the outcome of the
// previous probe.
func (p *prober) classify(prev outcome, conn *Conn, responses probeResponses) outcome {
	o := outcome{health: responses.health, isLearner: prev.isLearner, isLeaderless: prev.isLeaderless}
	o.status, o.problem = p.classifyStatus(prev, conn, responses)

	// The health check needs no credentials, so learners and leaderless members are recognized even
	// if Parallax cannot log in.
	switch {
	case o.status == statusOK:
		o.isLearner, o.isLeaderless = responses.status.GetIsLearner(), responses.status.GetLeader() == 0
	case o.health == healthServing, o.health == healthNotServing, o.health == healthNoLeader:
		o.isLearner, o.isLeaderless = false, o.health == healthNoLeader
	case o.health == healthLearner:
		o.isLearner, o.isLeaderless = true, false
	}

	// A member can pass the health check and still be unable to serve reads. Record the stall
	// unless the health check has a more specific result.
	if responses.isReadStalled && (o.health == healthServing || o.health == healthUnsupported) {
		o.health = healthStalled
	}

	// Judge the member as a client would. Refusing Parallax's own credentials is not a failure,
	// because clients bring theirs. Conversely, a successful Status is not enough if the member
	// rejects relayed connections.
	isHung := o.status.isUnanswered() && !o.status.isRefused()
	cannotServe := o.isLeaderless || o.health == healthNotServing || o.health == healthStalled
	rejectsClients := o.status == statusOK && !o.acceptsClients()
	o.passed = !isHung && !cannotServe && !rejectsClients
	return o
}

// classifyStatus returns the result of a probe's Status request and, if it failed, the reason.
func (p *prober) classifyStatus(prev outcome, conn *Conn, responses probeResponses) (statusResult, Problem) {
	err := responses.statusErr
	switch {
	case err == nil:
		return statusOK, Problem{}
	case isNoResponse(err):
		return p.classifyNoResponse(prev, conn, responses)
	case status.Code(err) != codes.Aborted:
		return statusRejected, p.auth.classifyStatusError(err)
	}

	// Aborted means that Parallax is not logged in; see interceptUnary.
	switch login := p.auth.loginProblem.Load(); {
	case login != nil && login.IsPermanent():
		return statusRejected, *login
	case prev.status.isUnanswered():
		return statusLoginBlocked, p.auth.classifyStatusError(err)
	}
	return statusLoginPending, p.auth.classifyStatusError(err)
}

// classifyNoResponse is classifyStatus for a request that got no response. gRPC reports a failed
// handshake as Unavailable, just like a member that is down, so the connection's own error decides.
func (p *prober) classifyNoResponse(prev outcome, conn *Conn, responses probeResponses) (statusResult, Problem) {
	problem := p.classifyConnectError(responses.connectErr, responses.statusErr)
	if responses.health == healthNoResponse {
		return statusSilent, problem
	}

	// A rejected certificate shows up sometimes as a TLS alert and sometimes as a reset connection.
	// While the server is alive and keeps dropping the connection, keep the earlier certificate
	// error rather than replace it with a vaguer error.
	switch {
	case problem.Cause.isTLSRefusal():
		return statusHandshakeRefused, problem
	case prev.problem.Cause.isTLSRefusal() && prev.status.isRefused() && conn.isLost.Load():
		return statusHandshakeRefused, prev.problem
	case responses.connectErr == nil:
		problem = Problem{Cause: CauseTimeout}
		problem.Message = "the endpoint accepts connections, but its Status requests time out"
	}

	if responses.health == healthTLSRejected {
		return statusHandshakeRefused, problem
	}
	return statusBlocked, problem
}
