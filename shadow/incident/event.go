package incident

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"iter"
	"slices"
	"strconv"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/escape"
)

// Schema identifies the JSON format of an [Event], which is documented in
// docs/divergence-log.md.
const Schema = "parallax.divergence/v1"

// These are the values of [Event.Type].
const (
	EventOpened  = "opened"
	EventChanged = "changed"
	EventClosed  = "closed"
)

// These are the values of [Event.Reason] in a closing event.
const (
	// ReasonResolved means that the members were found to be consistent.
	ReasonResolved = "equal"

	// ReasonAbandoned means that the members can no longer be compared, because
	// the cluster was replaced or fewer than two members remain.
	ReasonAbandoned = "left"
)

// An Event describes the complete state of the incident at one point in time.
// It is written to the divergence log as one line of JSON.
type Event struct {
	Schema string `json:"schema"`
	Seq    int64  `json:"seq"` // sequence number assigned by the event log
	Time   string `json:"time"`

	// Synced points to false if the event should have been written to disk but
	// has not been yet. Otherwise it is nil.
	Synced *bool `json:"synced,omitempty"`

	Level       string `json:"level"`
	Type        string `json:"event"`
	Reason      string `json:"reason,omitempty"` // set only in closing events
	Message     string `json:"message"`
	ClusterID   string `json:"cluster_id"`
	ClusterName string `json:"cluster_name"`
	OpenedAt    string `json:"opened,omitempty"`

	// Members lists only the members that diverge from the majority, most
	// severe first. It may include an entry for unattributed divergences.
	Members []MemberSummary `json:"members"`

	Keys        []DivergentKey  `json:"keys"` // a sample of the divergent keys
	Timeline    []TimelineEntry `json:"timeline"`
	NextCommand string          `json:"next"` // the command that the operator should run
}

// A MemberSummary holds the divergence counts of one member. If Name and ID are
// empty, it holds the counts of divergences that have no majority. Summaries
// are compared with == to decide whether a new event is needed.
type MemberSummary struct {
	memberID quorum.MemberID
	Name     string `json:"name"`
	ID       string `json:"id"`
	Counts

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
	// Revision and Groups are set by [Tracker.DivergentKeysJSON], and omitted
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
	maxKeysPerEvent    = 20
	maxMembersPerEvent = 10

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
		panic("incident: a line cannot be encoded: " + err.Error())
	}
	return escape.JSON(buf.Bytes())
}

// Status returns an event that describes the current state, without emitting it
// or opening or closing the incident. Its type is [EventChanged] while the
// cluster is divergent and [EventClosed] otherwise.
func (t *Tracker) Status(now time.Time) Event {
	t.mu.Lock()
	defer t.mu.Unlock()

	members := t.summarizeMembers()
	if t.isDivergent(members) {
		return t.buildEvent(EventChanged, "", members, now)
	}
	return t.buildEvent(EventClosed, ReasonResolved, nil, now)
}

// isDivergent reports whether an incident is open, or will be opened by the
// next event.
func (t *Tracker) isDivergent(members []MemberSummary) bool {
	return t.isOpen || len(members) > 0
}

// buildEvent returns an event for the current state. Unless it is a closing
// event, it includes as many divergent keys as fit within maxEventBytes.
func (t *Tracker) buildEvent(eventType, reason string, members []MemberSummary, now time.Time) Event {
	event := Event{
		Schema:      Schema,
		Time:        formatTimestamp(now),
		Level:       "error",
		Type:        eventType,
		Reason:      reason,
		Message:     t.formatMessage(eventType, reason, members),
		ClusterID:   formatID(t.clusterID),
		ClusterName: t.cfg.ClusterName,
		Members:     append([]MemberSummary{}, members...),
		Keys:        []DivergentKey{},
		Timeline:    t.timelineForEvent(eventType),
		NextCommand: t.diagnoseCommand(),
	}
	if !t.firstOpenedAt.IsZero() {
		event.OpenedAt = formatTimestamp(t.firstOpenedAt)
	}
	if eventType == EventClosed {
		event.Level = "info"
		event.NextCommand = ""
		return event
	}

	remainingBytes := maxEventBytes - len(event.JSON(maxSeq, false))
	for _, d := range t.keysForEvent() {
		key := t.describeKey(d, maxEventKeyLen)
		// The encoded key's trailing newline accounts for the separating comma.
		remainingBytes -= len(encodeJSONLine(key))
		if remainingBytes <= 0 {
			break
		}
		event.Keys = append(event.Keys, key)
	}
	return event
}

// keysForEvent returns the keys to list in the next event. Keys that have not
// been listed before come first, and otherwise newer keys precede older ones.
func (t *Tracker) keysForEvent() []*divergence {
	keys := slices.DeleteFunc(slices.Clone(t.trackedKeys()), func(d *divergence) bool { return len(d.groups) < 2 })
	slices.SortStableFunc(keys, func(a, b *divergence) int {
		switch {
		case a.wasReported == b.wasReported:
			return b.firstFoundAt.Compare(a.firstFoundAt)
		case a.wasReported:
			return 1
		}
		return -1
	})
	return keys[:min(len(keys), maxKeysPerEvent)]
}

// DivergentKeysJSON yields each tracked key in ascending order, as a
// [DivergentKey] that is encoded as one line of JSON. The tracker is not locked
// while the consumer runs, so a slow consumer cannot block it.
func (t *Tracker) DivergentKeysJSON() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var cursor subject
		for hasMore := true; hasMore; {
			var lines [][]byte
			lines, cursor, hasMore = t.encodeKeysAfter(cursor)
			for _, line := range lines {
				if !yield(line) {
					return
				}
			}
		}
	}
}

// encodeKeysAfter encodes a batch of the tracked keys that follow cursor, and
// returns the cursor for the next batch. It must be called without holding
// t.mu.
func (t *Tracker) encodeKeysAfter(cursor subject) (lines [][]byte, next subject, hasMore bool) {
	const batchSize = maxKeysPerEvent

	t.mu.Lock()
	defer t.mu.Unlock()

	keys := t.trackedKeys()
	start, found := searchSubject(keys, cursor)
	if found {
		start++
	}
	remaining := keys[start:]
	for _, d := range remaining[:min(len(remaining), batchSize)] {
		cursor = d.subject
		lines = append(lines, encodeJSONLine(t.describeKeyWithGroups(d)))
	}
	return lines, cursor, len(remaining) > batchSize
}

// describeKey returns the short description of a key that events use. The name
// is redacted, escaped and truncated to about maxKeyLen bytes.
func (t *Tracker) describeKey(d *divergence, maxKeyLen int) DivergentKey {
	key := DivergentKey{Members: []string{}}
	key.Key, key.KeyBase64 = escapeForDisplay(t.cfg.RedactKey(d.name, d.createRevision), maxKeyLen)

	mostSevere := numCategories
	d.forEachMinority(t.voterIDs, func(memberID quorum.MemberID, c Category, _ int64) {
		if c < mostSevere {
			mostSevere = c
			key.Category = c.String()
			key.Members = []string{}
		}
		if c == mostSevere && memberID != unattributed {
			key.Members = append(key.Members, t.lookupMember(memberID).displayName())
		}
	})
	slices.Sort(key.Members)
	return key
}

// describeKeyWithGroups returns the full description of a key, including what
// each group of members stores.
func (t *Tracker) describeKeyWithGroups(d *divergence) DivergentKey {
	// Allow for every byte of the name to be escaped.
	key := t.describeKey(d, len(d.name)*len(`\x00`))
	key.Revision = d.confirmedRevision

	for _, g := range d.groups {
		group := Group{ModRevision: g.Revision}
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
		for _, id := range g.Members {
			group.Members = append(group.Members, t.lookupMember(id).displayName())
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

// parseTimestamp parses a timestamp from a saved event. It returns now if the
// timestamp is invalid, or is in the future because the clock was set back.
func parseTimestamp(s string, now time.Time) time.Time {
	t, err := time.Parse(timestampLayout, s)
	if err != nil || t.After(now) {
		return now
	}
	return t
}

func formatID(id uint64) string {
	return strconv.FormatUint(id, 16)
}

// parseID parses a hexadecimal member or cluster ID. It returns zero for an
// empty or malformed string.
func parseID(s string) uint64 {
	id, _ := strconv.ParseUint(s, 16, 64)
	return id
}
