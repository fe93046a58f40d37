package host

import (
	"encoding/binary"
	"fmt"
	"path/filepath"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/database"
)

// A walIdentity holds the member and cluster IDs that a write-ahead log (WAL)
// records, which show to which member a data directory belongs. The zero value
// means that there is no WAL.
type walIdentity struct {
	memberID  quorum.MemberID
	clusterID uint64
}

// renameAdvice is for data that cannot be identified. The order matters, because
// an etcd that restarts without data can create a cluster of its own.
const renameAdvice = "If this is the member to replace, first stop its unit or move its manifest to " +
	config.RepairDir + "/, and only then rename its member and WAL directories"

// readWALIdentity returns the identity that the WAL in dir records.
func readWALIdentity(sys OS, dir string) (walIdentity, error) {
	entries, err := listDir(sys, dir)
	if err != nil {
		return walIdentity{}, err
	}
	hasSegments := false
	for _, entry := range entries {
		if filepath.Ext(entry.Name()) != ".wal" {
			continue
		}
		hasSegments = true
		segment, err := readFile(sys, filepath.Join(dir, entry.Name()))
		// Skip a segment that has disappeared since it was listed, because a
		// running etcd purges old segments.
		if ignoreNotExist(err) != nil {
			return walIdentity{}, err
		}
		if id := parseWALIdentity(segment); id.memberID != 0 {
			return id, nil
		}
	}
	if hasSegments {
		return walIdentity{}, fmt.Errorf("the WAL in %s is damaged, so Parallax cannot tell which member it belongs "+
			"to. %s", dir, renameAdvice)
	}
	return walIdentity{}, nil
}

// parseWALIdentity decodes the metadata at the start of a WAL segment, or
// returns the zero identity.
//
// Every segment begins with a checksum record and a metadata record. Each is a
// walpb.Record, preceded by a little-endian word that holds its length in the
// lower 56 bits and the length of the padding after it in the next three.
func parseWALIdentity(segment []byte) walIdentity {
	var record []byte
	for range 2 {
		if len(segment) < 8 {
			return walIdentity{}
		}
		frame := binary.LittleEndian.Uint64(segment)
		length, padding := frame&(1<<56-1), frame>>56&7
		if segment = segment[8:]; length+padding > uint64(len(segment)) {
			return walIdentity{}
		}
		record, segment = segment[:length], segment[length+padding:]
	}

	var recordType, checksum, memberID, clusterID int64
	var metadata []byte
	if !database.Decode(record, &recordType, &checksum, &metadata) ||
		!database.Decode(metadata, &memberID, &clusterID) {
		return walIdentity{}
	}
	return walIdentity{quorum.MemberID(memberID), uint64(clusterID)}
}
