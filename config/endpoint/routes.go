package endpoint

// Routes specifies which endpoints receive client connections. It is computed
// from the results of probing the members, and passed to the proxy.
type Routes struct {
	// Priority holds groups of endpoints for new connections, from most to least
	// preferred. A connection goes to the first endpoint that is reachable.
	// Endpoints in the same group are used in round-robin order.
	Priority [][]Endpoint
	// Draining lists the endpoints whose existing clients are moved to other
	// endpoints, a few at a time.
	Draining []Endpoint
	// DrainAtOnce lists the endpoints that serve no requests. If one of them is
	// also in Draining, all of its clients are moved at the same time.
	DrainAtOnce []Endpoint
	// Excluded lists the endpoints that must not have any clients. Existing
	// connections to them are closed immediately.
	Excluded []Endpoint
}
