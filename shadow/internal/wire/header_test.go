package wire_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/shadow/internal/wire"
)

func TestPrefix_ReadsHeaderFromAnyParts(t *testing.T) {
	const fields = "\x08\x01\x10\x02\x18\x03"
	header := wire.Header{ClusterID: 1, MemberID: 2, Revision: 3}
	for name, test := range map[string]struct {
		message             string
		isNested, hasHeader bool
		want                wire.Header
	}{
		"unary response":        {message: "\x0a\x06" + fields + "\x18\x01", hasHeader: true, want: header},
		"end of a stream":       {message: "\x0a\x08\x0a\x06" + fields, isNested: true, hasHeader: true, want: header},
		"middle of a stream":    {message: "\x0a\x02\x12\x00", isNested: true},
		"field of a later etcd": {message: "\x0a\x09" + fields + "\x2a\x01x", hasHeader: true, want: header},
		"tag within a string":   {message: "\x0a\x0a" + fields + "\x2a\x02\x18\x09", hasHeader: true, want: header},
		"two-byte tag":          {message: "\x0a\x0b" + fields + "\x80\x01\x18\x20\x09", hasHeader: true, want: header},
		"truncated revision":    {message: "\x0a\x03\x18\x83", hasHeader: true},
		"empty header":          {message: "\x0a\x00", hasHeader: true},
		"empty message":         {},
	} {
		for _, partSize := range []int{1, 5, 100} {
			var prefix wire.Prefix
			for part := range slices.Chunk([]byte(test.message), partSize) {
				prefix.Add(part)
			}
			assert.Equal(t, test.want, prefix.Header(test.isNested), name)
			assert.Equal(t, test.hasHeader, prefix.HasHeader(test.isNested), name)
		}
	}
}
