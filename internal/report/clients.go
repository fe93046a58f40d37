package report

// A ClientStatus describes what the clients of a proxy have experienced. Any stranger can
// cause a refusal, so it does not affect the status of the report.
type ClientStatus struct {
	// HasServed is true once a member has responded to a client of this process.
	HasServed bool `json:"has_served"`
	// HasRecentRefusal is true if a client was refused in the last five minutes.
	HasRecentRefusal bool `json:"has_recent_refusal"`
	// IsRefusing is true if, in addition, none has been served since.
	IsRefusing bool `json:"refusing"`
	// DrainsDivergent is false if the proxy is configured to leave its clients on a
	// divergent member.
	DrainsDivergent bool `json:"drains_divergent"`
	// Refusals holds the latest series of refusals for each reason, for a day.
	Refusals List[Refusal] `json:"refusals"`
	// Failovers holds the last five failovers of this process, oldest first.
	Failovers List[Failover] `json:"failovers"`
	// Majority describes --wait-for-majority. It is absent unless that is set.
	Majority *MajorityStatus `json:"majority,omitempty"`
	// Details holds lines that describe the other fields. Their wording may change between releases.
	Details List[Detail] `json:"details"`
}

// A MajorityStatus says whether responses wait for a majority of the voters, and counts
// them since the process started.
type MajorityStatus struct {
	// State says what would become of the next response.
	State MajorityState `json:"state"`
	// AreReadsUnprotected is true if the state is active, but stored records are not verified,
	// because a member is down or a read has broken a connection.
	AreReadsUnprotected bool `json:"reads_unprotected,omitempty"`
	// Protected is the number of responses with which a majority agreed.
	Protected int64 `json:"protected"`
	// Unprotected is the number of responses that were relayed without a majority.
	Unprotected int64 `json:"unprotected"`
	// Withheld is the number of disputed responses whose connection was closed.
	Withheld int64 `json:"withheld"`
	// UnprotectedConnections is the number of open connections whose responses neither
	// wait nor are counted, because they use HTTP/1.1 or cannot be decoded.
	UnprotectedConnections int64 `json:"unprotected_connections"`
	// UnprotectedWriteAt is the last time at which a write may have been acknowledged
	// without a majority. It is absent if there has been none.
	UnprotectedWriteAt Time `json:"unprotected_write_at,omitzero"`
}

// A MajorityState is the state of --wait-for-majority.
type MajorityState string

const (
	// MajorityActive means that the responses of all usable voters are protected.
	MajorityActive MajorityState = "active"
	// MajorityInactive means that those of at least one are relayed without a majority.
	MajorityInactive MajorityState = "inactive"
	// MajorityWithholding means that those of at least one are disputed.
	MajorityWithholding MajorityState = "withholding"
)

// A Refusal is a series of client connections, less than five minutes apart, that were
// closed for the same reason before a member had served them.
type Refusal struct {
	// Reason is the label of parallax_proxy_connections_rejected_total.
	Reason string `json:"reason"`
	// Connections is the number of those connections.
	Connections int64 `json:"connections"`
	// FirstAt is when the first of them was refused.
	FirstAt Time `json:"first_at"`
	// LastAt is when the last of them was refused.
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
	// Member is the name of that member, or its endpoint if it has not identified itself.
	Member string `json:"member"`
	// Cause says what Parallax observed first.
	Cause FailoverCause `json:"cause"`
	// Action is the most that the proxy did to the connections: "redirect", which moves
	// new requests, "close_when_idle", which also moves watches, or "close". It is absent if they
	// ended by themselves.
	Action string `json:"action,omitempty"`
	// Connections is the number of client connections to which the action was applied.
	Connections int64 `json:"connections"`
	// StartedAt is when the member was found to be unhealthy.
	StartedAt Time `json:"started_at"`
	// EndedAt is when it passed a probe again, or was excluded for another reason. It is
	// absent until then.
	EndedAt Time `json:"ended_at,omitzero"`
}

// A FailoverCause is the way in which a member was unhealthy.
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
	// RoutingAvoided means that the member gets new clients at most as a last resort.
	RoutingAvoided MemberRouting = "avoided"
	// RoutingDrained means that the member is divergent, and no client can reach it.
	RoutingDrained MemberRouting = "drained"
)
