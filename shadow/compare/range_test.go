package compare

import "testing"

func TestRange_ContainsRange(t *testing.T) {
	newRange := func(key, end string) Range { return Range{Key: []byte(key), End: []byte(end)} }
	for _, tc := range []struct {
		outer, inner Range
		want         bool
	}{
		{newRange("a", ""), newRange("a", ""), true},
		{newRange("a", ""), newRange("a", "a\x00"), false},
		{newRange("a", "c"), newRange("b", ""), true},
		{newRange("a", "c"), newRange("c", ""), false},
		{newRange("a", "c"), newRange("b", "c"), true},
		{newRange("a", "c"), newRange("b", "d"), false},
		{newRange("a", "c"), newRange("b", "\x00"), false},
		{newRange("a", "\x00"), newRange("b", "\x00"), true},
		{newRange("b", "\x00"), newRange("a", "c"), false},
	} {
		if got := tc.outer.containsRange(tc.inner); got != tc.want {
			t.Errorf("%v.containsRange(%v) = %v, want %v", tc.outer, tc.inner, got, tc.want)
		}
	}
}
