package decode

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

// prefixLen has room for a header, which has four fields of at most 11 bytes, after at most 8 bytes of
// tags and lengths.
const prefixLen = 64

// A prefix collects the start of a response, which is where etcd encodes the header. It lets every
// response reveal its header, even one whose records are not decoded. The zero value is empty.
type prefix struct {
	data [prefixLen]byte
	len  int
}

func (p *prefix) add(part []byte) { p.len += copy(p.data[p.len:], part) }

// header returns the header, or the zero value if the response does not start with one. isWrapped must
// be true for a RangeStream.
func (p *prefix) header(isWrapped bool) (h Header) {
	const clusterIDField, memberIDField, revisionField = 1, 2, 3
	message := p.data[:p.len]
	if isWrapped {
		message = firstField(message)
	}

	// Every field of a ResponseHeader is a varint. Any field that a later etcd adds follows the known ones.
	for rest := firstField(message); len(rest) > 0; {
		number, wireType, tagLen := protowire.ConsumeTag(rest)
		if tagLen < 0 || wireType != protowire.VarintType {
			break
		}
		value, n := protowire.ConsumeVarint(rest[tagLen:])
		if n < 0 {
			break
		}
		rest = rest[tagLen+n:]

		switch number {
		case clusterIDField:
			h.ClusterID = value
		case memberIDField:
			h.MemberID = quorum.MemberID(value)
		case revisionField:
			h.Revision = int64(value)
		}
	}
	return h
}

// firstField returns as much of field 1 as the start of a message contains, or nil if the message starts
// with something else.
func firstField(b []byte) []byte {
	if len(b) == 0 || b[0] != 1<<3|byte(protowire.BytesType) {
		return nil
	}
	size, n := protowire.ConsumeVarint(b[1:])
	if n < 0 {
		return nil
	}
	b = b[1+n:]
	return b[:min(size, uint64(len(b)))]
}
