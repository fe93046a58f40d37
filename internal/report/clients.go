package report

// A ClientStatus describes what the clients of a proxy have experienced. Refused connections do not
// affect the report's status, because anyone who can reach the port can cause them.
type ClientStatus struct {
	// Safety says how well the proxy serves and protects its own connections.
	Safety ClientSafety `json:"safety"`
	// Headline is the safety in words. Its wording may change between releases.
	Headline string `json:"headline"`
	// Summary says where the clients go and what limits their safety, in one or more sentences. Its
	// wording may change between releases.
	Summary string `json:"summary"`
	// Connections is the number of connections that are being relayed. Unlike the members' counts, it
	// includes connections to load balancers and to endpoints that have not identified themselves.
	Connections int `json:"connections"`
	// Table lists up to 50 of the clients that are connected or have been active in the last five minutes. Those that
	// need attention come first. It is empty with --shadow=false, and for a user from whom key names are hidden.
	Table List[ClientRow] `json:"table"`
	// NumUnlisted is the number of such clients that are not in the table.
	NumUnlisted int `json:"unlisted,omitempty"`
	// ListenURLs lists the configured client URLs.
	ListenURLs List[string] `json:"listen_urls"`
	// ResetsWatches is true if --reset-watches is in effect, as auto or as true.
	ResetsWatches bool `json:"resets_watches"`
	// MayHaveStaleCaches is true if clients may still hold data from a member that diverged in the
	// open or the last incident. It stays true after they restart, which Parallax cannot see.
	MayHaveStaleCaches bool `json:"stale_caches,omitempty"`
	// HasServed is true once a member has responded to a client of this process.
	HasServed bool `json:"has_served"`
	// HasRecentRefusal is true if a client was refused in the last five minutes. A refusal for lack of
	// a member stops counting once a member has accepted a new connection.
	HasRecentRefusal bool `json:"has_recent_refusal"`
	// IsRefusing is true if there is a recent refusal, no connection has been accepted since, and none
	// is open.
	IsRefusing bool `json:"refusing"`
	// DrainsDivergent is false if the proxy is configured to leave its clients on a
	// divergent member.
	DrainsDivergent bool `json:"drains_divergent"`
	// Refusals holds the latest series of refused connections for each reason. A series is listed
	// for a day after its last refusal.
	Refusals List[Refusal] `json:"refusals"`
	// Failovers holds the last five failovers of this process, oldest first.
	Failovers List[Failover] `json:"failovers"`
	// Majority describes --wait-for-majority. It is absent unless that option is in effect.
	Majority *MajorityStatus `json:"majority,omitempty"`
	// Details holds lines that describe the other fields. Their wording may change between releases.
	Details List[Detail] `json:"details"`
}

// A ClientSafety says how well a proxy serves and protects its own connections. It says nothing about
// clients that also reach etcd in another way. If several values apply,
// the first in this list is reported.
type ClientSafety string

const (
	// SafetyNotServed means that requests fail: no member can serve clients, the cluster has no leader, responses
	// are withheld, an etcd alarm blocks writes, or all clients are being refused.
	SafetyNotServed ClientSafety = "not_served"
	// SafetyAtRisk means that clients can reach a member whose data is known to differ.
	SafetyAtRisk ClientSafety = "at_risk"
	// SafetyDegraded means that clients are not known to be at risk, but that Parallax might not
	// notice a divergence, could not protect the clients as configured, has recently refused a
	// connection, or knows of an expired certificate.
	SafetyDegraded ClientSafety = "degraded"
	// SafetyNoClients means that no client is connected, or that the connected clients are idle: responses wait for
	// a majority, but none has been protected on an open connection or in the last five minutes.
	SafetyNoClients ClientSafety = "no_clients"
	// SafetyMoved means that clients have left a divergent member, but may still cache its data.
	SafetyMoved ClientSafety = "moved"
	// SafetyProtected means that responses wait for a majority, and that one has been protected on an open connection
	// or in the last five minutes. This is the healthy state by default.
	SafetyProtected ClientSafety = "protected"
	// SafetyMonitored means that clients use only members that are being compared and are not known to
	// differ, but that some or all responses do not wait for a majority. A client can then read wrong
	// data before Parallax moves it. This is the healthy state with --wait-for-majority=false, while a
	// connected client is unprotected, and for five minutes after a call or a connection that could not be decoded.
	SafetyMonitored ClientSafety = "monitored"
)

// A MajorityStatus says whether responses wait for a majority of the voters, and counts the
// responses since the process started.
type MajorityStatus struct {
	// State says how responses are currently handled.
	State MajorityState `json:"state"`
	// AreReadsUnprotected is true if the state is active, but records that the checksums cannot confirm are not
	// being verified, because the cluster could lose its quorum if a verification read crashed a
	// member.
	AreReadsUnprotected bool `json:"reads_unprotected,omitempty"`
	// Protected is the number of responses that a majority confirmed.
	Protected int64 `json:"protected"`
	// Unprotected is the number of responses that were relayed without a majority.
	Unprotected int64 `json:"unprotected"`
	// Withheld is the number of disputed responses whose connection was closed.
	Withheld int64 `json:"withheld"`
	// UnprotectedConnections is the number of open connections that use a WebSocket or cannot be
	// decoded. Their responses do not wait for a majority, and are not counted.
	UnprotectedConnections int64 `json:"unprotected_connections"`
	// UnprotectedWriteAt is the last time at which a write may have been acknowledged without a
	// majority. It is absent if there has been no such write.
	UnprotectedWriteAt Time `json:"unprotected_write_at,omitzero"`
}

// A MajorityState is the state of --wait-for-majority.
type MajorityState string

const (
	// MajorityActive means that the responses of all usable voters are protected.
	MajorityActive MajorityState = "active"
	// MajorityInactive means that responses from at least one voter are relayed without a majority.
	MajorityInactive MajorityState = "inactive"
	// MajorityWithholding means that responses from at least one voter are withheld because they
	// are disputed.
	MajorityWithholding MajorityState = "withholding"
)

// A Refusal is a series of client connections, less than five minutes apart, that were
// closed for the same reason before a member had served them.
type Refusal struct {
	// Reason says why the connections were refused. It matches the reason label of
	// parallax_proxy_connections_rejected_total.
	Reason string `json:"reason"`
	// Connections is the number of connections in the series.
	Connections int64 `json:"connections"`
	// FirstAt is when the first connection was refused.
	FirstAt Time `json:"first_at"`
	// LastAt is when the last connection was refused.
	LastAt Time `json:"last_at"`
	// Address is the IP address of the last client, or "unix". It is absent if the
	// connection could not be accepted.
	Address string `json:"address,omitempty"`
	// Detail explains the last refusal. Its wording may change between releases.
	Detail string `json:"detail"`
}

// A Failover is a period during which clients had to avoid an unhealthy member that they
// were using.
type Failover struct {
	// Member is the name of the unhealthy member, or its endpoint if it has not identified itself.
	Member string `json:"member"`
	// Cause says what Parallax observed first.
	Cause FailoverCause `json:"cause"`
	// Action is the strongest action that the proxy took on the member's client connections. From
	// weakest to strongest, the actions are "redirect" (moves new requests), "close_when_idle"
	// (also moves watches) and "close". It is absent if the connections ended on their own.
	Action string `json:"action,omitempty"`
	// Connections is the number of client connections to which the action was applied.
	Connections int64 `json:"connections"`
	// StartedAt is when the member was found to be unhealthy.
	StartedAt Time `json:"started_at"`
	// EndedAt is when the member passed a probe again, or was excluded for another reason. It is
	// absent while the failover is ongoing.
	EndedAt Time `json:"ended_at,omitzero"`
}

// A FailoverCause says how a member was unhealthy.
type FailoverCause string

const (
	// FailoverUnreachable means that the member sent no response of any kind, or that the
	// connection to it ended, as it does during a restart.
	FailoverUnreachable FailoverCause = "unreachable"
	// FailoverNoLeader means that the member had no leader.
	FailoverNoLeader FailoverCause = "no_leader"
	// FailoverStalled means that the member was alive, but did not serve requests in time.
	FailoverStalled FailoverCause = "stalled"
)

// A MemberRouting says whether a proxy sends clients to a member.
type MemberRouting string

const (
	// RoutingInRotation means that the member is healthy, and clients can be sent to it.
	RoutingInRotation MemberRouting = "in_rotation"
	// RoutingOutOfRotation means that the member gets new clients only as a last resort, if at all.
	RoutingOutOfRotation MemberRouting = "out_of_rotation"
	// RoutingDrained means that the member is divergent, and no client can reach it.
	RoutingDrained MemberRouting = "drained"
)
