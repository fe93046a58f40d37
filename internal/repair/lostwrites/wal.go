package lostwrites

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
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

// readWAL reads the member's ID from the WAL in dir, and counts the writes that the member may have
// acknowledged after consistentIndex, the last entry in its database.
//
// etcd acknowledges a write before it commits the write to its database, which it does every 100 ms
// and at shutdown. A killed etcd can therefore have acknowledged writes that are only in the WAL.
// After a clean shutdown, any entries beyond consistentIndex were never applied, and do not count.
func readWAL(dir string, consistentIndex uint64) (walTailSummary, error) {
	files, err := os.ReadDir(dir) // sorted by name, and therefore by sequence number
	if err != nil {
		return walTailSummary{}, err
	}

	var segments []string
	wasKilled := false
	for _, file := range files {
		// etcd preallocates its next segment as a .tmp file, and removes it on a clean shutdown.
		wasKilled = wasKilled || strings.HasSuffix(file.Name(), ".tmp")

		// Sscanf ignores trailing text, so it would also accept a name that ends in ".wal.broken".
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
		if err := summary.addSegment(path, wasKilled, consistentIndex); err != nil {
			return walTailSummary{}, fmt.Errorf("%s: %w", path, err)
		}
	}
	if summary.memberID == 0 {
		return walTailSummary{}, fmt.Errorf("%s contains no valid segment", dir)
	}
	return summary, nil
}

// addSegment reads the segment at path, and updates the member ID and the count in s.
func (s *walTailSummary) addSegment(path string, wasKilled bool, consistentIndex uint64) error {
	// Check the type first, because opening a named pipe would block. Don't wrap the error from
	// Stat: checkStoppedMemberWAL would take ErrNotExist to mean that there is no WAL, and only
	// warn.
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return errors.New("it is not a regular file")
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	// Only the member that proposed a request answers the client, so only this member's own
	// proposals count. Tally by proposer, because ReadWALSegment returns the member's ID at the
	// end.
	numWrites := map[uint16]int64{}
	identity, err := database.ReadWALSegment(bufio.NewReader(file), func(index uint64, encoded []byte) {
		var req pb.InternalRaftRequest
		if wasKilled && index > consistentIndex && proto.Unmarshal(encoded, &req) == nil && isWrite(&req) {
			numWrites[proposerOf(&req)]++
		}
	})
	s.memberID = cmp.Or(identity.MemberID, s.memberID)
	s.numWritesOnlyInWAL += numWrites[uint16(s.memberID)]
	return err
}

// isWrite reports whether req can change keys.
func isWrite(req *pb.InternalRaftRequest) bool {
	return req.GetPut() != nil || req.GetDeleteRange() != nil || req.GetTxn() != nil || req.GetLeaseRevoke() != nil
}

// proposerOf returns the low 16 bits of the ID of the member that received req from a client. etcd
// puts them in the high 16 bits of the request ID (see its package idutil).
func proposerOf(req *pb.InternalRaftRequest) uint16 { return uint16(req.GetHeader().GetID() >> 48) }
