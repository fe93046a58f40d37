package report

// A LogEventType is the type of a line in the divergence log.
type LogEventType string

const (
	// EventOpened means that a divergence was confirmed while no incident was
	// open.
	EventOpened LogEventType = "opened"
	// EventUpdated means that the open incident has changed.
	EventUpdated LogEventType = "updated"
	// EventResolved means that the incident was closed.
	EventResolved LogEventType = "resolved"
	// EventVerified means that the first full scan after startup found all
	// members consistent, and no incident was open.
	EventVerified LogEventType = "verified"
	// EventViolation means that a response violated one of etcd's API guarantees.
	// Unlike the other events, it does not describe the state of the incident, and
	// its status is always inconclusive.
	EventViolation LogEventType = "violation"
)

// An Incident is a period during which the members of a cluster are divergent. A
// cluster has at most one open incident, however many differences there are.
type Incident struct {
	// ID identifies the incident. All events of one incident have the same ID,
	// including those after it is reopened.
	ID string `json:"id"`
	// OpenedAt is when the incident was first opened.
	OpenedAt Time `json:"opened_at"`
	// Resolution says why the incident was closed. Only resolved events have it.
	Resolution IncidentResolution `json:"resolution,omitempty"`
	// Timeline lists notable moments before and during the incident, oldest
	// first.
	Timeline List[TimelineEntry] `json:"timeline"`
}

// An IncidentResolution is the reason why an incident was closed.
type IncidentResolution string

const (
	// ResolutionConsistent means that the members were found consistent again.
	ResolutionConsistent IncidentResolution = "consistent"
	// ResolutionAbandoned means that the members can no longer be compared,
	// because the cluster was replaced or fewer than two members remain.
	ResolutionAbandoned IncidentResolution = "abandoned"
)

// A TimelineEntry is a notable moment in the history of an incident.
type TimelineEntry struct {
	// Time is when the event that this timeline entry describes occurred.
	Time Time `json:"time"`
	// Message says what happened. Its wording may change between releases.
	Message string `json:"message"`
}
