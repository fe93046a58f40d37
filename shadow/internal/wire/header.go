// Package wire reads etcd's protobuf messages where proto.Unmarshal cannot: a [Field] reads a
// message whose end was not captured, and a [Prefix] and a [RangeRequestScanner] read one that is
// still arriving, without allocating. [IsUnambiguous] rejects requests that etcd might read
// differently.
//
// It also declares [CallInspector], through which the shadow receives client traffic.
package wire

import (
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Header holds the fields of a ResponseHeader that identify a member and its revision.
type Header struct {
	ClusterID uint64
	MemberID  quorum.MemberID
	Revision  int64
}

// A Prefix collects the start of a response, which is where etcd encodes the header. The zero
// value is empty. A Prefix is not safe for concurrent use.
type Prefix struct {
	// A header has four fields of at most 11 bytes, after at most 8 bytes of tags and lengths.
	data [64]byte
	len  int
}

// Add adds the next part of the response, and reports whether p needs no more.
func (p *Prefix) Add(part []byte) (isFull bool) {
	p.len += copy(p.data[p.len:], part)
	return p.len == len(p.data)
}

// Header returns the header, or the zero value if the response does not start with one.
// isNested must be true for a RangeStream, whose messages wrap a RangeResponse in their field 1.
func (p *Prefix) Header(isNested bool) (h Header) {
	// Every field of a ResponseHeader is a varint with a one-byte tag. The low three bits of a tag
	// are the wire type, and the rest is the field number.
	for fields := p.encodedHeader(isNested); len(fields) > 0; {
		tag := fields[0]
		value, n := protowire.ConsumeVarint(fields[1:])
		if n < 0 || tag >= 0x80 || protowire.Type(tag&7) != protowire.VarintType {
			break // any field that a later etcd adds follows the known ones
		}
		fields = fields[1+n:]
		switch tag >> 3 {
		case headerClusterID:
			h.ClusterID = value
		case headerMemberID:
			h.MemberID = quorum.MemberID(value)
		case HeaderRevision:
			h.Revision = int64(value)
		}
	}
	return h
}

// HasHeader reports whether the response starts with a header, even an empty or unreadable one.
func (p *Prefix) HasHeader(isNested bool) bool { return p.encodedHeader(isNested) != nil }

func (p *Prefix) encodedHeader(isNested bool) []byte {
	message := p.data[:p.len]
	if isNested {
		message = firstField(message)
	}
	return firstField(message)
}

// firstField returns as much of field 1 as the start of a message contains, or nil if the
// message starts with something else.
func firstField(b []byte) []byte {
	if len(b) == 0 || b[0] != 1<<3|byte(protowire.BytesType) {
		return nil
	}
	_, first, _ := consumeField(b)
	return first.Data
}
