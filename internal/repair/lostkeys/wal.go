package lostkeys

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
)

// A walTailSummary describes the end of a stopped member's write-ahead log.
type walTailSummary struct {
	memberID quorum.MemberID
	// numWritesOnlyInWAL counts the write requests that the member may have
	// acknowledged although they are not in its database.
	numWritesOnlyInWAL int64
}

// These constants come from etcd's packages wal and walpb, and from raftpb. Parallax
// does not link those modules, so it decodes their messages by field number.
const (
	walMetadataRecord = 1
	walEntryRecord    = 2
	normalEntry       = 0

	// maxWALRecordSize is far above the size of any request that etcd accepts.
	maxWALRecordSize = 256 << 20
)

// readWAL examines the log in dir, which belongs to a database that includes
// the entries up to consistentIndex.
//
// etcd acknowledges a write before it commits its database, which it does every
// 100 ms and when it shuts down. After a clean shutdown, any later entries were
// therefore never applied. A clean shutdown also removes the file *.tmp that
// etcd preallocates for its next segment.
func readWAL(dir string, consistentIndex uint64) (walTailSummary, error) {
	files, err := os.ReadDir(dir) // sorted by name, and therefore by sequence number
	if err != nil {
		return walTailSummary{}, err
	}
	var segments []string
	wasKilled := false
	for _, file := range files {
		wasKilled = wasKilled || strings.HasSuffix(file.Name(), ".tmp")
		var sequence, firstIndex uint64
		if _, err := fmt.Sscanf(file.Name(), "%16x-%16x.wal", &sequence, &firstIndex); err != nil ||
			!strings.HasSuffix(file.Name(), ".wal") {
			continue
		}
		if firstIndex <= consistentIndex {
			// Skip the earlier segments, because the database already includes all of
			// their entries.
			segments = nil
		}
		segments = append(segments, filepath.Join(dir, file.Name()))
	}

	var summary walTailSummary
	for _, path := range segments {
		err := readWALSegment(path, func(recordType int64, data []byte) {
			switch recordType {
			case walMetadataRecord:
				var id int64
				database.Decode(data, &id)
				summary.memberID = quorum.MemberID(id)
			case walEntryRecord:
				var entryType, term, index int64
				var request []byte
				database.Decode(data, &entryType, &term, &index, &request)
				if wasKilled && uint64(index) > consistentIndex && entryType == normalEntry &&
					isWriteProposedBy(summary.memberID, request) {
					summary.numWritesOnlyInWAL++
				}
			}
		})
		if err != nil {
			return walTailSummary{}, err
		}
	}
	if summary.memberID == 0 {
		return walTailSummary{}, fmt.Errorf("%s contains no valid segment", dir)
	}
	return summary, nil
}

// isWriteProposedBy reports whether entryData, the payload of a raft log entry,
// is a request that can change keys, and that the member received from a
// client. The first two bytes of a request's ID are the last two of that
// member's ID (etcd's package idutil).
func isWriteProposedBy(member quorum.MemberID, entryData []byte) bool {
	var req pb.InternalRaftRequest
	if proto.Unmarshal(entryData, &req) != nil {
		return false
	}
	isWrite := req.GetPut() != nil || req.GetDeleteRange() != nil || req.GetTxn() != nil || req.GetLeaseRevoke() != nil
	return isWrite && uint16(req.GetHeader().GetID()>>48) == uint16(member)
}

// readWALSegment calls visit for each record of a segment. A partly written
// record ends the segment, as it does for etcd.
func readWALSegment(path string, visit func(recordType int64, data []byte)) error {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file", path)
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	reader := bufio.NewReader(file)
	for {
		// The low 56 bits of a frame's header are the length of its record, which
		// is padded to a multiple of 8 bytes. Unused space is filled with zeros.
		var header uint64
		if err := binary.Read(reader, binary.LittleEndian, &header); err != nil || header == 0 {
			return ignoreEOF(err)
		}
		size := header & (1<<56 - 1)
		if size > maxWALRecordSize {
			return fmt.Errorf("%s is damaged", path)
		}
		frame := make([]byte, (size+7)&^7)
		if _, err := io.ReadFull(reader, frame); err != nil {
			return ignoreEOF(err)
		}
		var recordType, checksum int64
		var data []byte
		database.Decode(frame[:size], &recordType, &checksum, &data)
		visit(recordType, data)
	}
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return nil
	}
	return err
}
