package report

// MonitoringStatus describes what a running "parallax serve" is checking.
type MonitoringStatus struct {
	// Instance identifies the process that produced the report.
	Instance Instance `json:"instance"`
	// Mode says whether the instance relays client traffic.
	Mode ServeMode `json:"mode"`
	// Headline says in a few words whether the members have the same data. It is normally the
	// report's status. Its wording may change between releases.
	Headline string `json:"headline"`
	// Settings describes the process and its client listeners, and then the flags that protect clients. Its
	// wording may change between releases.
	Settings List[Detail] `json:"settings"`
	// LastHour has an entry for each of the last 60 minutes in which the instance was running, oldest
	// first. The last minute is not over yet.
	LastHour List[Minute] `json:"last_hour"`
	// FullScan describes the background scan of all keys. It is absent if
	// periodic scans are disabled.
	FullScan *FullScanStatus `json:"full_scan,omitempty"`
	// RecentKeys is the number of keys that were compared in the last hour. A key is
	// counted every time it is compared.
	RecentKeys int64 `json:"recent_keys"`
	// Activity describes recent_keys and full_scan. Its wording may change between releases.
	Activity List[Detail] `json:"activity"`
	// LogCommand is a shell command that prints this instance's divergence log on its host.
	LogCommand string `json:"log_command,omitempty"`

	// Clients says whether clients are served. Only a proxy reports it.
	Clients *ClientStatus `json:"clients,omitempty"`
	// Traffic counts client requests since the instance started.
	Traffic TrafficCounts `json:"traffic"`
}

func (m *MonitoringStatus) isDegraded() bool {
	return m.Clients != nil && m.Clients.Safety == SafetyDegraded
}

// A Minute counts what an instance did in one minute.
type Minute struct {
	// StartedAt is the start of the minute.
	StartedAt Time `json:"started_at"`
	// Requests is the number of gRPC and gateway calls that clients started.
	Requests int64 `json:"requests"`
	// KeysCompared is the number of keys that were compared.
	KeysCompared int64 `json:"keys_compared"`
	// Unprotected is the number of responses that --wait-for-majority relayed without a majority.
	Unprotected int64 `json:"unprotected"`
}

// An Instance identifies a running "parallax serve". If several instances are configured with the
// same admin address, only one of them responds there.
type Instance struct {
	// Host is the name of the instance's host or pod.
	Host string `json:"host"`
	// PID is the instance's process ID.
	PID int `json:"pid"`
	// Version is the version of Parallax that the instance runs.
	Version string `json:"version,omitempty"`
	// StartedAt is when the instance started.
	StartedAt Time `json:"started_at,omitzero"`
	// ListenURLs lists the instance's configured client, admin and metrics URLs, in that order.
	ListenURLs List[string] `json:"listen_urls"`
}

// A ServeMode says whether an instance relays client traffic.
type ServeMode string

const (
	// ModeProxy means that the instance relays client connections to etcd.
	ModeProxy ServeMode = "proxy"
	// ModeObserver means that the instance has no client listener, and only
	// compares the members.
	ModeObserver ServeMode = "observer"
)

// A FullScanStatus describes the background scan of all keys.
type FullScanStatus struct {
	// InProgress is true while some keys have not been compared since startup, or
	// since an event such as a member restart made a new scan necessary.
	InProgress bool `json:"in_progress"`
	// FractionCompared estimates the fraction of the keys, from 0 to 1, that have
	// been compared since startup, or since the last event that made a new scan
	// necessary, such as a member restart.
	FractionCompared float64 `json:"progress"`
	// AllKeysVerifiedSince is the time of the last full scan: every key has been
	// compared on every member at or after this time. It is absent until a scan has
	// covered all keys.
	AllKeysVerifiedSince Time `json:"verified_since,omitzero"`
	// Keys is the number of keys in the last full scan.
	Keys int64 `json:"keys"`
	// OversizedKeys lists up to 100 keys whose values are too large to compare.
	OversizedKeys List[string] `json:"oversized_keys"`
}

// TrafficCounts counts client requests. The metrics have the details.
type TrafficCounts struct {
	// RelayedCalls is the number of gRPC and gateway calls that were relayed to etcd.
	RelayedCalls int64 `json:"relayed"`
}
