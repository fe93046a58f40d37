// Package incidentlog renders the typed events of package incident as the lines
// of the divergence log, as messages for operators, and as metrics. It redacts
// and escapes keys and names.
package incidentlog

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"iter"
	"slices"
	"strconv"
	"time"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// Schema identifies the JSON format of an [Event], which is documented in
// docs/divergence-log.md.
const Schema = "parallax.divergence/v1"

// A Renderer converts the events and keys of an [incident.Tracker] to their
// output format.
type Renderer struct {
	// ClusterName is the cluster's display name. If it is empty, messages use
	// the cluster ID.
	ClusterName string

	// RedactKey returns a key's name as it may appear in output. If nil, names
	// are not redacted.
	RedactKey func(key string, createRevision int64) string

	// DiagnoseFlags are added to the "parallax diagnose" command that events
	// suggest.
	DiagnoseFlags []string
}

// An Event describes the complete state of the incident at one point in time.
// It is written to the divergence log as one line of JSON.
type Event struct {
	Schema string `json:"schema"`
	Seq    int64  `json:"seq"` // sequence number assigned by the event log
	Time   string `json:"time"`

	// Synced points to false if the event should have been written to disk but
	// has not been yet. Otherwise it is nil.
	Synced *bool `json:"synced,omitempty"`

	Level       string               `json:"level"`
	Type        incident.EventType   `json:"event"`
	Reason      incident.CloseReason `json:"reason,omitempty"` // set only in closing events
	Message     string               `json:"message"`
	ClusterID   string               `json:"cluster_id"`
	ClusterName string               `json:"cluster_name"`
	OpenedAt    string               `json:"opened,omitempty"`

	// Members lists only the members that diverge from the majority, most
	// severe first. It may include an entry for unattributed divergences.
	Members []MemberSummary `json:"members"`

	Keys        []DivergentKey  `json:"keys"` // a sample of the divergent keys
	Timeline    []TimelineEntry `json:"timeline"`
	NextCommand string          `json:"next"` // the command that the operator should run
}

// A MemberSummary holds the divergence counts of one member. If Name and ID are
// empty, it holds the counts of divergences that have no majority.
type MemberSummary struct {
	Name string `json:"name"`
	ID   string `json:"id"`
	incident.Counts

	// IsLowerBound is set if at least one of the counts is only a lower bound.
	IsLowerBound bool `json:"at_least,omitempty"`

	// MajorityUnverified is set if a snapshot transfer between the members that
	// agree against this one cannot be ruled out. The member is not drained.
	MajorityUnverified bool `json:"majority_unverified,omitempty"`
}

// A DivergentKey describes a key on which members disagree.
type DivergentKey struct {
	Key       string   `json:"key"`
	KeyBase64 string   `json:"key_base64,omitempty"` // set if Key had to be escaped
	Category  string   `json:"differs"`              // the most severe way in which the key differs
	Members   []string `json:"members"`              // names of the minority members in that category

	// Revision is the highest revision at which the divergence was confirmed.
	// Revision and Groups are set by [Renderer.KeysJSON], and omitted
	// from events.
	Revision int64   `json:"seen,omitempty"`
	Groups   []Group `json:"sides,omitempty"`
}

// A Group describes the version of a divergent key that a set of members
// stores.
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

// A TimelineEntry records a notable point in the history of an incident.
type TimelineEntry struct {
	Time    string `json:"time"`
	Message string `json:"message"`
}

const (
	// maxEventBytes limits the size of an encoded event, because CRI-O splits
	// log lines that exceed 8 KiB.
	maxEventBytes = 8000

	// maxSeq is an upper bound on sequence numbers, which is used to reserve
	// space for one in an event.
	maxSeq = 1 << 53
)

// JSON encodes the event as a newline-terminated line with the given sequence
// number. If synced is false, the line states that it is not yet on disk.
func (e Event) JSON(seq int64, synced bool) []byte {
	e.Seq = seq
	if !synced {
		e.Synced = &synced
	}
	return encodeJSONLine(e)
}

func encodeJSONLine(v any) []byte {
	var buf bytes.Buffer
	encoder := json.NewEncoder(&buf)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		// The types in this package contain nothing that can fail to encode.
		panic("incidentlog: a line cannot be encoded: " + err.Error())
	}
	return escape.JSON(buf.Bytes())
}

// Status returns an event that describes a snapshot. Its type is
// [incident.EventChanged] while the cluster is divergent and
// [incident.EventClosed] otherwise.
func (r Renderer) Status(s incident.Snapshot) Event {
	if s.IsOpen() {
		return r.Event(incident.Event{Type: incident.EventChanged, Snapshot: s})
	}
	return r.Event(incident.Event{Type: incident.EventClosed, Snapshot: s})
}

// Event renders e. The result lists the longest prefix of e.Keys that fits
// within the size limit of a line.
func (r Renderer) Event(e incident.Event) Event {
	event := Event{
		Schema:      Schema,
		Time:        formatTimestamp(e.Time),
		Level:       "error",
		Type:        e.Type,
		Message:     r.formatMessage(e.Snapshot),
		ClusterID:   formatID(e.ClusterID),
		ClusterName: escapeName(r.ClusterName),
		Members:     []MemberSummary{},
		Keys:        []DivergentKey{},
		Timeline:    []TimelineEntry{},
		NextCommand: r.diagnoseCommand(e.ClusterMembers),
	}
	for _, m := range e.Members {
		event.Members = append(event.Members, describeSummary(m.MemberSummary))
	}
	for _, entry := range e.Timeline {
		event.Timeline = append(event.Timeline, TimelineEntry{formatTimestamp(entry.Time), describeEntry(entry)})
	}
	if !e.FirstOpenedAt.IsZero() {
		event.OpenedAt = formatTimestamp(e.FirstOpenedAt)
	}
	if !e.IsOpen() {
		event.Level = "info"
		event.Reason = e.Closure.Reason
		event.NextCommand = ""
		return event
	}

	remainingBytes := maxEventBytes - len(event.JSON(maxSeq, false))
	for _, d := range e.Keys {
		key := r.describeKey(d, maxEventKeyLen)
		// The encoded key's trailing newline accounts for the separating comma.
		remainingBytes -= len(encodeJSONLine(key))
		if remainingBytes <= 0 {
			break
		}
		event.Keys = append(event.Keys, key)
	}
	return event
}

func describeSummary(m incident.MemberSummary) MemberSummary {
	summary := MemberSummary{Counts: m.Counts, IsLowerBound: m.IsLowerBound, MajorityUnverified: m.MajorityUnverified}
	if !m.IsUnattributed() {
		summary.Name = displayName(m.MemberRef)
		summary.ID = m.ID.String()
	}
	return summary
}

// KeysJSON yields each key as a [DivergentKey] that is encoded as one line of
// JSON.
func (r Renderer) KeysJSON(keys iter.Seq[incident.DivergentKey]) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for key := range keys {
			if !yield(encodeJSONLine(r.describeKeyWithGroups(key))) {
				return
			}
		}
	}
}

func (r Renderer) redactedName(d incident.DivergentKey) string {
	if r.RedactKey == nil {
		return string(d.Key)
	}
	return r.RedactKey(string(d.Key), d.CreateRevision)
}

// describeKey returns the short description of a key that events use. The name
// is redacted, escaped and truncated to about maxKeyLen bytes.
func (r Renderer) describeKey(d incident.DivergentKey, maxKeyLen int) DivergentKey {
	key := DivergentKey{Members: displayNames(d.Minority)}
	key.Key, key.KeyBase64 = escapeForDisplay(r.redactedName(d), maxKeyLen)
	if len(d.Groups) > 1 {
		key.Category = d.Category.String()
	}
	slices.Sort(key.Members)
	return key
}

// describeKeyWithGroups returns the full description of a key, including what
// each group of members stores.
func (r Renderer) describeKeyWithGroups(d incident.DivergentKey) DivergentKey {
	// Allow for every byte of the name to be escaped.
	key := r.describeKey(d, len(d.Key)*len(`\x00`))
	key.Revision = d.Revision

	for _, g := range d.Groups {
		group := Group{Members: displayNames(g.Members), ModRevision: g.Revision}
		if kv := g.KV; kv != nil {
			group.Present = true
			group.Size = g.Digest.Size
			group.Hash = hex.EncodeToString(g.Digest.Hash[:])
			group.CreateRevision = kv.CreateRevision
			group.Version = kv.Version
			if kv.Lease != 0 {
				group.Lease = formatID(uint64(kv.Lease))
			}
		}
		slices.Sort(group.Members)
		key.Groups = append(key.Groups, group)
	}
	return key
}

const timestampLayout = "2006-01-02T15:04:05.000Z"

func formatTimestamp(t time.Time) string {
	return t.UTC().Format(timestampLayout)
}

func formatID(id uint64) string {
	return strconv.FormatUint(id, 16)
}
