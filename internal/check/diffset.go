package check

import (
	"encoding/hex"
	"encoding/json"
	"hash/maphash"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report/incidentlog"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A diffSet collects the keys on which members or snapshot files disagree. It
// counts every such key once, and keeps the details of the first maxListed.
type diffSet struct {
	// tracker supplies the snapshot transfers between live members, which affect
	// how their votes are counted. It is nil if only files are compared.
	tracker *cluster.Tracker

	// maxListed limits the number of keys with details. Zero means no limit.
	maxListed int
	// hmacKey is the secret with which values are hashed for the output.
	hmacKey  []byte
	redactor *redact.Redactor

	// stream, if non-nil, receives each listed key as soon as it is found.
	stream *json.Encoder
	// streamErr is the first error from writing to stream.
	streamErr error

	// deletionRevision, if non-nil, returns the revision at which a snapshot file
	// deleted a key, or 0 if it is unknown. Live members do not expose this.
	deletionRevision func(memberID quorum.MemberID, key []byte) int64

	// contentDiffs holds the keys that differ in more than their revisions, for
	// example because they are missing or have different values.
	contentDiffs diffList
	// revisionOnlyDiffs holds the keys that differ only in their revisions, as
	// all later writes do after a member has skipped a raft log entry.
	revisionOnlyDiffs diffList

	// seenKeyHashes prevents a key from being counted twice.
	seenKeyHashes map[uint64]bool
	// minorities holds each distinct set of members that disagreed with the quorum
	// on a key, as comma-separated names. A key without a quorum adds "".
	minorities map[string]bool
	// lastMajority lists the members that formed the quorum for the most recent
	// divergent key that had one.
	lastMajority []quorum.MemberID
	// sharedVoteNotes holds the messages about members that count as one vote
	// because of a raft snapshot transfer.
	sharedVoteNotes map[string]bool
}

// keyHashSeed is the seed for diffSet.seenKeyHashes. It is global so that two
// sets can share that map.
var keyHashSeed = maphash.MakeSeed()

// A diffList counts the divergent keys of one kind, and has the details of the
// first ones.
type diffList struct {
	count  int64
	listed []keyDiff
}

// A keyDiff describes one key on which members or snapshot files disagree. It
// never contains the key's value.
type keyDiff struct {
	// Key is redacted, and formatted with [cli.FormatKey].
	Key string `json:"key"`
	// Revision is the revision at which the key was compared.
	Revision int64 `json:"revision"`
	// Fields names the fields of the key that differ.
	Fields []string `json:"fields"`
	// Minority names the members that disagree with a quorum, if there is one.
	Minority []string `json:"differs,omitempty"`
	// Groups has an entry for each set of members that agree on the key.
	Groups []incidentlog.Group `json:"sides"`
	// DeletionRevisions maps the name of each snapshot file that has a tombstone
	// for the key to the revision of that tombstone.
	DeletionRevisions map[string]int64 `json:"deleted_at,omitempty"`
}

func newDiffSet(maxListed int, hmacKey []byte, redactor *redact.Redactor) *diffSet {
	return &diffSet{
		maxListed:       maxListed,
		hmacKey:         hmacKey,
		redactor:        redactor,
		seenKeyHashes:   map[uint64]bool{},
		minorities:      map[string]bool{},
		sharedVoteNotes: map[string]bool{},
	}
}

// newEmptyCopy returns an empty diffSet with the same limit and redaction
// settings as s. The new set does not stream its keys.
func (s *diffSet) newEmptyCopy() *diffSet { return newDiffSet(s.maxListed, s.hmacKey, s.redactor) }

// quorumConfig returns the configuration for a vote among the members of view.
// It may read the members' /metrics.
func (s *diffSet) quorumConfig(view *cluster.View) verify.QuorumConfig {
	if s.tracker == nil {
		return verify.QuorumConfig{Config: quorum.Config{VoterIDs: view.VoterIDs}}
	}
	return verify.QuorumConfig{Config: s.tracker.QuorumConfig(view)}
}

// add records differences between the members of view. Keys that have already
// been recorded are ignored.
func (s *diffSet) add(view *cluster.View, diffs ...verify.Divergence) {
	if len(diffs) == 0 {
		return
	}
	config := s.quorumConfig(view)
	for _, diff := range diffs {
		s.addKey(view, config, diff)
	}
}

func (s *diffSet) addKey(view *cluster.View, config verify.QuorumConfig, diff verify.Divergence) {
	hash := maphash.Bytes(keyHashSeed, diff.Key)
	if s.seenKeyHashes[hash] {
		return
	}
	s.seenKeyHashes[hash] = true

	attribution := verify.Attribute(diff, config)
	minority := etcdclient.MemberNames(view, attribution.Minority())
	s.minorities[strings.Join(minority, ", ")] = true
	if attribution.Outcome == verify.Attributed {
		s.lastMajority = attribution.Majority()
	}
	formatNames := func(ids []quorum.MemberID) string {
		return strings.Join(etcdclient.MemberNames(view, ids), " and ")
	}
	for _, note := range diagnosis.FormatSharedVotes(attribution, formatNames) {
		s.sharedVoteNotes[note] = true
	}

	list := &s.contentDiffs
	if diff.DiffersOnlyInRevisions() {
		list = &s.revisionOnlyDiffs
	}
	list.count++
	if !s.isFull(list) {
		s.appendAndStream(list, s.newKeyDiff(view, diff, minority))
	}
}

// newKeyDiff converts a difference to its redacted form for the output.
func (s *diffSet) newKeyDiff(view *cluster.View, diff verify.Divergence, minority []string) keyDiff {
	d := keyDiff{
		Key:      cli.FormatKey([]byte(s.redactor.Key(string(diff.Key), diff.MaxCreateRevision()))),
		Revision: diff.Revision,
		Fields:   diff.Fields.Names(),
		Minority: minority,
	}
	for _, group := range diff.Groups {
		d.Groups = append(d.Groups, s.newRedactedGroup(etcdclient.MemberNames(view, group.Members), group.KV))
		if group.KV != nil || s.deletionRevision == nil {
			continue
		}
		for _, id := range group.Members {
			if revision := s.deletionRevision(id, diff.Key); revision > 0 {
				if d.DeletionRevisions == nil {
					d.DeletionRevisions = map[string]int64{}
				}
				d.DeletionRevisions[etcdclient.MemberName(view, id)] = revision
			}
		}
	}
	return d
}

// newRedactedGroup describes the version of a key that some members have; kv is
// nil if they do not have it. The value is replaced by its size and an HMAC,
// which shows whether two values are equal but does not allow short values to
// be guessed (the confidentiality guarantee in docs/design/guarantees.md).
func (s *diffSet) newRedactedGroup(members []string, kv *kvcheck.KV) incidentlog.Group {
	if kv == nil {
		return incidentlog.Group{Members: members}
	}
	digest := verify.DigestValue(kv.Value, s.hmacKey)
	return incidentlog.Group{
		Members:        members,
		Present:        true,
		Size:           digest.Size,
		Hash:           hex.EncodeToString(digest.Hash[:]),
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          cluster.FormatID(uint64(kv.Lease)),
	}
}

func (s *diffSet) isFull(list *diffList) bool {
	return s.maxListed > 0 && len(list.listed) >= s.maxListed
}

func (s *diffSet) appendAndStream(list *diffList, d keyDiff) {
	list.listed = append(list.listed, d)
	if s.stream != nil && s.streamErr == nil {
		s.streamErr = s.stream.Encode(d)
	}
}

// merge adds the keys of other to s. The two sets must have no key in common.
func (s *diffSet) merge(other *diffSet) {
	mergeList := func(dst, src *diffList) {
		dst.count += src.count
		for _, d := range src.listed {
			if !s.isFull(dst) {
				s.appendAndStream(dst, d)
			}
		}
	}
	mergeList(&s.contentDiffs, &other.contentDiffs)
	mergeList(&s.revisionOnlyDiffs, &other.revisionOnlyDiffs)
	maps.Copy(s.minorities, other.minorities)
	maps.Copy(s.sharedVoteNotes, other.sharedVoteNotes)
}

// listedDiffs returns the details of up to maxListed keys. Keys that differ
// only in their revisions matter least, and come last.
func (s *diffSet) listedDiffs() []keyDiff {
	diffs := slices.Concat(s.contentDiffs.listed, s.revisionOnlyDiffs.listed)
	if s.maxListed > 0 {
		diffs = diffs[:min(s.maxListed, len(diffs))]
	}
	return diffs
}

// count returns the number of divergent keys, whether or not they are listed.
func (s *diffSet) count() int64 { return s.contentDiffs.count + s.revisionOnlyDiffs.count }

// commonMinority returns the names of the members that disagree with the
// quorum, provided that they are the same for every divergent key. Otherwise it
// returns "".
func (s *diffSet) commonMinority() string {
	if len(s.minorities) != 1 {
		return ""
	}
	return slices.Collect(maps.Keys(s.minorities))[0]
}
