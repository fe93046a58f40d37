package tap

import (
	"cmp"
	"math"
	"net/http"
	"strconv"
	"time"

	"golang.org/x/net/http2/hpack"
)

// A headerDecoder collects the HEADERS and CONTINUATION fragments of one
// direction and decodes each complete header block. HPACK is stateful, so it
// must decode every block on the connection, including those of calls that are
// not inspected.
type headerDecoder struct {
	streamID  uint32 // stream of the block being collected, or 0 between blocks
	endStream bool   // the block's HEADERS frame had the END_STREAM flag
	block     []byte // the encoded block; the buffer is reused
	hpack     *hpack.Decoder

	headerFields // fields of the most recently decoded block

	// cache[:cacheLen] holds recently decoded blocks. It is cleared whenever the
	// HPACK dynamic table may have changed.
	cache     [headerCacheSize]cachedBlock
	cacheLen  int
	cacheNext int // index of the cache entry to overwrite next
}

// headerFields holds the values of the HTTP/2 header fields that the tap uses.
type headerFields struct {
	isPost      bool   // the :method pseudo-header is POST
	path        string // the :path pseudo-header, which is the gRPC method
	grpcStatus  string
	grpcTimeout string
	status      string // the :status pseudo-header
	token       string // etcd's auth token
	userAgent   string
}

// A cachedBlock is an encoded header block together with its decoded fields.
//
// Only blocks that consist entirely of one-byte HPACK table references are
// cached, because they leave the dynamic table unchanged. gRPC clients and
// servers send the same few blocks of this kind for nearly every call, and
// decoding them would be most of the tap's cost for a small call.
type cachedBlock struct {
	block    [maxCachedBlockSize]byte
	blockLen int
	headerFields
}

const (
	headerCacheSize    = 4  // number of cached header blocks per direction
	maxCachedBlockSize = 24 // longer header blocks are not cached
)

func (h *headerDecoder) init() {
	h.hpack = hpack.NewDecoder(defaultHPACKTableSize, h.onField)
	h.hpack.SetAllowedMaxDynamicTableSize(maxHPACKTableSize)
	h.hpack.SetMaxStringLength(maxHeaderBlockSize)
}

// startBlock starts collecting a header block for the given stream.
func (h *headerDecoder) startBlock(streamID uint32, endStream bool) {
	h.streamID = streamID
	h.endStream = endStream
	h.block = h.block[:0]
	h.headerFields = headerFields{}
}

// hasRoomFor reports whether n more bytes fit in the current header block.
func (h *headerDecoder) hasRoomFor(n int) bool { return len(h.block)+n <= maxHeaderBlockSize }

func (h *headerDecoder) appendFragment(fragment []byte) { h.block = append(h.block, fragment...) }

// decode decodes the collected block into h.headerFields. It returns a
// non-empty reason if the tap must fail.
func (h *headerDecoder) decode() FailureReason {
	h.streamID = 0 // the block is complete, so other frames may follow

	for i := range h.cacheLen {
		if cached := &h.cache[i]; string(h.block) == string(cached.block[:cached.blockLen]) {
			h.headerFields = cached.headerFields
			return ""
		}
	}

	if _, err := h.hpack.Write(h.block); err != nil {
		return ReasonHPACK
	}

	// Close only ends the block, and fails if it is truncated. The dynamic table is kept.
	if err := h.hpack.Close(); err != nil {
		return ReasonHPACK
	}

	h.updateCache()
	return ""
}

// updateCache caches the block that was just decoded if it is short and
// contains only one-byte table references. A block with any other content may
// have changed the dynamic table, so it clears the cache.
func (h *headerDecoder) updateCache() {
	for _, b := range h.block {
		// An indexed field has the high bit set, and 0xff starts a multi-byte index
		// (RFC 7541, Section 6.1).
		if b < 0x80 || b == 0xff {
			h.cache = [headerCacheSize]cachedBlock{}
			h.cacheLen, h.cacheNext = 0, 0
			return
		}
	}
	if len(h.block) > maxCachedBlockSize {
		return
	}

	cached := &h.cache[h.cacheNext]
	h.cacheNext = (h.cacheNext + 1) % headerCacheSize
	h.cacheLen = min(h.cacheLen+1, headerCacheSize)
	cached.blockLen = copy(cached.block[:], h.block)
	cached.headerFields = h.headerFields
}

// onField is called by the HPACK decoder for each decoded header field.
func (h *headerDecoder) onField(f hpack.HeaderField) {
	switch f.Name {
	case ":method":
		h.isPost = f.Value == http.MethodPost
	case ":path":
		h.path = f.Value
	case "grpc-status":
		h.grpcStatus = f.Value
	case "grpc-timeout":
		h.grpcTimeout = f.Value
	case "token", "grpc-metadata-token":
		h.token = f.Value
	case "authorization", "grpc-metadata-authorization":
		h.token = cmp.Or(h.token, f.Value) // etcd accepts a token under this name too, but prefers the other
	case "user-agent":
		h.userAgent = f.Value
	case ":status":
		h.status = f.Value
	}
}

// parseStatusCode parses a grpc-status value. It returns codeNone if the value
// is empty or invalid.
func parseStatusCode(s string) int {
	code, err := strconv.ParseUint(s, 10, 31) // 31 bits fit in an int on every platform
	if err != nil {
		return codeNone
	}
	return int(code)
}

var timeoutUnits = map[string]time.Duration{
	"H": time.Hour, "M": time.Minute, "S": time.Second,
	"m": time.Millisecond, "u": time.Microsecond, "n": time.Nanosecond,
}

// parseTimeout parses a grpc-timeout value, such as "5S" or "250m" (milliseconds). It returns zero
// if the value is empty or invalid, or exceeds the range of a Duration.
func parseTimeout(s string) time.Duration {
	unitStart := max(len(s)-1, 0)
	unit := timeoutUnits[s[unitStart:]]
	if unit == 0 {
		return 0 // many calls have no timeout, and the error of ParseUint would be an allocation
	}
	n, err := strconv.ParseUint(s[:unitStart], 10, 32)
	if err != nil || time.Duration(n) > math.MaxInt64/unit {
		return 0
	}
	return time.Duration(n) * unit
}
