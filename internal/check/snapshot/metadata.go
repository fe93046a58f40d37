package snapshot

import (
	"cmp"
	"crypto/sha1" //nolint:gosec // etcd derives cluster IDs with SHA-1.
	"encoding/binary"
	"encoding/json"
	"slices"
	"strconv"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Metadata is the state other than keys that a snapshot file contains. etcd
// keeps no history of it, so it is not affected by [File.SeekRevision].
type Metadata struct {
	// ConsistentIndex and Term identify the last raft log entry that is included
	// in the file. Each is 0 if the file does not record it.
	ConsistentIndex, Term uint64
	// AuthEnabled reports whether etcd's authentication is enabled.
	AuthEnabled bool
	// ClusterVersion is the cluster version, such as "3.5.0".
	ClusterVersion string
	// LeaseTTLs maps each lease ID to the TTL, in seconds, that was granted.
	LeaseTTLs map[int64]int64

	// members holds current and removed members, keyed by hexadecimal ID.
	members   map[string]memberEntry
	confState *confState
}

// A memberEntry holds the fields that this package needs from the JSON object
// that etcd stores for a member.
type memberEntry struct {
	Name      string `json:"name"`
	IsLearner bool   `json:"isLearner"`
	isRemoved bool
}

// confState is the cluster membership according to the raft log. etcd 3.5 and
// later write it to the database on every membership change.
type confState struct {
	Voters   []uint64 `json:"voters"`
	Learners []uint64 `json:"learners"`
}

// addMetadataEntry records an entry from any bucket other than "key". A value
// that cannot be decoded is treated as unknown, and is left for etcd to report
// when it starts from the file.
func (m *Metadata) addMetadataEntry(bucket string, key, value []byte) {
	switch bucket + "/" + string(key) {
	case "meta/consistent_index":
		m.ConsistentIndex = decodeUint64(value)
	case "meta/term":
		m.Term = decodeUint64(value)
	case "meta/confState":
		if json.Unmarshal(value, &m.confState) != nil {
			m.confState = nil
		}
	case "auth/authEnabled":
		m.AuthEnabled = len(value) == 1 && value[0] == 1
	case "cluster/clusterVersion":
		m.ClusterVersion = string(value)
	}

	switch bucket {
	case "members":
		var member memberEntry
		_ = json.Unmarshal(value, &member) // The member's ID is useful even if its JSON is invalid.
		m.members[string(key)] = member
	case "members_removed":
		m.members[string(key)] = memberEntry{isRemoved: true}
	case "lease":
		if len(key) == 8 {
			m.LeaseTTLs[int64(decodeUint64(key))] = parseLeaseTTL(value)
		}
	}
}

// decodeUint64 decodes a big-endian integer. It returns 0 unless b has 8 bytes.
func decodeUint64(b []byte) uint64 {
	if len(b) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(b)
}

// parseLeaseTTL returns the TTL field of an encoded leasepb.Lease, or 0 if it
// cannot be decoded.
func parseLeaseTTL(b []byte) (seconds int64) {
	const fieldTTL = 2
	for len(b) > 0 {
		field, wireType, tagLen := protowire.ConsumeTag(b)
		if tagLen < 0 || wireType != protowire.VarintType {
			return seconds
		}
		value, valueLen := protowire.ConsumeVarint(b[tagLen:])
		if valueLen < 0 {
			return seconds
		}
		if field == fieldTTL {
			seconds = int64(value)
		}
		b = b[tagLen+valueLen:]
	}
	return seconds
}

// MemberIDs returns the sorted IDs of the members that the file lists. Removed
// members are not included.
func (m *Metadata) MemberIDs() []quorum.MemberID {
	var ids []quorum.MemberID
	for hexID, member := range m.members {
		if id, err := strconv.ParseUint(hexID, 16, 64); err == nil && !member.isRemoved {
			ids = append(ids, quorum.MemberID(id))
		}
	}
	slices.Sort(ids)
	return ids
}

// MemberName returns the name under which the file lists a member, or "" if it
// does not.
func (m *Metadata) MemberName(id quorum.MemberID) string {
	return m.members[strconv.FormatUint(uint64(id), 16)].Name
}

// MembershipMismatches holds the names of the members on which a file's member
// list disagrees with its confState, the membership according to the raft log.
// etcd 3.5 ignores this member list, but 3.6 relies on it, so a mismatch can
// break the upgrade (etcd #19557 and #20967).
type MembershipMismatches struct {
	// VotersListedAsLearners are voters in the confState, but learners in the
	// member list.
	VotersListedAsLearners []string
	// Removed are in the member list, but missing from a confState that is known
	// to be current.
	Removed []string
	// PossiblyRemoved are missing from a confState that may be out of date. They
	// were either removed, or added by restoring a snapshot to a larger cluster.
	PossiblyRemoved []string
}

// MembershipMismatches compares the file's member list with its confState.
//
// A restore rewrites the member list and empties members_removed, but leaves
// the old confState until the next membership change. Nothing is reported if
// the confState has a voter that is not listed, because it then predates a
// restore.
func (m *Metadata) MembershipMismatches() MembershipMismatches {
	var found MembershipMismatches
	if m.confState == nil {
		return found
	}
	memberIDs := m.MemberIDs()
	for _, voterID := range m.confState.Voters {
		if !slices.Contains(memberIDs, quorum.MemberID(voterID)) {
			return found
		}
	}

	// A recorded removal proves that the confState was written after any restore.
	confStateIsCurrent := false
	for _, member := range m.members {
		confStateIsCurrent = confStateIsCurrent || member.isRemoved
	}

	for _, id := range memberIDs {
		hexID := strconv.FormatUint(uint64(id), 16)
		member := m.members[hexID]
		name := cmp.Or(member.Name, hexID)
		switch isVoter := slices.Contains(m.confState.Voters, uint64(id)); {
		case isVoter && member.IsLearner:
			found.VotersListedAsLearners = append(found.VotersListedAsLearners, name)
		case isVoter || slices.Contains(m.confState.Learners, uint64(id)):
			// The member is in both lists.
		case confStateIsCurrent:
			found.Removed = append(found.Removed, name)
		default:
			found.PossiblyRemoved = append(found.PossiblyRemoved, name)
		}
	}
	return found
}

// IndexBounds gives a lower and an upper bound on the raft log entries whose
// writes a snapshot file contains.
type IndexBounds struct {
	// AppliedBefore is the member's applied index before the snapshot was taken.
	// The file contains the writes of all entries up to this index.
	AppliedBefore uint64
	// ConsistentIndex is the index recorded in the file, which contains no write
	// of a later entry. Up to etcd 3.5.2 it can be one entry ahead of the keys,
	// and in 3.4 it is the index of the last write.
	ConsistentIndex uint64
}

// CoverSameEntries reports whether the bounds prove that two snapshots of the
// same raft log contain the same writes, and therefore must have the same keys.
func (b IndexBounds) CoverSameEntries(other IndexBounds) bool {
	return b.ConsistentIndex > 0 && other.ConsistentIndex > 0 &&
		b.AppliedBefore >= other.ConsistentIndex && other.AppliedBefore >= b.ConsistentIndex
}

// SameConsistentIndex reports whether two files record the same consistent
// index, term and members. This does not prove that they contain the same
// entries, because a restore starts a new raft log that reuses the indexes.
func SameConsistentIndex(a, b *File) bool {
	return a.ConsistentIndex > 0 && a.ConsistentIndex == b.ConsistentIndex && a.Term == b.Term &&
		slices.Equal(a.MemberIDs(), b.MemberIDs())
}

// FromDifferentClusters reports whether two files are known to come from
// different clusters, or from before and after a restore with a new cluster
// token. A file lists every member that its cluster ever had, so two files from
// one cluster always share a member ID. Files from different clusters can share
// one too, so a result of false proves nothing.
func FromDifferentClusters(a, b *File) bool {
	for id := range a.members {
		if _, shared := b.members[id]; shared {
			return false
		}
	}
	return len(a.members) > 0 && len(b.members) > 0
}

// IsOtherCluster reports whether the cluster with the given ID and members is
// known not to be the source of the file. A cluster that was restored with a
// new token counts as a different cluster.
//
// None of such a cluster's members appears in the file. That is also true if
// all members were replaced one by one, but then the cluster has kept its ID,
// which etcd derives from the IDs of the initial members (RaftCluster.genID).
// So the result is true only if no subset of the file's members yields
// clusterID.
func (m *Metadata) IsOtherCluster(clusterID uint64, memberIDs []quorum.MemberID) bool {
	// With more current and removed members than this, trying all subsets would
	// take too long, and the result is false.
	const maxMembers = 16

	var fileMemberIDs []quorum.MemberID
	for hexID := range m.members {
		id, err := strconv.ParseUint(hexID, 16, 64)
		if err != nil || slices.Contains(memberIDs, quorum.MemberID(id)) {
			return false
		}
		fileMemberIDs = append(fileMemberIDs, quorum.MemberID(id))
	}
	if len(fileMemberIDs) == 0 || len(fileMemberIDs) > maxMembers || len(memberIDs) == 0 {
		return false
	}

	slices.Sort(fileMemberIDs)
	// Bit i of subset is set if fileMemberIDs[i] is taken to be an initial member.
	for subset := 1; subset < 1<<len(fileMemberIDs); subset++ {
		var encodedIDs []byte
		for i, id := range fileMemberIDs {
			if subset&(1<<i) != 0 {
				encodedIDs = binary.BigEndian.AppendUint64(encodedIDs, uint64(id))
			}
		}
		hash := sha1.Sum(encodedIDs) //nolint:gosec // etcd derives cluster IDs with SHA-1.
		if binary.BigEndian.Uint64(hash[:]) == clusterID {
			return false
		}
	}
	return true
}
