package incidentlog

// A Group describes the version of a divergent key that a set of members
// stores. Only package check uses it.
type Group struct {
	Members        []string `json:"members"`
	Present        bool     `json:"present"`
	Size           int      `json:"size,omitempty"`
	Hash           string   `json:"hash,omitempty"` // truncated HMAC-SHA-256 of the value
	CreateRevision int64    `json:"create_revision,omitempty"`
	ModRevision    int64    `json:"mod_revision,omitempty"`
	Version        int64    `json:"version,omitempty"`
	Lease          string   `json:"lease,omitempty"`
}
