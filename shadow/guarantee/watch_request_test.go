package guarantee

import (
	"slices"
	"testing"
)

func TestWatchStream_StopsAtAmbiguousEncodings(t *testing.T) {
	create, cancel := encodeWatchMessage(t, createRequest(3)), encodeWatchMessage(t, cancelRequest(0))
	for name, tc := range map[string]struct {
		message []byte
		want    bool
	}{
		"create":                   {create, true},
		"cancel of watch 0":        {cancel, true},
		"explicit defaults":        {wrapInFields([]byte{0x12, 0x00, 0x18, 0x00}, 1), true},
		"unpacked filters":         {wrapInFields([]byte{0x28, 0x00, 0x28, 0x01}, 1), true},
		"two creates":              {slices.Concat(create, wrapInFields(nil, 1)), false},
		"create and cancel":        {slices.Concat(create, cancel), false},
		"unknown request":          {wrapInFields(nil, 4), false},
		"unknown option":           {wrapInFields([]byte{0x48, 0x01}, 1), false},
		"wrong wire type":          {wrapInFields(nil, 1, 3), false},
		"truncated":                {create[:len(create)-1], false},
		"number overflowing int32": {wrapInFields([]byte{0x98, 0x80, 0x80, 0x80, 0x80, 0x01, 0x05}, 1), false},
	} {
		f := newWatchFixture(t)
		feedInParts(f.stream.RequestData, tc.message, 1)
		if got := f.isChecking(); got != tc.want {
			t.Errorf("%s: got %t, want %t", name, got, tc.want)
		}
	}
}
