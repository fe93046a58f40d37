package report

// An Incident is a period during which the members of a cluster are divergent.
// A cluster has at most one open incident, however many differences there are.
type Incident struct {
	// ID identifies the incident, here and in the divergence log.
	ID string `json:"id"`
	// OpenedAt is when the first difference was confirmed.
	OpenedAt Time `json:"opened_at"`
}
