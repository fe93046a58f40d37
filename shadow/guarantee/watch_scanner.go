package guarantee

import (
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"
)

// A watchResponse summarizes a WatchResponse message.
type watchResponse struct {
	// These fields are from the response header.
	clusterID, memberID uint64
	revision            int64

	watchID                           int64
	isCreated, isCanceled, isFragment bool

	eventCount int
	// lastRevision is the revision of the last event.
	lastRevision int64
	// lowestRevision is the lowest revision of any event.
	lowestRevision int64
	// decreasedFrom and decreasedTo are the revisions of the first two adjacent
	// events that are in descending order. Both are 0 if there are none.
	decreasedFrom, decreasedTo int64
}

// A messageKind identifies one of the messages that make up a WatchResponse.
type messageKind uint8

const (
	inResponse messageKind = iota
	inHeader
	inEvent
	inKeyValue
	messageKindCount
)

// These are the protobuf tags that the scanner interprets. Like any protobuf
// decoder, it skips a field that has a known number but another wire type.
const (
	varintType = uint64(protowire.VarintType)
	bytesType  = uint64(protowire.BytesType)

	responseHeaderTag   = 1<<3 | bytesType
	responseWatchIDTag  = 2<<3 | varintType
	responseCreatedTag  = 3<<3 | varintType
	responseCanceledTag = 4<<3 | varintType
	responseFragmentTag = 7<<3 | varintType
	responseEventTag    = 11<<3 | bytesType

	headerClusterIDTag = 1<<3 | varintType
	headerMemberIDTag  = 2<<3 | varintType
	headerRevisionTag  = 3<<3 | varintType

	eventTypeTag     = 1<<3 | varintType
	eventKeyValueTag = 2<<3 | bytesType

	keyValueKeyTag         = 1<<3 | bytesType
	keyValueModRevisionTag = 3<<3 | varintType
)

// maxFieldPrefixSize is the maximum size of a tag and the varint that follows
// it, which is either the field's value or its length.
const maxFieldPrefixSize = 2 * binary.MaxVarintLen64

// A watchScanner decodes a sequence of WatchResponse messages that arrive in
// arbitrary parts. It skips values and previous key-value pairs without reading
// them, so its cost depends on the number of events and not on their size.
type watchScanner struct {
	// response is complete once scan has accepted the last part of a message.
	response watchResponse
	// lowestKey is the key of the first event at response.lowestRevision. It is
	// empty if the key is longer than maxScannedKeySize.
	lowestKey []byte

	// events, if not nil, receives every event.
	events *eventBuffer

	// offset is the number of bytes of the message that have been consumed, not
	// counting partialPrefix. It is 0 between messages.
	offset int
	// kind is the innermost open message, and ends holds the offset at which
	// each open message ends.
	kind messageKind
	ends [messageKindCount]int
	// remaining is the number of bytes left in the current key or skipped field.
	remaining int
	isInKey   bool

	// partialPrefix holds a field prefix that the previous part ended in.
	partialPrefix     [maxFieldPrefixSize]byte
	partialPrefixSize int

	// These fields describe the current event. key holds at most
	// maxScannedKeySize bytes, and keySize is the size of the whole key.
	key         []byte
	keySize     int
	modRevision int64
	isDelete    bool
}

// scan consumes the next part of a message of the given size. It returns false
// if the message is malformed, after which the scanner must not be used.
func (s *watchScanner) scan(data []byte, size int, isLast bool) bool {
	if s.offset == 0 {
		s.response = watchResponse{}
		s.ends[inResponse] = size
	}
	for len(data) > 0 {
		var n int
		if s.remaining > 0 {
			n = s.consumeContents(data)
		} else {
			n = s.consumePrefix(data)
		}
		if n < 0 {
			return false
		}
		data = data[n:]
		for s.kind != inResponse && s.offset == s.ends[s.kind] {
			s.closeMessage()
		}
	}
	if !isLast {
		return true
	}
	isComplete := s.offset == size && s.partialPrefixSize == 0
	s.offset = 0
	return isComplete
}

// consumeContents consumes the part of the current key or skipped field that is
// in data, and returns its size.
func (s *watchScanner) consumeContents(data []byte) int {
	n := min(len(data), s.remaining)
	if s.isInKey {
		s.key = append(s.key, data[:min(n, maxScannedKeySize-len(s.key))]...)
	}
	s.remaining -= n
	s.offset += n
	return n
}

// consumePrefix consumes the prefix of the next field, or as much of it as is
// in data. It returns the number of bytes consumed, or -1 if the field is
// malformed.
func (s *watchScanner) consumePrefix(data []byte) int {
	buffered := s.partialPrefixSize
	if buffered > 0 {
		data = s.partialPrefix[:buffered+copy(s.partialPrefix[buffered:], data)]
		s.partialPrefixSize = 0
	}
	tag, value, n := parseFieldPrefix(data)
	switch {
	case n < 0 || (n == 0 && len(data) >= maxFieldPrefixSize):
		return -1
	case n == 0:
		s.partialPrefixSize = copy(s.partialPrefix[:], data)
		return len(data) - buffered
	}

	s.offset += n
	available := s.ends[s.kind] - s.offset
	switch {
	case available < 0:
		return -1
	case tag&7 == varintType:
		s.setVarint(tag, value)
	case value > uint64(available):
		return -1
	default:
		s.openField(tag, int(value))
	}
	return n - buffered
}

// parseFieldPrefix parses a tag, and returns it with the value of a varint
// field or the length of any other field. n is the number of bytes parsed, 0 if
// data is too short, and negative if it is malformed.
func parseFieldPrefix(data []byte) (tag, value uint64, n int) {
	// Most fields have a one-byte tag and a one-byte value or length.
	tag, n = uint64(data[0]), 1
	if tag >= 0x80 {
		tag, n = binary.Uvarint(data)
		if n <= 0 {
			return 0, 0, n
		}
	}
	if number := tag >> 3; number == 0 || number > uint64(protowire.MaxValidNumber) {
		return 0, 0, -1
	}
	switch protowire.Type(tag & 7) {
	case protowire.VarintType, protowire.BytesType:
		value, valueSize := binary.Uvarint(data[n:])
		if valueSize <= 0 {
			return 0, 0, valueSize
		}
		return tag, value, n + valueSize
	case protowire.Fixed32Type:
		return tag, 4, n
	case protowire.Fixed64Type:
		return tag, 8, n
	default:
		// etcd's messages have no groups.
		return 0, 0, -1
	}
}

// setVarint records a varint field of the innermost open message.
func (s *watchScanner) setVarint(tag, value uint64) {
	switch s.kind {
	case inResponse:
		switch tag {
		case responseWatchIDTag:
			s.response.watchID = int64(value)
		case responseCreatedTag:
			s.response.isCreated = value != 0
		case responseCanceledTag:
			s.response.isCanceled = value != 0
		case responseFragmentTag:
			s.response.isFragment = value != 0
		}
	case inHeader:
		switch tag {
		case headerClusterIDTag:
			s.response.clusterID = value
		case headerMemberIDTag:
			s.response.memberID = value
		case headerRevisionTag:
			s.response.revision = int64(value)
		}
	case inEvent:
		if tag == eventTypeTag {
			s.isDelete = int32(value) != 0
		}
	default:
		if tag == keyValueModRevisionTag {
			s.modRevision = int64(value)
		}
	}
}

// openField starts a field of the given size that is not a varint.
func (s *watchScanner) openField(tag uint64, size int) {
	switch {
	case s.kind == inResponse && tag == responseHeaderTag:
		s.kind = inHeader
	case s.kind == inResponse && tag == responseEventTag:
		s.kind = inEvent
		s.key, s.keySize, s.modRevision, s.isDelete = s.key[:0], 0, 0, false
	case s.kind == inEvent && tag == eventKeyValueTag:
		s.kind = inKeyValue
	default:
		s.remaining = size
		s.isInKey = s.kind == inKeyValue && tag == keyValueKeyTag
		if s.isInKey {
			s.key, s.keySize = s.key[:0], size
		}
		return
	}
	s.ends[s.kind] = s.offset + size
}

// closeMessage ends the innermost open message.
func (s *watchScanner) closeMessage() {
	switch s.kind {
	case inKeyValue:
		s.kind = inEvent
	case inEvent:
		s.kind = inResponse
		s.addEvent()
	default:
		s.kind = inResponse
	}
}

// addEvent adds the current event to the summary.
func (s *watchScanner) addEvent() {
	if s.events != nil {
		s.events.add(watchEvent{s.modRevision, hashKeyPrefix(s.key, s.keySize), s.isDelete})
	}
	r := &s.response
	if r.eventCount > 0 && s.modRevision < r.lastRevision && r.decreasedFrom == 0 {
		r.decreasedFrom, r.decreasedTo = r.lastRevision, s.modRevision
	}
	if r.eventCount == 0 || s.modRevision < r.lowestRevision {
		r.lowestRevision = s.modRevision
		s.lowestKey, s.key = s.key, s.lowestKey
		if s.keySize > maxScannedKeySize {
			s.lowestKey = s.lowestKey[:0]
		}
	}
	r.lastRevision = s.modRevision
	r.eventCount++
}
