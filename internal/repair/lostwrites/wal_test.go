package lostwrites

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

const firstSegment = "0000000000000000-0000000000000000.wal"

// These are the types of etcd's WAL records.
const walMetadataRecord, walEntryRecord = 1, 2

// These are field numbers of etcd's messages.
const (
	recordTypeField, recordDataField = 1, 3
	entryIndexField, entryDataField  = 3, 4
	metadataMemberIDField            = 1
)

func varintField(number protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), value)
}

func bytesField(number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
}

func walFrame(recordType uint64, data []byte) []byte {
	record := slices.Concat(varintField(recordTypeField, recordType), bytesField(recordDataField, data))
	header, padding := uint64(len(record)), -len(record)&7
	if padding > 0 {
		header |= uint64(0x80|padding) << 56
	}
	return slices.Concat(binary.LittleEndian.AppendUint64(nil, header), record, make([]byte, padding))
}

func metadataFrame(id quorum.MemberID) []byte {
	return walFrame(walMetadataRecord, varintField(metadataMemberIDField, uint64(id)))
}

// putFrame returns the entry for a put that a client sent to the given member.
func putFrame(index uint64, from quorum.MemberID) []byte {
	data, _ := proto.Marshal(&pb.InternalRaftRequest{
		Header: &pb.RequestHeader{ID: uint64(from)<<48 | index}, Put: &pb.PutRequest{Key: []byte("k")},
	})
	entry := slices.Concat(varintField(entryIndexField, index), bytesField(entryDataField, data))
	return walFrame(walEntryRecord, entry)
}

func writeFile(t *testing.T, path string, parts ...[]byte) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, slices.Concat(parts...), 0o600))
}

func TestReadWAL_CountsOwnUnsavedWritesOnlyAfterKill(t *testing.T) {
	const self, other, consistentIndex = 0xabc0001, 2, 10
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, firstSegment), metadataFrame(self), putFrame(10, self), putFrame(11, self))
	writeFile(t, filepath.Join(dir, "0000000000000001-000000000000000c.wal"),
		metadataFrame(self), putFrame(12, other), putFrame(13, self), putFrame(14, self)[:20])
	writeFile(t, filepath.Join(dir, firstSegment+".broken"), []byte("etcd has set this segment aside"))

	for _, wantUnsaved := range []int64{0, 2} {
		want := walTailSummary{memberID: self, numWritesOnlyInWAL: wantUnsaved}
		if got, err := readWAL(dir, consistentIndex); got != want || err != nil {
			t.Errorf("readWAL() = %+v, %v; want %+v", got, err, want)
		}
		writeFile(t, filepath.Join(dir, "0.tmp"))
	}
}

func TestReadWAL_RejectsDamagedSegment(t *testing.T) {
	for _, content := range [][]byte{nil, append(metadataFrame(1), "not a frame header"...)} {
		dir := t.TempDir()
		writeFile(t, filepath.Join(dir, firstSegment), content)
		if got, err := readWAL(dir, 0); err == nil {
			t.Errorf("readWAL(%q) = %+v, want an error", content, got)
		}
	}
}

func TestIsWrite_CoversEveryRequestThatChangesKeys(t *testing.T) {
	for req, want := range map[*pb.InternalRaftRequest]bool{
		{DeleteRange: &pb.DeleteRangeRequest{}}: true,
		{Txn: &pb.TxnRequest{}}:                 true,
		{LeaseRevoke: &pb.LeaseRevokeRequest{}}: true,
		{Compaction: &pb.CompactionRequest{}}:   false,
	} {
		require.Equal(t, want, isWrite(req), "%v", req)
	}
}
