package endpoint

// Routes specifies which endpoints receive client connections. It is computed
// from the results of probing the members, and passed to the proxy.
type Routes struct {
	// Priority holds groups of endpoints for new connections, from most to least
	// preferred. A connection goes to the first endpoint that is reachable.
	// Endpoints in the same group are used in round-robin order.
	Priority [][]Endpoint
	// Actions holds the endpoints whose open connections must leave.
	Actions map[Endpoint]Action
	// Checks says for each known endpoint whether its member has been checked.
	Checks map[Endpoint]CheckState
	// BeingChecked holds the endpoints whose check is pending, and whose member has responded.
	BeingChecked []Endpoint
}

// A CheckState says whether the process at an endpoint has been found to have the same
// revision and number of keys as a majority of the voters.
type CheckState int

const (
	// CheckImpossible means that no check can be expected.
	CheckImpossible CheckState = iota
	// CheckPending means that the process may be new, so that clients should wait.
	CheckPending
	// CheckPassed means that the process agrees with a majority.
	CheckPassed
)

// An Action says what happens to the open connections to an endpoint. The higher
// the value, the more it disrupts the clients.
type Action int

const (
	// Keep leaves the connections alone.
	Keep Action = iota
	// Return moves new requests from a healthy member to a preferred one. Open streams
	// and HTTP/1.1 connections stay.
	Return
	// Redirect moves new requests away from a stalled member. Open watches stay,
	// because they could not resume after a compaction. A connection that may be
	// waiting for the renewal of a lease is closed when idle instead.
	Redirect
	// CloseWhenIdle moves new requests, and closes each connection when it is idle.
	CloseWhenIdle
	// Close closes the connections at once, and fails the requests in flight.
	Close
)

var actionNames = [...]string{
	Keep: "keep", Return: "return", Redirect: "redirect", CloseWhenIdle: "close_when_idle", Close: "close",
}

// String returns the name of a in lower case.
func (a Action) String() string { return actionNames[a] }
